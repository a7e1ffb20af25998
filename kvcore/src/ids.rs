//! Newtypes for the identifiers and counters of replication.

use std::fmt;

use migration::counter;
pub use migration::{LogIndex, ReplicaId};
use placement::PartitionId;
use serde::{Deserialize, Serialize};

/// Nothing is counted so far. Other nodes say where to go on from, and a counter that came to its end would end this one.
pub(crate) const COUNTER_MAX: u64 = 1 << 62;

counter! {
    /// Raft term of a group.
    Term(u64)
}
counter! {
    /// Version of a key: a value of its partition's counter, strictly increasing per key over the
    /// key's whole life, deletes and re-creations included.
    Version(u64)
}
counter! {
    /// Number of one installation of a partition's data on a node; part of every data key.
    Generation(u64)
}
counter! {
    /// Number of a request to make everything written so far durable. Syncs complete in order.
    SyncId(u64)
}
counter! {
    /// Names a snapshot on the node that built it; unique there for all time.
    SnapshotId(u64)
}
counter! {
    /// Applied index of group 0 at which a cluster state was current: orders views of one epoch.
    Revision(u64)
}

impl Version {
    /// The highest that a restore may raise versions to. It leaves room for all writes to come: no node takes a copy of a
    /// partition whose counter is near its end.
    pub const RAISED_MAX: Self = Self(COUNTER_MAX / 2);
}

/// Identifies a cluster; drawn at random when the cluster is founded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", uuid::Uuid::from_u128(self.0).hyphenated())
    }
}

/// One start of a node.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation {
    /// When an operator last declared its directory to be the node's, in unix milliseconds; 0 if never.
    pub declared_ms: u64,
    /// The number of the start, from 1.
    pub start: u64,
    /// Drawn at random for this start.
    pub id: u64,
}

impl Incarnation {
    /// Whether both are the same start of two copies of a directory.
    #[must_use]
    pub fn is_sibling_of(self, other: Self) -> bool {
        (self.declared_ms, self.start) == (other.declared_ms, other.start) && self.id != other.id
    }
}

/// Identifies a Raft group: group 0 replicates the cluster state, group `p + 1` partition `p`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(u32);

impl GroupId {
    /// The group that replicates the cluster state.
    pub const CLUSTER: Self = Self(0);

    /// The group of a partition. Others may ask for any number: there is no group where there is no partition.
    #[must_use]
    pub fn of_partition(partition: PartitionId) -> Self {
        Self(partition.get().saturating_add(1))
    }

    /// The partition that this group replicates; `None` for group 0.
    #[must_use]
    pub fn partition(self) -> Option<PartitionId> {
        self.0.checked_sub(1).map(PartitionId::new)
    }

    /// The group in a sentence.
    #[must_use]
    pub fn describe(self) -> String {
        self.partition()
            .map_or_else(|| "the membership service".to_owned(), |it| format!("partition {it}"))
    }

    /// The group as operators know it: the number of its partition, or `membership`.
    #[must_use]
    pub fn label(self) -> String {
        self.partition().map_or_else(|| "membership".to_owned(), |it| it.to_string())
    }

    /// The raw number, for keys on disk and frames.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The group with this raw number.
    #[must_use]
    pub const fn from_raw(raw: u32) -> Self {
        Self(raw)
    }
}

impl Generation {
    const SYSTEM: u64 = 1 << 63;

    /// Where the rows of this installation are kept that no client sees.
    #[must_use]
    pub const fn system(self) -> Self {
        Self(self.0 | Self::SYSTEM)
    }

    /// The installation itself, also if this is where its system rows are.
    #[must_use]
    pub const fn installation(self) -> Self {
        Self(self.0 & !Self::SYSTEM)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}

/// A place in a group's log: the index of an entry and the term it was proposed in.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LogPosition {
    /// Index of the entry.
    pub index: LogIndex,
    /// Term of the entry.
    pub term: Term,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_may_be_asked_for_as_a_partition() {
        let (first, none) = (PartitionId::new(0), PartitionId::new(u32::MAX));
        assert_eq!(GroupId::of_partition(first).partition(), Some(first));
        assert_ne!(GroupId::of_partition(none), GroupId::CLUSTER);
    }
}
