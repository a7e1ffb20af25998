//! The per-partition difference between two rings, and the theoretical minimum movement.

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::DiffError;
use crate::ids::{Epoch, NodeId, PartitionId};
use crate::ring::Ring;

/// The difference between two rings of one cluster.
///
/// # The theoretical minimum
///
/// A node with `old` replicas before and `new` replicas after must receive at least
/// `max(0, new - old)` replicas, and no replica is received by two nodes. So any transition from
/// the old ring to *any* ring with the new loads moves at least the sum of `max(0, new - old)` over
/// all nodes. The same holds for primaries. If a zone grows from S to S + 1 equal nodes and holds
/// each of Q partitions once, the sum is `floor(Q / (S + 1))` when the new node's share is rounded
/// down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingDiff {
    /// The epoch of the older ring.
    pub from: Epoch,
    /// The epoch of the newer ring.
    pub to: Epoch,
    /// The partitions whose set of owners or primary changes, in hash order.
    pub partitions: Vec<PartitionDiff>,
    /// Number of replicas that nodes receive.
    pub copies_moved: u64,
    /// Lower bound on the replicas that must move to reach the new loads.
    pub copies_moved_min: u64,
    /// Number of partitions whose primary changes.
    pub primaries_moved: u64,
    /// Lower bound on the primaries that must change to reach the new loads.
    pub primaries_moved_min: u64,
}

/// The change in one partition's owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionDiff {
    /// The partition.
    pub partition: PartitionId,
    /// Nodes that are owners only in the newer ring, in that ring's order.
    pub gained: Vec<NodeId>,
    /// Nodes that are owners only in the older ring, in that ring's order.
    pub lost: Vec<NodeId>,
    /// The primary in the older ring.
    pub primary_before: NodeId,
    /// The primary in the newer ring.
    pub primary_after: NodeId,
}

impl PartitionDiff {
    /// Returns whether the primary changes.
    pub fn changes_primary(&self) -> bool {
        self.primary_before != self.primary_after
    }
}

impl RingDiff {
    /// Compares two rings with the same number of partitions. Nodes are matched by ID.
    pub fn between(old: &Ring, new: &Ring) -> Result<Self, DiffError> {
        if old.partition_bits() != new.partition_bits() {
            return Err(DiffError::PartitionBitsDiffer {
                old: old.partition_bits().get(),
                new: new.partition_bits().get(),
            });
        }

        let mut diff = Self {
            from: old.epoch(),
            to: new.epoch(),
            partitions: Vec::new(),
            copies_moved: 0,
            copies_moved_min: 0,
            primaries_moved: 0,
            primaries_moved_min: 0,
        };
        let mut replicas = Growth::default();
        let mut primaries = Growth::default();
        for partition in old.partition_bits().partitions() {
            let before: Vec<NodeId> = old.owner_ids(partition).collect();
            let after: Vec<NodeId> = new.owner_ids(partition).collect();
            replicas.count(&before, &after);
            primaries.count(&before[..1], &after[..1]);

            let only_in = |owners: &[NodeId], others: &[NodeId]| -> Vec<NodeId> {
                owners.iter().copied().filter(|id| !others.contains(id)).collect()
            };
            let change = PartitionDiff {
                partition,
                gained: only_in(&after, &before),
                lost: only_in(&before, &after),
                primary_before: before[0],
                primary_after: after[0],
            };
            diff.copies_moved += change.gained.len() as u64;
            diff.primaries_moved += u64::from(change.changes_primary());
            if change.changes_primary() || !change.gained.is_empty() || !change.lost.is_empty() {
                diff.partitions.push(change);
            }
        }

        diff.copies_moved_min = replicas.sum();
        diff.primaries_moved_min = primaries.sum();
        Ok(diff)
    }

    /// Returns whether all owners and primaries are unchanged.
    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }
}

/// The net change in each node's load.
#[derive(Default)]
struct Growth(BTreeMap<NodeId, i64>);

impl Growth {
    fn count(&mut self, before: &[NodeId], after: &[NodeId]) {
        for id in before {
            *self.0.entry(*id).or_default() -= 1;
        }
        for id in after {
            *self.0.entry(*id).or_default() += 1;
        }
    }

    fn sum(&self) -> u64 {
        self.0.values().map(|growth| u64::try_from(*growth).unwrap_or(0)).sum()
    }
}
