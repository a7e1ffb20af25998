//! `kvctl ring diff`: shows what moves between two rings, compared with the minimum.

use std::collections::BTreeMap;
use std::sync::Arc;

use comfy_table::Cell;
use kvapi::{Client, RingDocument};
use placement::simulate::{FleetSpec, RingRules};
use placement::{
    Balance, NodeId, PartitionBits, ReplicationFactor, Ring, RingDiff, TokenPolicy, Topology,
};
use serde::Serialize;

use crate::commands::init::{parse_partitions, parse_policy};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{parse_amount, whole};
use crate::output::{self, Format, bytes, entry};

/// Arguments of `ring diff`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Epoch of the older ring [default: the previous epoch].
    #[arg(conflicts_with_all = ["synthetic", "nodes"])]
    from: Option<u64>,
    /// Epoch of the newer ring [default: the current epoch].
    #[arg(requires = "from")]
    to: Option<u64>,
    /// Compare hypothetical rings with these node counts, such as 120..121.
    #[arg(long, value_parser = parse_span, value_name = "FROM..TO", conflicts_with = "nodes")]
    synthetic: Option<Span>,
    /// Compare hypothetical rings, starting from this many nodes.
    #[arg(long, value_parser = whole::<u32>)]
    nodes: Option<u32>,
    /// Number of nodes to add to --nodes.
    #[arg(long, default_value_t = 1, requires = "nodes", value_parser = whole::<u32>)]
    add: u32,
    /// Number of zones in hypothetical rings.
    #[arg(long, default_value_t = 3, value_parser = whole::<u32>)]
    zones: u32,
    /// Number of partitions in hypothetical rings, a power of two.
    #[arg(long, default_value_t = 4096, value_parser = parse_partitions)]
    partitions: u32,
    /// Number of replicas per partition in hypothetical rings.
    #[arg(long, default_value_t = 3, value_parser = whole::<u8>)]
    replication_factor: u8,
    /// Placement policy of hypothetical rings: balanced or random.
    #[arg(long, default_value = "balanced", value_parser = parse_policy)]
    policy: TokenPolicy,
    /// Virtual nodes (vnodes) per unit of node weight; used only with --policy random.
    #[arg(
        long = "vnodes",
        value_name = "VNODES",
        default_value_t = 128,
        value_parser = whole::<u32>
    )]
    vnodes_per_node: u32,
    /// Total data size before replication, such as 24TiB, to estimate how much data moves.
    #[arg(long = "data-size", value_name = "SIZE", value_parser = parse_amount)]
    bytes: Option<u64>,
    /// Also list each partition that changes.
    #[arg(long)]
    moves: bool,
}

/// Node counts of the old and the new ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    from: u32,
    to: u32,
}

fn parse_span(text: &str) -> Result<Span, String> {
    let wrong = || "expected two node counts, such as 120..121".to_owned();
    let (from, to) = text.split_once("..").ok_or_else(wrong)?;
    let parse = |text: &str| text.parse::<u32>().map_err(|_| wrong());
    Ok(Span { from: parse(from)?, to: parse(to)? })
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let synthetic = match (args.synthetic, args.nodes) {
        (Some(span), _) => Some(span),
        (None, Some(nodes)) => Some(Span { from: nodes, to: nodes.saturating_add(args.add) }),
        (None, None) => None,
    };
    let (old, new) = match synthetic {
        Some(span) => synthetic_rings(&args, span)?,
        None => published(&globals.client(), args.from, args.to).await?,
    };
    let report = Report::of(&old, &new, args.bytes)?;
    match globals.output {
        Format::Json => output::json(&report),
        Format::Table => {
            output::text(&report.describe())?;
            output::text(&format!("\n{}", report.table(globals)))?;
            match args.moves {
                true => output::text(&format!("\n{}", moves(globals, &report, &old, &new))),
                false => Ok(()),
            }
        }
    }
}

async fn published(
    client: &Client,
    from: Option<u64>,
    to: Option<u64>,
) -> Result<(Ring, Ring), Failure> {
    let fetch = async |epoch: u64| -> Result<Ring, Failure> {
        let path = format!("/v1/ring?epoch={epoch}");
        let document: RingDocument = client.ask(&path).await?;
        Ok(Ring::new(Arc::new(document.snapshot)))
    };
    let new = match to {
        Some(epoch) => fetch(epoch).await?,
        None => Ring::new(Arc::new(client.ring().await?.snapshot)),
    };
    let before = new.epoch().get().checked_sub(1).filter(|epoch| *epoch > 0);
    let Some(from) = from.or(before) else {
        let message = "there is no earlier ring to compare with";
        return Err(Failure::new(Exit::NotFound, message).with_hint("kvctl ring history"));
    };
    match fetch(from).await {
        Ok(old) => Ok((old, new)),
        Err(failure) if failure.exit == Exit::NotFound => Err(failure.with_hint(
            "a ring is kept only until the plan that replaced it has finished; see `kvctl ring \
             history`",
        )),
        Err(failure) => Err(failure),
    }
}

