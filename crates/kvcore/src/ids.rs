//! Newtypes for the identifiers and counters of replication.

use std::fmt;

use migration::counter;
pub use migration::{LogIndex, ReplicaId};
use placement::PartitionId;
use serde::{Deserialize, Serialize};

/// The upper bound for counters received from peers. No real counter gets this high, and a larger
/// value could overflow and crash this node.
pub(crate) const COUNTER_MAX: u64 = 1 << 62;

counter! {
    /// Raft term of a group.
    Term(u64)
}
counter! {
    /// The version of a key, taken from its partition's counter. A key's versions increase
    /// strictly, even across deletion and re-creation.
    Version(u64)
}
counter! {
    /// Identifies one installation of a partition's data on a node. A snapshot is installed into a
    /// new generation. Every data key in the store includes the generation.
    Generation(u64)
}
counter! {
    /// Identifies a request to make everything written so far durable. Syncs complete in order.
    SyncId(u64)
}
counter! {
    /// Identifies a snapshot on the node that built it. That node never reuses the ID.
    SnapshotId(u64)
}
counter! {
    /// The applied index of group 0 that a cluster state corresponds to. Orders the views within an
    /// epoch.
    Revision(u64)
}

impl Version {
    /// The highest version that a restore may raise a counter to. It leaves headroom for all future
    /// writes, because nodes reject a snapshot whose counter is close to overflowing.
    pub const RAISED_MAX: Self = Self(COUNTER_MAX / 2);

    /// The versions above this stand in for those that a prepared transaction will get when it is
    /// resolved. No counter reaches them.
    pub const PROVISIONAL: Self = Self(COUNTER_MAX);

    /// Replaces a version in a transaction's results that its coordinator has not learned. No write
    /// gets this version.
    pub const MISSING: Self = Self(0);
}

/// Identifies a cluster. Chosen at random at bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", uuid::Uuid::from_u128(self.0).hyphenated())
    }
}

/// One start of a node's process.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation {
    /// When an operator last declared the data directory authoritative, in unix milliseconds; 0 if
    /// never.
    pub declared_ms: u64,
    /// The number of this start, counted from 1.
    pub start: u64,
    /// A random ID for this start.
    pub id: u64,
}

impl Incarnation {
    /// Whether the two incarnations have the same start number in two clones of a directory.
    #[must_use]
    pub fn is_sibling_of(self, other: Self) -> bool {
        (self.declared_ms, self.start) == (other.declared_ms, other.start) && self.id != other.id
    }
}

/// Identifies a Raft group. Group 0 replicates the cluster state, and group `p + 1` replicates
/// partition `p`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(u32);

impl GroupId {
    /// The group that replicates the cluster state.
    pub const CLUSTER: Self = Self(0);

    /// Returns the group of a partition. The number may come from a peer or a client, so it
    /// saturates: an invalid partition maps to a group that does not exist, never to group 0.
    #[must_use]
    pub fn of_partition(partition: PartitionId) -> Self {
        Self(partition.get().saturating_add(1))
    }

    /// Returns the partition that this group replicates, or `None` for group 0.
    #[must_use]
    pub fn partition(self) -> Option<PartitionId> {
        self.0.checked_sub(1).map(PartitionId::new)
    }

    /// Describes the group for use in a message, such as `partition 7`.
    #[must_use]
    pub fn describe(self) -> String {
        self.partition()
            .map_or_else(|| "the membership service".to_owned(), |it| format!("partition {it}"))
    }

    /// Returns the name that operators see: the partition number, or `membership`.
    #[must_use]
    pub fn label(self) -> String {
        self.partition().map_or_else(|| "membership".to_owned(), |it| it.to_string())
    }

    /// Returns the raw number, as used in storage keys and network frames.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    #[must_use]
    pub const fn from_raw(raw: u32) -> Self {
        Self(raw)
    }
}

impl Generation {
    const SYSTEM: u64 = 1 << 63;

    /// Returns the key space of this generation's system rows, which clients cannot see.
    #[must_use]
    pub const fn system(self) -> Self {
        Self(self.0 | Self::SYSTEM)
    }

    /// Returns the generation without its system bit: the inverse of `system`.
    #[must_use]
    pub const fn without_system(self) -> Self {
        Self(self.0 & !Self::SYSTEM)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}

/// A position in a group's log: an entry's index and term.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LogPosition {
    pub index: LogIndex,
    pub term: Term,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_partition_number_maps_to_group_0() {
        let first = PartitionId::new(0);
        let none = PartitionId::new(u32::MAX);
        assert_eq!(GroupId::of_partition(first).partition(), Some(first));
        assert_ne!(GroupId::of_partition(none), GroupId::CLUSTER);
    }
}
