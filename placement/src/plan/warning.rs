//! Plan warnings: risks that an operator should review, but that do not block the plan.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::AffectedPartitions;
use crate::balance::{Balance, NodeLoad};
use crate::ids::{NodeId, NodeName, Zone};
use crate::ring::{Redundancy, Ring};

/// A node is overloaded if it exceeds its share by more than this percentage. Disks are sized with
/// more than 10% headroom, and rounding by a few replicas stays below 10% on all but the smallest
/// rings.
const OVERLOAD_PERCENT: u64 = 10;
/// Zones are uneven if one holds at least this many percent more replicas per unit of weight than
/// another. With one replica in each of three zones, 4, 4 and 3 nodes are uneven; 5, 5 and 4 are
/// not.
const UNEVEN_PERCENT: u128 = 30;

/// A risk in the next ring that an operator should review before applying a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlanWarning {
    /// Some partitions have no majority without the nodes that are removed as dead. These
    /// partitions cannot be transferred until one of those nodes returns.
    NoMajority {
        /// The affected partitions.
        partitions: AffectedPartitions,
    },
    /// There are fewer nodes than the replication factor.
    FewerNodesThanReplicas {
        /// The number of nodes that own data.
        nodes: u32,
        /// The replication factor.
        replicas: u32,
    },
    /// Every node holds a replica of every partition, so no node can take over the replicas of a
    /// failed node.
    NoSpareNode {
        /// The number of nodes that own data.
        nodes: u32,
    },
    /// All nodes are in one zone, and fail with it.
    OneZone {
        /// The zone.
        zone: Zone,
    },
    /// There are several zones, but fewer than the replication factor. Some zone then holds several
    /// replicas of a partition, unless there are too few nodes as well.
    FewerZonesThanReplicas {
        /// The number of zones that hold data.
        zones: u32,
        /// The replication factor.
        replicas: u32,
    },
    /// There are several zones, but the loss of one leaves some partition without a majority.
    ZoneLossStopsWrites,
    /// Some zones hold more replicas per unit of weight than others, so their nodes carry more
    /// load. This happens when zones of different total weight must hold the same number of
    /// replicas.
    UnevenZones {
        /// The zones with the most replicas per unit of weight.
        fullest: Vec<Zone>,
        /// The zone with the fewest replicas per unit of weight.
        emptiest: Zone,
        /// The percentage by which the fullest zones exceed the emptiest zone, rounded down.
        percent_more: u32,
    },
    /// A node holds more replicas than its weight calls for.
    Overloaded {
        /// The node.
        node: NodeId,
        /// The node's name.
        name: NodeName,
        /// The number of replicas that the node will own.
        replicas: u32,
        /// The percentage by which the node exceeds its share, rounded down.
        percent_above_share: u32,
    },
}

impl PlanWarning {
    /// Returns the warning's code, which is stable across releases.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NoMajority { .. } => "no-majority",
            Self::FewerNodesThanReplicas { .. } => "fewer-nodes-than-copies",
            Self::NoSpareNode { .. } => "no-spare-node",
            Self::OneZone { .. } => "one-zone",
            Self::FewerZonesThanReplicas { .. } => "fewer-zones-than-copies",
            Self::ZoneLossStopsWrites => "zone-loss-stops-writes",
            Self::UnevenZones { .. } => "uneven-zones",
            Self::Overloaded { .. } => "overloaded",
        }
    }
}

impl fmt::Display for PlanWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoMajority { partitions } => write!(
                f,
                "{partitions} stay unavailable until a majority of their old replicas is back"
            ),
            Self::FewerNodesThanReplicas { nodes, replicas } => {
                write!(f, "{replicas} replicas need {replicas} nodes, but the ring has {nodes}")
            }
            Self::NoSpareNode { nodes } => {
                write!(
                    f,
                    "each of the {nodes} nodes in the ring holds a replica of every partition. If one \
                     fails, its replicas are not rebuilt until you replace it or add a node"
                )
            }
            Self::OneZone { zone } => {
                write!(f, "all nodes are in zone {zone}: if it fails, all data is unavailable")
            }
            Self::FewerZonesThanReplicas { zones, replicas } => {
                write!(
                    f,
                    "{replicas} replicas need {replicas} zones to fail independently, but the ring \
                     has {zones}"
                )
            }
            Self::ZoneLossStopsWrites => f.write_str("the loss of one zone stops some partitions"),
            Self::UnevenZones { fullest, emptiest, percent_more } => {
                let names = fullest.iter().map(Zone::to_string).collect::<Vec<_>>().join(", ");
                let zones = if fullest.len() == 1 { "zone" } else { "zones" };
                write!(
                    f,
                    "nodes in {zones} {names} will hold {percent_more}% more replicas than nodes \
                     in zone {emptiest}"
                )
            }
            Self::Overloaded { name, replicas, percent_above_share, .. } => write!(
                f,
                "node {name} will hold {replicas} replicas, {percent_above_share}% more than its share"
            ),
        }
    }
}