fn synthetic_rings(args: &Args, span: Span) -> Result<(Ring, Ring), Failure> {
    let usage = |error: &dyn std::fmt::Display| Failure::usage(error.to_string());
    let rules = RingRules {
        partition_bits: PartitionBits::from_count(args.partitions)
            .map_err(|error| usage(&error))?,
        replication_factor: ReplicationFactor::new(args.replication_factor)
            .map_err(|error| usage(&error))?,
        policy: args.policy,
        vnodes_per_node: args.vnodes_per_node,
    };
    let nodes = |count| -> Result<Topology, Failure> {
        FleetSpec::equal(count, args.zones, 1).topology().map_err(|error| usage(&error))
    };
    let old = rules.ring(nodes(span.from)?, None).map_err(|error| usage(&error))?;
    let new = rules.ring(nodes(span.to)?, Some(&old)).map_err(|error| usage(&error))?;
    Ok((old, new))
}

/// The difference between two rings, printed as text or JSON.
#[derive(Debug, Serialize)]
struct Report {
    nodes_before: usize,
    nodes_after: usize,
    partitions: u32,
    copies_per_partition: u8,
    /// Minimum fraction of the data that must move: the share of the total weight that joined or
    /// left.
    share_in_theory: f64,
    /// Fraction of all replicas that move.
    share_moved: f64,
    bytes_logical: Option<u64>,
    bytes_moved: Option<u64>,
    bytes_moved_in_theory: Option<u64>,
    nodes: Vec<NodeReport>,
    #[serde(flatten)]
    difference: RingDiff,
}

#[derive(Debug, Default, Serialize)]
struct NodeReport {
    name: String,
    zone: String,
    copies_before: u32,
    copies_after: u32,
    copies_gained: u32,
    copies_lost: u32,
    primaries_before: u32,
    primaries_after: u32,
}

impl Report {
    fn of(old: &Ring, new: &Ring, bytes_logical: Option<u64>) -> Result<Self, Failure> {
        let difference = RingDiff::between(old, new)
            .map_err(|error| Failure::new(Exit::CheckFailed, error.to_string()))?;
        let partitions = new.partition_bits().count();
        let replicas = u64::from(partitions) * new.owners_per_partition() as u64;
        let share_moved = difference.copies_moved as f64 / replicas as f64;
        let share_in_theory = share_in_theory(old, new);
        // Each replica stores the full logical size of its partition.
        let part = |share: f64| {
            bytes_logical
                .map(|bytes| (bytes as f64 * share * new.owners_per_partition() as f64) as u64)
        };
        Ok(Self {
            nodes_before: old.nodes().len(),
            nodes_after: new.nodes().len(),
            partitions,
            copies_per_partition: u8::try_from(new.owners_per_partition()).unwrap_or(u8::MAX),
            share_in_theory,
            share_moved,
            bytes_logical,
            bytes_moved: part(share_moved),
            bytes_moved_in_theory: part(share_in_theory),
            nodes: nodes(old, new, &difference),
            difference,
        })
    }

    fn describe(&self) -> String {
        let difference = &self.difference;
        let size = format!(
            "epoch {} -> {}, {} -> {} nodes, {} partitions x {} replicas",
            difference.from,
            difference.to,
            self.nodes_before,
            self.nodes_after,
            self.partitions,
            self.copies_per_partition,
        );
        let replicas = format!(
            "{} replicas move (fewest possible: {}), {:.2}% of all",
            difference.copies_moved,
            difference.copies_moved_min,
            self.share_moved * 100.0,
        );
        let primaries = format!(
            "{} change (fewest possible: {})",
            difference.primaries_moved, difference.primaries_moved_min
        );

        let mut text = [
            entry("rings", &size),
            entry("transfers", &replicas),
            entry("primaries", &primaries),
            entry("partitions", &format!("{} change", difference.partitions.len())),
        ]
        .concat();

        if let (Some(logical), Some(moved), Some(theory)) =
            (self.bytes_logical, self.bytes_moved, self.bytes_moved_in_theory)
        {
            let data = format!(
                "{} of {} moves (ideal by weight: {})",
                bytes(moved),
                bytes(logical.saturating_mul(u64::from(self.copies_per_partition))),
                bytes(theory),
            );
            text.push_str(&entry("data", &data));
        }
        text
    }

