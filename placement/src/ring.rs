//! A snapshot prepared for lookups, with a table of each partition's owners.
//!
//! The ring rule defines the owners. Starting at the key's hash, walk clockwise over the tokens,
//! wrapping around at the end, and take each node at most once. A zone may have one owner after the
//! first round, two after the second, and so on until there are enough owners. The owners are
//! listed in clockwise order. Replicas therefore spread over as many zones as possible, and then as
//! evenly as the nodes allow.
//!
//! Tokens are on partition ends, so all keys of a partition have the same owners, and the rule is
//! evaluated once per partition. [`Ring::walk_owners`] evaluates it for a single hash, as a
//! cross-check.

mod redundancy;
mod walk;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::hash::{PartitionBits, key_hash};
use crate::ids::{Epoch, NodeId, PartitionId, Zone};
use crate::snapshot::RingSnapshot;
use crate::topology::NodeSpec;

pub use redundancy::Redundancy;
pub(crate) use walk::partition_table;

/// The index of a node in [`Ring::nodes`]. It is valid only for the ring that it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeIndex(u16);

impl NodeIndex {
    pub(crate) fn from_usize(index: usize) -> Self {
        Self(u16::try_from(index).expect("a topology holds at most NODES_MAX nodes"))
    }

    /// Returns the index as a `u16`.
    pub const fn get(self) -> u16 {
        self.0
    }

    /// Returns the index as a `usize`.
    pub const fn as_usize(self) -> usize {
        self.0 as usize
    }
}

/// A ring ready for lookups.
#[derive(Debug, Clone)]
pub struct Ring {
    snapshot: Arc<RingSnapshot>,
    /// `owners_per_partition` entries for each partition.
    owners: Box<[NodeIndex]>,
    owners_per_partition: usize,
}

impl Ring {
    /// Evaluates the ring rule for every partition.
    pub fn new(snapshot: Arc<RingSnapshot>) -> Self {
        let (owners, owners_per_partition) = partition_table(&snapshot);
        Self { snapshot, owners, owners_per_partition }
    }

    /// Returns the snapshot that this ring was built from.
    pub fn snapshot(&self) -> &Arc<RingSnapshot> {
        &self.snapshot
    }

    /// Returns the ring's epoch.
    pub fn epoch(&self) -> Epoch {
        self.snapshot.epoch()
    }

    /// Returns the number of hash bits that select a partition.
    pub fn partition_bits(&self) -> PartitionBits {
        self.snapshot.partition_bits()
    }

    /// Returns the members, ordered by node ID.
    pub fn nodes(&self) -> &[NodeSpec] {
        self.snapshot.nodes()
    }

    /// Returns the member at `index`, which must come from this ring.
    pub fn node(&self, index: NodeIndex) -> &NodeSpec {
        &self.nodes()[index.as_usize()]
    }

    /// Returns the index of a member.
    pub fn node_index(&self, id: NodeId) -> Option<NodeIndex> {
        self.snapshot.topology().position(id).map(NodeIndex::from_usize)
    }

    /// Returns the partition of a key.
    #[inline]
    pub fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.partition_bits().partition_of(key_hash(key))
    }

    /// Returns the number of owners per partition: the replication factor, or the number of nodes
    /// with tokens if that is lower.
    pub fn owners_per_partition(&self) -> usize {
        self.owners_per_partition
    }

    /// Returns the owners of a partition, primary first. The slice is empty if the partition is out
    /// of range.
    #[inline]
    pub fn owners(&self, partition: PartitionId) -> &[NodeIndex] {
        let start = partition.as_usize().saturating_mul(self.owners_per_partition);
        self.owners.get(start..start.saturating_add(self.owners_per_partition)).unwrap_or(&[])
    }

    /// Returns the node IDs of a partition's owners, primary first.
    pub fn owner_ids(&self, partition: PartitionId) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.owners(partition).iter().map(|index| self.node(*index).id)
    }

    /// Returns the first owner of a partition, or `None` if the partition is out of range.
    #[inline]
    pub fn primary(&self, partition: PartitionId) -> Option<NodeId> {
        self.owners(partition).first().map(|index| self.node(*index).id)
    }

    /// Returns the role of a node in a partition, if it is an owner.
    pub fn role(&self, partition: PartitionId, node: NodeId) -> Option<OwnerRole> {
        self.owner_ids(partition).position(|id| id == node).map(OwnerRole::of_rank)
    }

    /// Returns the partitions that a node owns, with its role in each, in hash order.
    pub fn partitions_of(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (PartitionId, OwnerRole)> + '_ {
        let partitions = self.partition_bits().partitions();
        partitions.filter_map(move |partition| Some((partition, self.role(partition, node)?)))
    }

    /// Returns the full placement of a key. On a hot path, use [`Ring::partition_of`] and
    /// [`Ring::owners`] instead.
    pub fn locate(&self, key: &[u8]) -> Placement {
        self.locate_hash(key_hash(key))
    }

    /// Returns the full placement of the key with this hash.
    pub fn locate_hash(&self, key_hash: u64) -> Placement {
        let partition = self.partition_bits().partition_of(key_hash);
        let owners = self.owners(partition).iter().enumerate().map(|(rank, index)| {
            let node = self.node(*index);
            Owner { node: node.id, zone: node.zone.clone(), role: OwnerRole::of_rank(rank) }
        });
        Placement { key_hash, partition, epoch: self.epoch(), owners: owners.collect() }
    }

    /// Finds the owners of a hash by walking the tokens. It is slow, but independent of the
    /// partition table.
    pub fn walk_owners(&self, hash: u64) -> Vec<NodeId> {
        walk::owners_of_hash(&self.snapshot, hash)
    }

    /// Returns the failures that the ring's placement tolerates.
    pub fn redundancy(&self) -> Redundancy {
        Redundancy::of(self)
    }

    /// Returns the number of zones that a partition's owners span.
    pub fn zones_covered(&self, partition: PartitionId) -> usize {
        let owners = self.owners(partition);
        let zone_at = |rank: usize| &self.node(owners[rank]).zone;
        (0..owners.len())
            .filter(|rank| (0..*rank).all(|earlier| zone_at(earlier) != zone_at(*rank)))
            .count()
    }

    /// Returns the memory used by the snapshot and the partition table, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.snapshot.memory_bytes() + size_of_val(&*self.owners) + size_of::<Self>()
    }
}

/// The placement of a key in one ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Hash of the key. JSON readers must parse it as an exact 64-bit integer.
    pub key_hash: u64,
    /// Partition of the hash.
    pub partition: PartitionId,
    /// The epoch of the ring used for the lookup.
    pub epoch: Epoch,
    /// The owners, the primary first.
    pub owners: Vec<Owner>,
}

/// One owner of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The node.
    pub node: NodeId,
    /// The node's zone.
    pub zone: Zone,
    /// The node's role.
    pub role: OwnerRole,
}

/// The role that the ring assigns to an owner. Raft decides the actual leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnerRole {
    /// The first owner, which should lead.
    Primary,
    /// Any other owner.
    Replica,
}

impl OwnerRole {
    /// Returns the role of the owner at position `rank` in the owner list.
    pub const fn of_rank(rank: usize) -> Self {
        if rank == 0 { Self::Primary } else { Self::Replica }
    }
}

impl fmt::Display for OwnerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
        })
    }
}
