//! Maps a key to its hash and its partition. All nodes and clients of a cluster must agree on these
//! rules.

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{PlacementError, SnapshotError};
use crate::ids::PartitionId;

/// Returns the hash of a key: XXH3-64 with seed 0 of its tag, or of the whole key if it has no tag.
/// Keys with the same tag therefore share a partition.
#[inline]
pub fn key_hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key_tag(key).unwrap_or(key))
}

/// Returns the tag of a key: the bytes between its first `{` and the next `}`, unless they are
/// empty. This is the hash tag rule of Redis Cluster.
#[inline]
pub fn key_tag(key: &[u8]) -> Option<&[u8]> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let length = key[start..].iter().position(|byte| *byte == b'}')?;
    (length > 0).then(|| &key[start..start + length])
}

/// Returns whether two keys share a partition in every ring, because they have the same tag or are
/// equal.
#[must_use]
pub fn share_tag(one: &[u8], other: &[u8]) -> bool {
    key_tag(one).unwrap_or(one) == key_tag(other).unwrap_or(other)
}

/// The hash that a ring was built for. Every snapshot includes it, so that a binary with a
/// different hash rejects the ring with a clear error instead of routing keys to the wrong
/// partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HashSpec {
    /// Name of the hash function.
    pub algorithm: Cow<'static, str>,
    /// Seed of the hash function.
    pub seed: u64,
    /// How the bytes to hash are derived from a key.
    pub key_encoding: Cow<'static, str>,
    /// Version of the mapping from key to partition.
    pub version: u32,
}

impl HashSpec {
    /// The only spec that this crate implements.
    pub const CURRENT: Self = Self {
        algorithm: Cow::Borrowed("xxh3-64"),
        seed: 0,
        key_encoding: Cow::Borrowed("tag-or-key"),
        version: 2,
    };

    /// Rejects any spec that this crate does not implement. The error names both specs.
    pub fn ensure_supported(&self) -> Result<(), SnapshotError> {
        if *self == Self::CURRENT {
            return Ok(());
        }
        Err(SnapshotError::UnsupportedHash {
            found: self.to_string(),
            supported: Self::CURRENT.to_string(),
        })
    }
}

impl fmt::Display for HashSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { algorithm, seed, key_encoding, version } = self;
        write!(f, "{algorithm} (seed {seed}, {key_encoding}, version {version})")
    }
}

/// The number of leading hash bits that select a partition. A ring has 2^bits partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct PartitionBits(u8);

impl PartitionBits {
    /// Maximum number of bits, for 65536 partitions. Each partition is a Raft group, and 65536
    /// partitions on a hundred nodes already put about two thousand groups on each node.
    pub const MAX: u8 = 16;

    /// A default for small clusters: 256 partitions.
    pub const DEFAULT: Self = Self(8);

    /// Checks that `bits` is at most [`PartitionBits::MAX`].
    pub const fn new(bits: u8) -> Result<Self, PlacementError> {
        if bits > Self::MAX {
            return Err(PlacementError::InvalidPartitionBits { bits });
        }
        Ok(Self(bits))
    }

    /// Returns the bits for `count` partitions, which must be a power of two from 1 to 65536.
    pub fn from_count(count: u32) -> Result<Self, PlacementError> {
        if !count.is_power_of_two() || count > 1 << Self::MAX {
            return Err(PlacementError::InvalidPartitionCount { count });
        }
        Ok(Self(u8::try_from(count.trailing_zeros()).expect("a u32 has at most 32 trailing zeros")))
    }

    /// Returns the number of bits.
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Returns the number of partitions.
    pub const fn count(self) -> u32 {
        1 << self.0
    }

    /// Returns the partition of a hash, which is its leading bits.
    #[inline]
    pub const fn partition_of(self, hash: u64) -> PartitionId {
        // Shift in two steps, because a shift by 64 bits (for a single partition) overflows.
        PartitionId::new(((hash >> 1) >> (63 - self.0)) as u32)
    }

    /// Returns the largest hash in a partition, which is the position of its tokens.
    ///
    /// If the partition number is out of range, as it can be for another ring's partition, its
    /// excess high bits are discarded.
    pub const fn last_hash(self, partition: PartitionId) -> u64 {
        let within = u64::MAX >> self.0;
        let leading = if self.0 == 0 { 0 } else { (partition.get() as u64) << (64 - self.0) };
        leading | within
    }

    /// Returns the partition with this number, or `None` if it is out of range.
    pub const fn partition(self, number: u32) -> Option<PartitionId> {
        if number < self.count() { Some(PartitionId::new(number)) } else { None }
    }

    /// Returns all partitions in hash order.
    pub fn partitions(self) -> impl ExactSizeIterator<Item = PartitionId> + Clone {
        (0..self.count()).map(PartitionId::new)
    }
}

impl TryFrom<u8> for PartitionBits {
    type Error = PlacementError;

    fn try_from(bits: u8) -> Result<Self, Self::Error> {
        Self::new(bits)
    }
}

impl From<PartitionBits> for u8 {
    fn from(bits: PartitionBits) -> Self {
        bits.0
    }
}

impl fmt::Display for PartitionBits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
