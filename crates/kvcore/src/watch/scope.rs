//! The partitions that a watch covers.

use std::ops::Range;

use placement::{PartitionBits, PartitionId, key_hash, key_tag};

/// A contiguous range of partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope {
    pub(super) first: u32,
    pub(super) count: u32,
}

impl Scope {
    /// Returns the partitions that can have keys with this prefix.
    #[must_use]
    pub fn of(bits: PartitionBits, prefix: &[u8]) -> Self {
        match key_tag(prefix) {
            Some(_) => Self::single(bits.partition_of(key_hash(prefix))),
            None => {
                let count = u32::try_from(bits.partitions().count());
                Self { first: 0, count: count.expect("the partition count fits in u32") }
            }
        }
    }

    #[must_use]
    pub fn single(partition: PartitionId) -> Self {
        Self { first: partition.get(), count: 1 }
    }

    #[must_use]
    pub fn first(self) -> PartitionId {
        PartitionId::new(self.first)
    }

    #[must_use]
    pub fn count(self) -> u32 {
        self.count
    }

    #[must_use]
    pub fn contains(self, partition: PartitionId) -> bool {
        self.range().contains(&partition)
    }

    pub(super) fn partitions(self) -> impl DoubleEndedIterator<Item = PartitionId> {
        (self.first..self.first + self.count).map(PartitionId::new)
    }

    pub(super) fn range(self) -> Range<PartitionId> {
        self.first()..PartitionId::new(self.first + self.count)
    }
}
