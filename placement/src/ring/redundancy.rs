//! The fault tolerance of a ring's replica placement.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Ring;
use crate::ids::PartitionId;

/// The failures that a ring's replicas tolerate. The worst partition determines each value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redundancy {
    /// The configured number of replicas.
    pub replication_factor: u8,
    /// The actual number of replicas of every partition.
    pub owners_per_partition: u8,
    /// The number of zones that hold data.
    pub zones_total: u32,
    /// The lowest number of zones that any partition spans.
    pub zones_covered_min: u8,
    /// The number of partitions that span only `zones_covered_min` zones.
    pub partitions_at_min: u32,
    /// There are fewer zones than the replication factor, so some zone holds several replicas.
    pub fewer_zones_than_replicas: bool,
    /// There are fewer nodes than the replication factor.
    pub under_replicated: bool,
    /// Every partition keeps a majority of its owners when any one node is lost.
    pub survives_node_loss: bool,
    /// Every partition keeps a majority of its owners when any one zone is lost.
    pub survives_zone_loss: bool,
}

impl Redundancy {
    /// Returns whether another zone is needed to survive the loss of one. Five replicas in three zones need none.
    pub fn needs_more_zones(&self) -> bool {
        self.fewer_zones_than_replicas && !self.survives_zone_loss
    }

    pub(super) fn of(ring: &Ring) -> Self {
        let owners = ring.owners_per_partition();
        let majority = owners / 2 + 1;
        let zones_total = zones_with_data(ring);
        let replication_factor = ring.snapshot().replication_factor();

        let mut zones_covered_min = usize::MAX;
        let mut partitions_at_min = 0;
        let mut survives_zone_loss = true;
        for partition in ring.partition_bits().partitions() {
            let covered = ring.zones_covered(partition);
            if covered < zones_covered_min {
                zones_covered_min = covered;
                partitions_at_min = 0;
            }
            partitions_at_min += u32::from(covered == zones_covered_min);
            survives_zone_loss &= owners - owners_in_fullest_zone(ring, partition) >= majority;
        }
        let to_u8 = |count: usize| u8::try_from(count).expect("bounded by the replication factor");
        Self {
            replication_factor: replication_factor.get(),
            owners_per_partition: to_u8(owners),
            zones_total: u32::try_from(zones_total).expect("bounded by NODES_MAX"),
            zones_covered_min: to_u8(zones_covered_min),
            partitions_at_min,
            fewer_zones_than_replicas: zones_total < replication_factor.as_usize(),
            under_replicated: owners < replication_factor.as_usize(),
            survives_node_loss: owners > majority,
            survives_zone_loss,
        }
    }
}

fn zones_with_data(ring: &Ring) -> usize {
    let mut zones: Vec<_> =
        ring.snapshot().packed_tokens().iter().map(|token| &ring.node(token.node).zone).collect();
    zones.sort_unstable();
    zones.dedup();
    zones.len()
}

fn owners_in_fullest_zone(ring: &Ring, partition: PartitionId) -> usize {
    let owners = ring.owners(partition);
    let in_zone_of = |index| {
        let zone = &ring.node(index).zone;
        owners.iter().filter(|other| ring.node(**other).zone == *zone).count()
    };
    owners.iter().map(|index| in_zone_of(*index)).max().unwrap_or(0)
}

impl Ring {
    /// Returns the number of pairs of nodes whose failure leaves some partition without a majority, and the number of all pairs.
    pub fn fatal_pairs(&self) -> (usize, usize) {
        let pairs = |nodes: usize| nodes * nodes.saturating_sub(1) / 2;
        let rows = self.partition_bits().partitions().map(|it| self.owners(it));
        let nodes = self.nodes().len();
        let failures_tolerated = self.owners_per_partition().saturating_sub(1) / 2;
        let fatal = match failures_tolerated {
            0 => pairs(nodes) - pairs(nodes - BTreeSet::from_iter(rows.flatten()).len()),
            1 => {
                let sharing = rows
                    .flat_map(|row| row.iter().flat_map(move |a| row.iter().map(move |b| (a, b))));
                BTreeSet::from_iter(sharing.filter(|(a, b)| a < b)).len()
            }
            _ => 0,
        };
        (fatal, pairs(nodes))
    }
}
