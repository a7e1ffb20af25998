//! Measures the balance of rings at 1, 2, 4, ... vnodes, and finds where more vnodes stop helping.

use placement::simulate::sweep::{self, SweepPoint};
use placement::simulate::{Measure, RingRules, Spread, loads_of, theory};
use placement::{Ring, TokenPolicy, Topology};
use serde_json::json;

use super::chart::{self, Axis, Series};
use super::latency;
use super::scenario::{Policy, Scenario, Setup};
use super::study::{Cell, Sheet, Study, in_bytes};
use crate::{Error, Observer, Total, invalid};

#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster and its load.
    pub setup: Setup,
    /// Maximum vnodes per unit of weight.
    pub vnodes_max: u32,
    /// Number of random rings to average over; at least 1.
    pub rings: u32,
    /// Minimum relative drop in overload for a doubling of vnodes to count as an improvement.
    pub gain: f64,
}

/// Sweeps the number of vnodes and returns the results.
pub fn study(options: &Options, observer: &dyn Observer) -> Result<Study, Error> {
    let scenario = Scenario::new(&options.setup, Policy::BALANCED, observer)?;
    let draws = draws(options, &scenario)?;
    let hashes = latency::hashes(options.setup.workload.seed);
    let mut points = Vec::new();
    let doublings = (0..32).map(|power| 1_u32 << power);
    let random = doublings.take_while(|vnodes| *vnodes <= options.vnodes_max);
    let policies = random.map(|vnodes| (TokenPolicy::Random, vnodes));
    let policies: Vec<_> = policies.chain([(TokenPolicy::Balanced, 1)]).collect();
    let progress =
        observer.start(Total::Items(policies.len() as u64), "ring configurations measured");
    for (policy, vnodes_per_node) in policies {
        let rules = RingRules { policy, vnodes_per_node, ..scenario.rules };
        let point = sweep::measure(rules, &draws, &scenario.loads).map_err(invalid)?;
        let ring = rules.ring(draws[0].clone(), None).map_err(invalid)?;
        points.push((point, lookup(&ring, &hashes)));
        progress(1);
    }
    drop(progress);
    let balanced = scenario.rules.ring(draws[0].clone(), None).map_err(invalid)?;
    let mut settings = scenario.settings.clone();
    settings["rings"] = json!(draws.len());
    settings["gain"] = json!(options.gain);
    let mut notes = scenario.notes.clone();
    notes.extend(findings(options, &scenario, &points));
    Ok(Study {
        name: "balance",
        title: format!("Balance by vnode count, {} nodes", scenario.nodes.len()),
        lead: LEAD.to_owned(),
        settings,
        sheets: vec![
            sweep_sheet(&scenario, &points),
            measures_sheet(&points),
            nodes_sheet(&balanced, &scenario),
        ],
        charts: charts(&scenario, &points),
        notes,
    })
}

const LEAD: &str = "The load of the busiest node relative to the mean, for primaries and for all \
    replicas. Results for random tokens are averaged over several rings. A single ring can be \
    much worse, so the worst ring is also shown. The expected coefficient of variation (CV) is a \
    closed-form mean over all rings, not a bound.";

/// Returns node sets that differ only in their IDs, or the single node set of a live cluster.
fn draws(options: &Options, scenario: &Scenario) -> Result<Vec<Topology>, Error> {
    if scenario.ring.is_some() {
        return Ok(vec![scenario.nodes.clone()]);
    }
    let seeds =
        (0..u64::from(options.rings)).map(|draw| options.setup.workload.seed.wrapping_add(draw));
    seeds.map(|seed| options.setup.fleet.spec(seed).topology().map_err(invalid)).collect()
}

fn lookup(ring: &Ring, hashes: &[u64]) -> f64 {
    let bits = ring.partition_bits();
    latency::nanoseconds(hashes, |hash| ring.owners(bits.partition_of(hash)).first().copied())
}

