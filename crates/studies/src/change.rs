//! Measures the data that a join, drain, failure, zone loss, reweight or rebalance moves, and the
//! load on each node before, during and after the change.

use std::collections::BTreeMap;

use placement::simulate::change::{Change, Movement, Stage, Transition};
use placement::simulate::proof::Proof;
use placement::simulate::{Load, Measure, Spread};
use placement::{Measurements, NodeId, NodeSpec, Ring, Weighting, Zone};
use serde_json::json;

use super::balance::by_number;
use super::chart::{self, Circle};
use super::replay::Sampled;
use super::scenario::{Policy, Scenario, Setup};
use super::study::{Cell, Sheet, Study, in_bytes};
use crate::{Error, Observer, invalid};

/// Maximum numbers of partitions and nodes for which the rings are drawn.
const DRAWN_MAX: (u32, usize) = (128, 8);

#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster and its load.
    pub setup: Setup,
    /// How the rings assign tokens.
    pub policy: Policy,
    pub event: Event,
    /// Number of sampled keys to check individually against the ring diff.
    pub proof_keys: u64,
}

/// The change to simulate.
#[derive(Clone, Debug)]
pub enum Event {
    /// A generated node joins.
    Join {
        /// The node's zone; by default, the zone with the lowest total weight.
        zone: Option<Zone>,
        weight: u32,
    },
    /// Any other change.
    Named(Change),
}

/// Simulates the change and returns the results.
pub fn study(options: &Options, observer: &dyn Observer) -> Result<Study, Error> {
    let scenario = Scenario::new(&options.setup, options.policy, observer)?;
    let change = change_of(options, &scenario)?;
    let before = scenario.first_ring()?;
    let transition =
        Transition::weighted(before, &scenario.rules, &change, &weighting(options, &scenario))
            .map_err(invalid)?;
    let keys = scenario.replay.key_count(&scenario.loads);
    let proof = Sampled::new(Proof::new(&transition), options.proof_keys, keys);
    let proof = scenario.replay.run("checked", &proof, observer)?.tally;
    let outcome = Outcome {
        movement: transition.movement(&scenario.loads),
        before: transition.stage_before(&scenario.loads),
        before_repair: transition.stage_before_repair(&scenario.loads),
        after: transition.stage_after(&scenario.loads),
        transition: &transition,
    };
    let mut settings = scenario.settings.clone();
    settings["change"] = json!(title(&change));
    settings["policy"] = json!(scenario.rules.policy);
    settings["vnodes"] = json!(scenario.rules.vnodes_per_node);
    let mut notes = scenario.notes.clone();
    notes.extend(matches!(change, Change::Rebalance(_)).then(|| outcome.gain()));
    notes.extend(outcome.findings(&proof));
    Ok(Study {
        name: "change",
        title: format!("{} nodes: {}", scenario.nodes.len(), title(&change)),
        lead: LEAD.to_owned(),
        settings,
        sheets: vec![
            outcome.movement_sheet(),
            outcome.stages_sheet(),
            outcome.spread_sheet(),
            outcome.zones_sheet(),
            proof_sheet(&proof),
            outcome.nodes_sheet(),
        ],
        charts: outcome.charts(),
        notes,
    })
}

const LEAD: &str = "Actual data movement compared with the necessary movement. The expected value \
    is the total increase in fair share over all nodes whose share grows. The minimum is the \
    fewest replicas that any plan must move to reach the same loads. With random tokens, a single \
    ring can fall on either side of the expected value.";

fn title(change: &Change) -> String {
    match change {
        Change::Join(node) => {
            format!("{} joins {} with weight {}", node.name, node.zone, node.weight)
        }
        Change::Drain(name) => format!("{name} is drained"),
        Change::Fail(name) => format!("{name} fails"),
        Change::LoseZone(zone) => format!("zone {zone} is lost"),
        Change::Reweight(name, weight) => format!("{name} gets weight {weight}"),
        Change::Rebalance(_) => "the load is rebalanced".to_owned(),
    }
}

fn weighting(options: &Options, scenario: &Scenario) -> Weighting {
    let live = options.setup.cluster.as_ref();
    let amounts = |measure| {
        let is_known = |partition| live.is_none_or(|it| !it.unreported.contains(&partition));
        scenario
            .rules
            .partition_bits
            .partitions()
            .map(|it| is_known(it).then(|| scenario.loads.get(it).get(measure)))
            .collect()
    };
    Weighting {
        balanced_by: live.map(|it| it.balanced_by).unwrap_or_default(),
        measurements: Measurements {
            bytes: amounts(Measure::Bytes),
            requests: amounts(Measure::Requests),
        },
    }
}

