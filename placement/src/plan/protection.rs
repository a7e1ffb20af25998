//! Checks that a plan does not reduce any partition's replicas, zones or tolerance of a zone loss.
//!
//! The baseline is the actual protection, not the intended protection. Replicas on nodes that are
//! removed as dead are already lost, so a repair is never rejected for a loss that it did not
//! cause. Likewise, a node whose zone changes has already moved.

use std::collections::{BTreeMap, BTreeSet};

use super::staging::Staged;
use super::{AffectedPartitions, PlanRejection};
use crate::ids::{NodeId, PartitionId, Zone};
use crate::ring::Ring;

/// Returns the partitions that have no majority without the nodes that are removed as dead.
///
/// Without a majority, the newest replica cannot be determined, and the partition's Raft group
/// cannot agree on new members.
pub(super) fn without_majority(base: &Ring, staged: &Staged) -> Option<AffectedPartitions> {
    let is_without_majority = |partition: &PartitionId| {
        let left = base.owner_ids(*partition).filter(|node| !staged.removed.contains(node)).count();
        left < majority(base)
    };
    AffectedPartitions::collect(base.partition_bits().partitions().filter(is_without_majority))
}

/// Rejects a ring that lowers the redundancy or the zone coverage of any partition. Replicas on the
/// nodes in `dead` do not count. A ring with a lower replication factor must keep what that factor allows.
///
/// # Errors
/// Returns a [`PlanRejection`] that names the lowered guarantee and the affected partitions.
pub fn check_protection(
    base: &Ring,
    target: &Ring,
    dead: &BTreeSet<NodeId>,
) -> Result<(), PlanRejection> {
    let pairs: Vec<(PartitionId, Protection, Protection)> = base
        .partition_bits()
        .partitions()
        .map(|partition| {
            let mut before = Protection::of(base, target, partition, |node| !dead.contains(&node));
            let factor = target.snapshot().replication_factor();
            if factor < base.snapshot().replication_factor() {
                let replicas = before.replicas.min(factor.as_usize());
                let zones = before.zones.min(factor.as_usize());
                before = Protection { replicas, zones, survives_zone_loss: false };
            }
            (partition, before, Protection::of(target, target, partition, |_| true))
        })
        .collect();
    let where_lower = |is_lower: fn(&Protection, &Protection) -> bool| {
        let lower = pairs.iter().filter(|(_, before, after)| is_lower(before, after));
        AffectedPartitions::collect(lower.map(|(partition, _, _)| *partition))
    };

    if let Some(partitions) = where_lower(|before, after| after.replicas < before.replicas) {
        return Err(PlanRejection::Redundancy {
            nodes_left: target.nodes().len(),
            replication_factor: target.snapshot().replication_factor().get(),
            partitions,
        });
    }

    if let Some(partitions) = where_lower(|before, after| after.zones < before.zones) {
        let zones_left = zones(target);
        let zones_lost = zones(base).into_iter().filter(|zone| !zones_left.contains(zone));
        return Err(PlanRejection::ZoneCover {
            zones_left: zones_left.len(),
            zones_lost: zones_lost.collect(),
            partitions,
        });
    }

    let loses_zone_tolerance = |before: &Protection, after: &Protection| {
        before.survives_zone_loss && !after.survives_zone_loss
    };
    match where_lower(loses_zone_tolerance) {
        Some(partitions) => Err(PlanRejection::ZoneLoss { partitions }),
        None => Ok(()),
    }
}

/// The fault tolerance of one partition's replicas.
struct Protection {
    replicas: usize,
    zones: usize,
    survives_zone_loss: bool,
}

impl Protection {
    /// Computes the protection from the owners that `counts` accepts. Their zones are taken from
    /// the `newest` ring.
    fn of<'a>(
        ring: &'a Ring,
        newest: &'a Ring,
        partition: PartitionId,
        counts: impl Fn(NodeId) -> bool,
    ) -> Self {
        let mut replicas_in_zone: BTreeMap<&Zone, usize> = BTreeMap::new();
        for node in ring.owners(partition).iter().map(|index| ring.node(*index)) {
            if counts(node.id) {
                let node = newest.snapshot().topology().get(node.id).unwrap_or(node);
                *replicas_in_zone.entry(&node.zone).or_default() += 1;
            }
        }
        let replicas: usize = replicas_in_zone.values().sum();
        let in_fullest_zone = replicas_in_zone.values().copied().max().unwrap_or(0);
        Self {
            replicas,
            zones: replicas_in_zone.len(),
            survives_zone_loss: replicas - in_fullest_zone >= majority(ring),
        }
    }
}

fn majority(ring: &Ring) -> usize {
    ring.owners_per_partition() / 2 + 1
}

/// Returns the zones that hold data.
fn zones(ring: &Ring) -> Vec<Zone> {
    let owners = ring.partition_bits().partitions().flat_map(|partition| ring.owners(partition));
    let mut nodes: Vec<_> = owners.collect();
    nodes.sort_unstable();
    nodes.dedup();
    let mut zones: Vec<Zone> =
        nodes.into_iter().map(|index| ring.node(*index).zone.clone()).collect();
    zones.sort_unstable();
    zones.dedup();
    zones
}