/// Returns the expected coefficient of variation if the closed form applies, which requires random
/// tokens and equal weights.
fn expected(scenario: &Scenario, point: &SweepPoint) -> Option<f64> {
    let nodes = scenario.nodes.nodes();
    let is_equal = nodes.iter().all(|node| node.weight == nodes[0].weight);
    let is_random = point.policy == TokenPolicy::Random;
    let count = u32::try_from(nodes.len()).ok()?;
    let tokens = point.vnodes.checked_mul(nodes[0].weight.get())?;
    let partitions = scenario.rules.partition_bits.count();
    (is_equal && is_random).then(|| theory::share_variation_partitioned(count, tokens, partitions))
}

fn vnodes_cell(point: &SweepPoint) -> Cell {
    match point.policy {
        TokenPolicy::Random => Cell::Count(point.vnodes.into()),
        TokenPolicy::Balanced => Cell::Missing,
    }
}

fn policy_cell(policy: TokenPolicy) -> Cell {
    Cell::text(match policy {
        TokenPolicy::Random => "random",
        TokenPolicy::Balanced => "balanced",
    })
}

fn sweep_sheet(scenario: &Scenario, points: &[(SweepPoint, f64)]) -> Sheet {
    let columns = [
        "policy",
        "vnodes",
        "primaries max/mean",
        "worst",
        "cv",
        "cv expected",
        "copies max/mean",
        "cv copies",
        "snapshot",
        "memory",
        "lookup ns",
    ];
    let mut sheet = Sheet::new("vnodes", &columns);
    for (point, nanoseconds) in points {
        let expected = expected(scenario, point).map_or(Cell::Missing, |cv| Cell::Number(cv, 4));
        sheet.row([
            policy_cell(point.policy),
            vnodes_cell(point),
            Cell::Number(point.primaries[0].max_over_mean, 3),
            Cell::Number(point.primaries_worst, 3),
            Cell::Number(point.primaries[0].variation, 4),
            expected,
            Cell::Number(point.replicas[0].max_over_mean, 3),
            Cell::Number(point.replicas[0].variation, 4),
            Cell::Bytes(point.snapshot_bytes as u64),
            Cell::Bytes(point.memory_bytes as u64),
            Cell::Number(*nanoseconds, 1),
        ]);
    }
    sheet
}

fn measures_sheet(points: &[(SweepPoint, f64)]) -> Sheet {
    let columns = ["policy", "vnodes", "owners", "measure", "max/mean", "min/mean", "cv"];
    let mut sheet = Sheet::new("measures", &columns);
    for (point, _) in points {
        for (owners, spreads) in [("primaries", point.primaries), ("copies", point.replicas)] {
            for (measure, spread) in Measure::ALL.into_iter().zip(spreads) {
                let Spread { max_over_mean, min_over_mean, variation } = spread;
                sheet.row([
                    policy_cell(point.policy),
                    vnodes_cell(point),
                    Cell::text(owners),
                    Cell::text(measure.name()),
                    Cell::Number(max_over_mean, 4),
                    Cell::Number(min_over_mean, 4),
                    Cell::Number(variation, 4),
                ]);
            }
        }
    }
    sheet
}

/// Builds the sheet of each node's share on the balanced ring.
fn nodes_sheet(ring: &Ring, scenario: &Scenario) -> Sheet {
    let columns = [
        "node",
        "zone",
        "weight",
        "primary keys",
        "primary bytes",
        "primary requests",
        "copy keys",
        "copy bytes",
        "copy requests",
    ];
    let mut sheet = Sheet::new("nodes", &columns);
    let sums = loads_of(ring, &scenario.loads);
    let total = scenario.loads.total();
    for (index, node) in ring.nodes().iter().enumerate() {
        let shares = [sums.primaries[index], sums.replicas[index]].map(|load| {
            Measure::ALL.map(|measure| {
                let all = total.get(measure).max(1) as f64;
                Cell::Percent(load.get(measure) as f64 / all, 3)
            })
        });
        let head = [
            Cell::text(node.name.as_str()),
            Cell::text(node.zone.as_str()),
            Cell::Count(node.weight.get().into()),
        ];
        sheet.row(head.into_iter().chain(shares.into_iter().flatten()));
    }
    sheet.rows.sort_by_cached_key(|row| by_number(&row[0].display()));
    sheet
}

/// Returns a sort key that orders n2 before n10.
pub(crate) fn by_number(name: &str) -> (usize, String) {
    (name.len(), name.to_owned())
}