    fn table(&self, globals: &Globals) -> String {
        let columns = ["node", "zone", "replicas", "gained", "lost", "primaries"];
        let mut rows: Vec<&NodeReport> = self.nodes.iter().collect();
        rows.sort_by_key(|node| std::cmp::Reverse(node.copies_gained + node.copies_lost));
        let hidden = rows.len().saturating_sub(TABLE_ROWS_MAX);
        rows.truncate(TABLE_ROWS_MAX);
        rows.sort_by(|left, right| (&left.zone, &left.name).cmp(&(&right.zone, &right.name)));
        let rows = rows.into_iter().map(|node| {
            vec![
                Cell::new(&node.name),
                Cell::new(&node.zone),
                Cell::new(format!("{} -> {}", node.copies_before, node.copies_after)),
                Cell::new(node.copies_gained),
                Cell::new(node.copies_lost),
                Cell::new(format!("{} -> {}", node.primaries_before, node.primaries_after)),
            ]
        });
        let mut text = globals.table(&columns, rows.collect());
        if hidden > 0 {
            text.push_str(&format!(
                "and {hidden} more nodes with smaller changes; `-o json` lists all nodes\n"
            ));
        }
        text
    }
}

/// Maximum rows of the node table, about one screen. The nodes that change most are kept.
const TABLE_ROWS_MAX: usize = 24;

/// Returns the fraction of the data that must move by weight alone: the weight share of the added
/// nodes or of the removed nodes, whichever is larger.
fn share_in_theory(old: &Ring, new: &Ring) -> f64 {
    let weight = |ring: &Ring, other: Option<&Ring>| -> f64 {
        let counts = |node: &&placement::NodeSpec| {
            other.is_none_or(|other| other.snapshot().topology().get(node.id).is_none())
        };
        ring.nodes().iter().filter(counts).map(|node| f64::from(node.weight.get())).sum()
    };
    let added = weight(new, Some(old)) / weight(new, None);
    let removed = weight(old, Some(new)) / weight(old, None);
    added.max(removed)
}

fn nodes(old: &Ring, new: &Ring, difference: &RingDiff) -> Vec<NodeReport> {
    let mut nodes: BTreeMap<NodeId, NodeReport> = BTreeMap::new();
    for load in Balance::of(old).nodes {
        let node = NodeReport {
            name: load.name.to_string(),
            zone: load.zone.to_string(),
            copies_before: load.copies,
            primaries_before: load.primaries,
            ..NodeReport::default()
        };
        nodes.insert(load.id, node);
    }

    for load in Balance::of(new).nodes {
        let node = nodes.entry(load.id).or_default();
        node.name = load.name.to_string();
        node.zone = load.zone.to_string();
        node.copies_after = load.copies;
        node.primaries_after = load.primaries;
    }

    for change in &difference.partitions {
        for gained in &change.gained {
            nodes.entry(*gained).or_default().copies_gained += 1;
        }
        for lost in &change.lost {
            nodes.entry(*lost).or_default().copies_lost += 1;
        }
    }

    nodes.into_values().collect()
}

fn moves(globals: &Globals, report: &Report, old: &Ring, new: &Ring) -> String {
    let name = |node: &NodeId| {
        let spec = new.snapshot().topology().get(*node);
        let spec = spec.or_else(|| old.snapshot().topology().get(*node));
        spec.map_or_else(|| node.to_string(), |spec| spec.name.to_string())
    };
    let names = |nodes: &[NodeId]| nodes.iter().map(name).collect::<Vec<_>>().join(" ");
    let rows = report.difference.partitions.iter().map(|change| {
        let primary = match change.changes_primary() {
            true => format!("{} -> {}", name(&change.primary_before), name(&change.primary_after)),
            false => name(&change.primary_after),
        };
        vec![
            Cell::new(change.partition),
            Cell::new(names(&change.lost)),
            Cell::new(names(&change.gained)),
            Cell::new(primary),
        ]
    });
    globals.table(&["partition", "lost by", "gained by", "primary"], rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args() -> Args {
        Args {
            from: None,
            to: None,
            synthetic: None,
            nodes: None,
            add: 1,
            zones: 3,
            partitions: 4096,
            replication_factor: 3,
            policy: TokenPolicy::Balanced,
            vnodes_per_node: 128,
            bytes: None,
            moves: false,
        }
    }

    #[test]
    fn one_node_more_than_120_moves_its_share_of_24_tib_and_no_more() {
        let (old, new) = synthetic_rings(&args(), Span { from: 120, to: 121 })
            .unwrap_or_else(|it| panic!("{it}"));
        let report = Report::of(&old, &new, Some(24 << 40)).unwrap_or_else(|it| panic!("{it}"));
        assert!((report.share_in_theory - 1.0 / 121.0).abs() < 1e-12);
        assert!(report.share_moved <= 1.05 * report.share_in_theory, "{}", report.share_moved);
        assert_eq!(report.difference.copies_moved, report.difference.copies_moved_min);
        let theory = report.bytes_moved_in_theory.unwrap_or(0) / 3;
        assert_eq!(theory >> 30, 203, "GiB of logical data");
        let text = report.describe();
        assert!(text.contains("609.3"), "{text}");
    }

    #[test]
    fn spans_are_two_numbers() {
        assert_eq!(parse_span("120..121"), Ok(Span { from: 120, to: 121 }));
        for wrong in ["120", "..", "a..b", "1..", "1..2..3"] {
            assert!(parse_span(wrong).is_err(), "{wrong}");
        }
    }
}