/// Returns all warnings for a ring, most severe first.
pub(super) fn warnings(
    ring: &Ring,
    balance: &Balance,
    redundancy: &Redundancy,
) -> Vec<PlanWarning> {
    let replicas = u32::from(redundancy.replication_factor);
    let nodes = count(balance.nodes.len());

    let mut warnings = Vec::new();
    if redundancy.under_replicated {
        warnings.push(PlanWarning::FewerNodesThanReplicas { nodes, replicas });
    } else if balance.nodes.len() == ring.owners_per_partition() {
        warnings.push(PlanWarning::NoSpareNode { nodes });
    }

    if redundancy.zones_total == 1 {
        let zone = balance.nodes[0].zone.clone();
        warnings.push(PlanWarning::OneZone { zone });
        return with_overloaded(warnings, balance, &[]);
    }
    if redundancy.needs_more_zones() {
        let zones = redundancy.zones_total;
        warnings.push(PlanWarning::FewerZonesThanReplicas { zones, replicas });
    }
    if !redundancy.survives_zone_loss {
        warnings.push(PlanWarning::ZoneLossStopsWrites);
    }

    let uneven = uneven_zones(balance);
    let zones = match &uneven {
        Some(PlanWarning::UnevenZones { fullest, .. }) => fullest.clone(),
        _ => Vec::new(),
    };
    warnings.extend(uneven);
    with_overloaded(warnings, balance, &zones)
}

fn count(count: usize) -> u32 {
    u32::try_from(count).expect("bounded by NODES_MAX")
}

fn uneven_zones(balance: &Balance) -> Option<PlanWarning> {
    let mut zones: BTreeMap<&Zone, (u128, u128)> = BTreeMap::new();
    for node in &balance.nodes {
        let (replicas, weight) = zones.entry(&node.zone).or_default();
        *replicas += u128::from(node.copies);
        *weight += u128::from(node.weight.get());
    }
    // Compare replicas per unit of weight by cross-multiplying.
    let by_fill = |(_, a): &(&&Zone, &(u128, u128)), (_, b): &(&&Zone, &(u128, u128))| {
        (a.0 * b.1).cmp(&(b.0 * a.1))
    };
    let (emptiest, (replicas_min, emptiest_weight)) = zones.iter().min_by(by_fill)?;
    let most = zones.iter().max_by(by_fill)?;
    let (_, (replicas_max, fullest_weight)) = most;
    let fullest = zones.iter().filter(|zone| by_fill(zone, &most).is_eq());
    let percent =
        (replicas_max * emptiest_weight * 100).checked_div(replicas_min * fullest_weight)?;
    (percent >= 100 + UNEVEN_PERCENT).then(|| PlanWarning::UnevenZones {
        fullest: fullest.map(|(zone, _)| (*zone).clone()).collect(),
        emptiest: (*emptiest).clone(),
        percent_more: saturating_u32(percent - 100),
    })
}

fn saturating_u32(percent: u128) -> u32 {
    u32::try_from(percent).unwrap_or(u32::MAX)
}

/// Adds a warning for each overloaded node, except in `reported_zones`, which already have a
/// warning.
fn with_overloaded(
    mut warnings: Vec<PlanWarning>,
    balance: &Balance,
    reported_zones: &[Zone],
) -> Vec<PlanWarning> {
    let replicas: u64 = balance.nodes.iter().map(|node| u64::from(node.copies)).sum();
    let weight: u64 = balance.nodes.iter().map(|node| u64::from(node.weight.get())).sum();
    let others = balance.nodes.iter().filter(|node| !reported_zones.contains(&node.zone));
    warnings.extend(others.filter_map(|node| overloaded(node, replicas, weight)));
    warnings
}

/// Returns a warning if the node exceeds its weighted share of all replicas. An excess of one
/// replica is always tolerated, because shares are rounded to integers.
fn overloaded(node: &NodeLoad, replicas: u64, weight: u64) -> Option<PlanWarning> {
    let held = u128::from(node.copies) * u128::from(weight);
    let share = u128::from(replicas) * u128::from(node.weight.get());
    let percent = held * 100 / share;
    let is_overloaded =
        percent > u128::from(100 + OVERLOAD_PERCENT) && held > share + u128::from(weight);
    is_overloaded.then(|| PlanWarning::Overloaded {
        node: node.id,
        name: node.name.clone(),
        replicas: node.copies,
        percent_above_share: saturating_u32(percent - 100),
    })
}
