//! The logged result of a comparison of a partition's replicas.

use placement::{NodeId, PartitionBits};
use serde::{Deserialize, Serialize};

use super::digest::{PartitionDigest, sub_range_of};
use crate::codec::Since;
use crate::ids::{Generation, ReplicaId};

/// What a comparison has shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Verdict {
    /// `None` if all replicas are equal.
    pub difference: Option<Difference>,
    /// The data that was found to be right.
    pub verified: Vec<(ReplicaId, Generation)>,
    /// The keys of which no majority shows the right values.
    pub disputed: RangeSet,
}

/// How the replicas of a partition differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Difference {
    /// The first part of the data that differs.
    pub range: String,
    /// The nodes, grouped by equal digest. The set of the leader that compared them comes first.
    pub matching: Vec<Vec<NodeId>>,
    /// The nodes whose replicas are rebuilt without an operator.
    #[serde(with = "Since::<19>")]
    pub outvoted: Vec<NodeId>,
}

/// Some of the sub-ranges of a partition's key hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeSet {
    /// One bit for each sub-range.
    pub(crate) mask: u64,
    /// The number of hash bits that select the partition.
    pub(crate) partition_bits: u8,
}

impl RangeSet {
    #[must_use]
    pub fn all(bits: PartitionBits) -> Self {
        Self { mask: u64::MAX, partition_bits: bits.get() }
    }

    /// Returns the sub-ranges in which two digests differ. If only their system rows or metadata differ,
    /// any key may be affected.
    #[must_use]
    pub fn between(one: &PartitionDigest, other: &PartitionDigest) -> Self {
        let sums = one.ranges.as_array().iter().zip(other.ranges.as_array());
        let differing = sums.enumerate().filter(|(_, (here, there))| here != there);
        match differing.fold(0, |mask, (number, _)| mask | 1 << number) {
            0 if one.whole == other.whole => Self::default(),
            0 => Self::all(one.bits),
            mask => Self { mask, partition_bits: one.bits.get() },
        }
    }

    #[must_use]
    pub fn is_empty(self) -> bool {
        self.mask == 0
    }

    #[must_use]
    pub fn contains(self, key: &[u8]) -> bool {
        !self.is_empty() && self.mask & 1 << sub_range_of(key, self.partition_bits) != 0
    }

    #[must_use]
    pub fn union(self, other: Self) -> Self {
        let partition_bits = self.partition_bits.max(other.partition_bits);
        Self { mask: self.mask | other.mask, partition_bits }
    }
}