fn pairs(points: &[(SweepPoint, f64)], value: fn(&SweepPoint) -> f64) -> Vec<(u32, f64)> {
    let random = points.iter().filter(|(point, _)| point.policy == TokenPolicy::Random);
    random.map(|(point, _)| (point.vnodes, value(point))).collect()
}

fn findings(options: &Options, scenario: &Scenario, points: &[(SweepPoint, f64)]) -> Vec<String> {
    let percent = options.gain * 100.0;
    let mut notes = Vec::new();
    let primaries: fn(&SweepPoint) -> f64 = |point| point.primaries[0].max_over_mean;
    let replicas: fn(&SweepPoint) -> f64 = |point| point.replicas[0].max_over_mean;
    for (what, value) in [("primaries", primaries), ("replicas", replicas)] {
        let found = sweep::diminishing_from(&pairs(points, value), options.gain);
        notes.push(match found {
            Some(vnodes) => format!(
                "{what}: beyond {vnodes} vnodes, doubling reduces the overload by less than \
                 {percent} %"
            ),
            None => format!(
                "{what}: the last doubling, to {} vnodes, still improves balance; raise \
                 --vnodes-max to find the limit",
                options.vnodes_max
            ),
        });
    }
    let (nodes, partitions) = (scenario.nodes.len() as u32, scenario.rules.partition_bits.count());
    let floor = theory::share_variation_floor(nodes, partitions);
    if points.iter().any(|(point, _)| expected(scenario, point).is_some()) {
        notes.push(format!(
            "partitions are indivisible, so with any number of random tokens, {partitions} \
             partitions on {nodes} nodes have a CV of at least about sqrt((S-1)/Q) = {floor:.3}"
        ));
    }
    let keys = scenario.loads.total().keys / u64::from(nodes.max(1));
    if keys > 0 {
        notes.push(format!(
            "each node is the primary for about {keys} keys; sampling noise alone varies that \
             count by {:.2} %",
            100.0 / (keys as f64).sqrt()
        ));
    }
    if let [.., (last, _), (balanced, _)] = points {
        notes.push(format!(
            "the balanced policy reaches {:.3} (primaries) and {:.3} (replicas) with a ring \
             snapshot of {}; random tokens at {} vnodes reach {:.3} and {:.3} with {}",
            balanced.primaries[0].max_over_mean,
            balanced.replicas[0].max_over_mean,
            in_bytes(balanced.snapshot_bytes as u64),
            last.vnodes,
            last.primaries[0].max_over_mean,
            last.replicas[0].max_over_mean,
            in_bytes(last.snapshot_bytes as u64),
        ));
    }
    notes
}

fn charts(scenario: &Scenario, points: &[(SweepPoint, f64)]) -> Vec<String> {
    let line = |name: &str, is_dashed, value: &dyn Fn(&SweepPoint) -> Option<f64>| {
        let random = points.iter().filter(|(point, _)| point.policy == TokenPolicy::Random);
        let at = |(point, _): &(SweepPoint, f64)| Some((f64::from(point.vnodes), value(point)?));
        Series { name: name.to_owned(), points: random.filter_map(at).collect(), is_dashed }
    };
    let balanced = points.last().map(|(point, _)| point.primaries[0].max_over_mean);
    let overload = [
        line("primaries", false, &|point| Some(point.primaries[0].max_over_mean)),
        line("replicas", false, &|point| Some(point.replicas[0].max_over_mean)),
        line("worst ring", true, &|point| Some(point.primaries_worst)),
        line("balanced policy", true, &|_| balanced),
    ];
    let variation = [
        line("measured", false, &|point| Some(point.primaries[0].variation)),
        line("expected", true, &|point| expected(scenario, point)),
    ];
    let name = "vnodes per unit of weight";
    let log_log = [Axis::Log2; 2];
    let log_linear = [Axis::Log2, Axis::Linear];
    let title = "Keys on the busiest node, relative to the mean";
    vec![
        chart::lines(title, name, &overload, log_log, |y| format!("{y:.0}")),
        chart::lines("Coefficient of variation of primaries", name, &variation, log_linear, |y| {
            format!("{y:.2}")
        }),
    ]
}