fn change_of(options: &Options, scenario: &Scenario) -> Result<Change, Error> {
    match options.event.clone() {
        Event::Join { zone, weight } => {
            let zone = zone.or_else(|| scenario.lightest_zone());
            let zone = zone.ok_or_else(|| Error("no node is eligible to own data".to_owned()))?;
            Ok(Change::Join(NodeSpec { zone, ..new_node(options, scenario, weight)? }))
        }
        Event::Named(change) => Ok(change),
    }
}

/// Generates a joining node whose name is not taken.
fn new_node(options: &Options, scenario: &Scenario, weight: u32) -> Result<NodeSpec, Error> {
    let spec = options.setup.fleet.spec(options.setup.workload.seed);
    let members = scenario.nodes.nodes();
    let mut index = u32::try_from(members.len()).unwrap_or(u32::MAX);
    loop {
        let node = spec.node(index, 0, weight).map_err(invalid)?;
        if !members.iter().any(|member| member.name == node.name) {
            return Ok(node);
        }
        index += 1;
    }
}

/// The results of a simulated change.
struct Outcome<'a> {
    transition: &'a Transition,
    movement: Movement,
    before: Stage,
    before_repair: Stage,
    after: Stage,
}

impl Outcome<'_> {
    fn partitions(&self) -> f64 {
        f64::from(self.transition.before.partition_bits().count())
    }

    fn movement_sheet(&self) -> Sheet {
        let columns =
            ["what", "partitions", "keys", "bytes", "per key", "expected", "least", "of least"];
        let mut sheet = Sheet::new("movement", &columns);
        let diff = &self.transition.diff;
        let total = self.movement.total.keys.max(1) as f64;
        let mut row = |what: &str, moved: Load, partitions: u64, minimum: u64, expected: Cell| {
            let vs_minimum = match minimum {
                0 => Cell::Missing,
                minimum => Cell::Number(partitions as f64 / minimum as f64, 3),
            };
            sheet.row([
                Cell::text(what),
                Cell::Count(partitions),
                Cell::Count(moved.keys),
                Cell::Bytes(moved.bytes),
                Cell::Percent(moved.keys as f64 / total, 3),
                expected,
                Cell::Percent(minimum as f64 / self.partitions(), 3),
                vs_minimum,
            ]);
        };
        let expected = Cell::Percent(self.transition.expected_moves_per_key(), 3);
        let movement = &self.movement;
        row("copies", movement.replicas, diff.copies_moved, diff.copies_moved_min, expected);
        let minimum = diff.primaries_moved_min;
        row("primaries", movement.primaries, diff.primaries_moved, minimum, Cell::Missing);
        sheet
    }

    fn stages(&self) -> [(&'static str, &Stage, &Ring); 3] {
        let Transition { before, after, .. } = self.transition;
        [
            ("before", &self.before, before),
            ("at once", &self.before_repair, before),
            ("after", &self.after, after),
        ]
    }

    fn stages_sheet(&self) -> Sheet {
        let columns = [
            "stage",
            "nodes",
            "primary keys max/mean",
            "primary requests max/mean",
            "copy bytes max/mean",
            "cv",
            "zones at least",
            "no majority",
        ];
        let mut sheet = Sheet::new("stages", &columns);
        for (name, stage, ring) in self.stages() {
            let keys = spread(ring, &stage.primaries, Measure::Keys);
            let requests = spread(ring, &stage.primaries, Measure::Requests);
            let bytes = spread(ring, &stage.replicas, Measure::Bytes);
            let zones = stage.zone_cover.iter().position(|count| *count > 0).unwrap_or(0);
            let owners = members(ring).filter(|node| stage.replicas.contains_key(&node.id));
            sheet.row([
                Cell::text(name),
                Cell::Count(owners.count() as u64),
                Cell::Number(keys.max_over_mean, 3),
                Cell::Number(requests.max_over_mean, 3),
                Cell::Number(bytes.max_over_mean, 3),
                Cell::Number(bytes.variation, 4),
                Cell::Count(zones as u64),
                Cell::Count(stage.without_majority.into()),
            ]);
        }
        sheet
    }

    fn spread_sheet(&self) -> Sheet {
        let columns = ["side", "nodes", "bytes", "idlest", "mean", "busiest", "busiest/mean"];
        let mut sheet = Sheet::new("transfer", &columns);
        for (side, flows) in
            [("sources", &self.movement.sources), ("targets", &self.movement.targets)]
        {
            let bytes: Vec<u64> = flows.values().map(|load| load.bytes).collect();
            let sum: u64 = bytes.iter().sum();
            let mean = sum as f64 / bytes.len().max(1) as f64;
            let most = bytes.iter().copied().max().unwrap_or(0);
            sheet.row([
                Cell::text(side),
                Cell::Count(bytes.len() as u64),
                Cell::Bytes(sum),
                Cell::Bytes(bytes.iter().copied().min().unwrap_or(0)),
                Cell::Bytes(mean as u64),
                Cell::Bytes(most),
                if sum == 0 { Cell::Missing } else { Cell::Number(most as f64 / mean, 3) },
            ]);
        }
        sheet
    }

    fn zones_sheet(&self) -> Sheet {
        let mut sheet = Sheet::new("zones", &["stage", "zones covered", "partitions"]);
        for (name, stage, _) in self.stages() {
            let covers = stage.zone_cover.iter().enumerate().filter(|(_, count)| **count > 0);
            for (zones, count) in covers {
                sheet.row([
                    Cell::text(name),
                    Cell::Count(zones as u64),
                    Cell::Count((*count).into()),
                ]);
            }
        }
        sheet
    }

    fn nodes_sheet(&self) -> Sheet {
        let columns = [
            "node",
            "zone",
            "weight",
            "primary keys before",
            "at once",
            "after",
            "copy bytes before",
            "copy bytes after",
            "sends",
            "receives",
        ];
        let mut sheet = Sheet::new("nodes", &columns);
        let Transition { before, after, .. } = self.transition;
        let mut nodes: BTreeMap<NodeId, &NodeSpec> = BTreeMap::new();
        nodes.extend(before.nodes().iter().map(|node| (node.id, node)));
        nodes.extend(after.nodes().iter().map(|node| (node.id, node)));
        for (id, node) in nodes {
            let keys = |stage: &Stage| stage.primaries.get(&id).map_or(0, |load| load.keys);
            let bytes =
                |loads: &BTreeMap<NodeId, Load>| loads.get(&id).map_or(0, |load| load.bytes);
            sheet.row([
                Cell::text(node.name.as_str()),
                Cell::text(node.zone.as_str()),
                Cell::Count(node.weight.get().into()),
                Cell::Count(keys(&self.before)),
                Cell::Count(keys(&self.before_repair)),
                Cell::Count(keys(&self.after)),
                Cell::Bytes(bytes(&self.before.replicas)),
                Cell::Bytes(bytes(&self.after.replicas)),
                Cell::Bytes(bytes(&self.movement.sources)),
                Cell::Bytes(bytes(&self.movement.targets)),
            ]);
        }
        sheet.rows.sort_by_cached_key(|row| by_number(&row[0].display()));
        sheet
    }

    fn gain(&self) -> String {
        let Transition { before, after, diff, .. } = self.transition;
        if diff.is_empty() {
            return "a rebalance has nothing to do".to_owned();
        }
        let stored = self.movement.total.bytes.max(1) as f64 * before.owners_per_partition() as f64;
        let requests = match self.movement.total.millirequests {
            0 => "no requests".to_owned(),
            _ => format!(
                "requests {:.2} -> {:.2}",
                spread(before, &self.before.primaries, Measure::Requests).max_over_mean,
                spread(after, &self.after.primaries, Measure::Requests).max_over_mean
            ),
        };
        format!(
            "max-to-mean per unit of weight: bytes {:.2} -> {:.2}, {requests}, for moving {:.1}% of the data",
            spread(before, &self.before.replicas, Measure::Bytes).max_over_mean,
            spread(after, &self.after.replicas, Measure::Bytes).max_over_mean,
            100.0 * self.movement.replicas.bytes as f64 / stored,
        )
    }

    fn findings(&self, proof: &Proof<'_>) -> Vec<String> {
        let diff = &self.transition.diff;
        let mut notes = vec![
            format!(
                "{} of {} partitions change and {} of replica data moves; the minimum is {} \
                 replicas",
                diff.partitions.len(),
                self.partitions(),
                in_bytes(self.movement.replicas.bytes),
                diff.copies_moved_min,
            ),
            if proof.holds() {
                format!(
                    "of {} keys checked individually, {} move, and none of them is outside the \
                     ring diff",
                    proof.keys, proof.moved
                )
            } else {
                format!(
                    "BUG: {} keys outside the ring diff move, and {} keys inside it do not",
                    proof.moved_outside, proof.stayed_inside
                )
            },
        ];
        if !self.transition.dead.is_empty() {
            let growth = |stage: &Stage| -> f64 {
                let grown = |(id, load): (&NodeId, &Load)| {
                    let old = self.before.primaries.get(id).map_or(0, |load| load.millirequests);
                    (old > 0).then(|| load.millirequests as f64 / old as f64)
                };
                stage.primaries.iter().filter_map(grown).fold(0.0, f64::max)
            };
            notes.push(format!(
                "until the replicas are rebuilt, the hardest-hit survivor serves {:.2} times \
                 its previous requests as a primary; {} partitions have no majority",
                growth(&self.before_repair),
                self.before_repair.without_majority,
            ));
        }
        if self.movement.without_source > 0 {
            let count = self.movement.without_source;
            notes.push(format!(
                "{count} replicas cannot be rebuilt: their partitions have no surviving owner"
            ));
        }
        let (covered, covered_after) = (min_zones(&self.before), min_zones(&self.after));
        if covered_after < covered {
            notes.push(format!(
                "afterwards, some partitions span only {covered_after} zones instead of {covered}"
            ));
        }
        notes
    }

    fn charts(&self) -> Vec<String> {
        let Transition { before, after, dead, .. } = self.transition;
        let (later, name) = if dead.is_empty() {
            (&self.after, "after")
        } else {
            (&self.before_repair, "before repair")
        };
        let nodes: BTreeMap<NodeId, &NodeSpec> =
            before.nodes().iter().chain(after.nodes()).map(|node| (node.id, node)).collect();
        let total: u64 = self.before.primaries.values().map(|load| load.millirequests).sum();
        let mean = total.max(1) as f64 / before.nodes().len() as f64;
        let relative_load = |stage: &Stage, id: &NodeId| {
            stage.primaries.get(id).map_or(0.0, |load| load.millirequests as f64 / mean)
        };
        let mut columns: Vec<(String, [f64; 2])> = nodes
            .iter()
            .map(|(id, node)| {
                (node.name.to_string(), [relative_load(&self.before, id), relative_load(later, id)])
            })
            .collect();
        columns.sort_by_cached_key(|(name, _)| by_number(name));
        let title = "Requests per primary, relative to the previous mean";
        let mut charts = vec![chart::columns(title, ["before", name], &columns)];
        let (partitions_max, nodes_max) = DRAWN_MAX;
        if before.partition_bits().count() <= partitions_max && nodes.len() <= nodes_max {
            charts.push(drawn_rings(before, after, &nodes));
        }
        charts
    }
}

fn drawn_rings(before: &Ring, after: &Ring, nodes: &BTreeMap<NodeId, &NodeSpec>) -> String {
    let mut named: Vec<(&NodeId, String)> =
        nodes.iter().map(|(id, node)| (id, node.name.to_string())).collect();
    named.sort_by_cached_key(|(_, name)| by_number(name));
    let number = |id: Option<NodeId>| named.iter().position(|(other, _)| Some(**other) == id);
    let circle = |name: &str, ring: &Ring| {
        let arc = |partition| {
            let is_changed = before.primary(partition) != after.primary(partition);
            (number(ring.primary(partition)).unwrap_or(0), is_changed)
        };
        Circle {
            name: name.to_owned(),
            arcs: ring.partition_bits().partitions().map(arc).collect(),
        }
    };
    let names: Vec<String> = named.iter().map(|(_, name)| name.clone()).collect();
    let title = "Primary of each partition, with changes marked";
    chart::rings(title, &[circle("before", before), circle("after", after)], &names)
}

fn members(ring: &Ring) -> impl Iterator<Item = &NodeSpec> + Clone {
    ring.nodes().iter().filter(|node| node.state.receives_tokens())
}

fn spread(ring: &Ring, loads: &BTreeMap<NodeId, Load>, measure: Measure) -> Spread {
    let pairs = members(ring).filter_map(|node| {
        let load = loads.get(&node.id)?;
        Some((load.get(measure) as f64, f64::from(node.weight.get())))
    });
    Spread::of_weighted(pairs)
}

fn min_zones(stage: &Stage) -> usize {
    stage.zone_cover.iter().position(|count| *count > 0).unwrap_or(0)
}

fn proof_sheet(proof: &Proof<'_>) -> Sheet {
    let columns = ["keys checked", "moved", "moved outside", "stayed inside"];
    let mut sheet = Sheet::new("proof", &columns);
    let counts = [proof.keys, proof.moved, proof.moved_outside, proof.stayed_inside];
    sheet.row(counts.map(Cell::Count));
    sheet
}
