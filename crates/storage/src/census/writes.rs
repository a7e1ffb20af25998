//! Counts the writes to each partition, and to the key ranges that a paused count has not read.

use kvcore::storage::WriteOp;
use placement::PartitionId;

use super::sketch::KeySketch;
use crate::keys::{self, KeyRange};

/// The writes to user keys since the store was opened.
#[derive(Debug, Default)]
pub(crate) struct WriteRecorder {
    counters: WriteCounters,
    /// The keys that were written or counted, by partition.
    known_keys: Vec<KeySketch>,
    unread: Unread,
}

/// The writes to each partition.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteCounters(Vec<Writes>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Writes {
    pub puts: u64,
    /// An estimate of the puts whose keys were neither written nor counted before.
    pub first_puts: u64,
    pub deletes: u64,
    /// The keys and records of the puts.
    pub bytes: u64,
}

/// The ranges that the count in progress may still read.
#[derive(Debug, Default)]
struct Unread {
    partition: Option<PartitionId>,
    /// Disjoint and in key order, each with the writes to it.
    ranges: Vec<(KeyRange, Writes)>,
}

impl WriteRecorder {
    pub fn record(&mut self, op: &WriteOp) {
        let (WriteOp::PutRecord { partition, generation, key, .. }
        | WriteOp::DeleteRecord { partition, generation, key }) = op
        else {
            return;
        };
        if *generation != generation.without_system() {
            return;
        }

        let write = match op {
            WriteOp::PutRecord { record, .. } => Writes {
                puts: 1,
                first_puts: slot(&mut self.known_keys, *partition).add(key),
                deletes: 0,
                bytes: (key.len() + record.len()) as u64,
            },
            _ => Writes { deletes: 1, ..Writes::default() },
        };

        *slot(&mut self.counters.0, *partition) += write;
        if self.unread.partition == Some(*partition) {
            self.unread.record(&keys::data(*partition, *generation, key), write);
        }
    }

    pub(super) fn counters(&self) -> &WriteCounters {
        &self.counters
    }

    /// Adds the keys that a count has read, so that overwriting them is not taken for growth.
    pub(super) fn add_known_keys(&mut self, partition: PartitionId, keys: &KeySketch) {
        slot(&mut self.known_keys, partition).merge(keys);
    }

    /// Replaces the ranges that the count has not read. A range that is gone or has shrunk was read
    /// since the last call, so the count has seen the writes to it. Returns those writes.
    pub(super) fn set_unread(&mut self, partition: PartitionId, ranges: Vec<KeyRange>) -> Writes {
        let mut ranges: Vec<_> = ranges.into_iter().map(|it| (it, Writes::default())).collect();
        ranges.sort_unstable_by(|(one, _), (other, _)| one.from.cmp(&other.from));

        let mut seen = Writes::default();
        for (earlier, writes) in std::mem::take(&mut self.unread.ranges) {
            match ranges.binary_search_by(|(range, _)| range.from.cmp(&earlier.from)) {
                Ok(index) if ranges[index].0 == earlier => ranges[index].1 = writes,
                _ => seen += writes,
            }
        }

        self.unread = Unread { partition: Some(partition), ranges };
        seen
    }

    /// Forgets the ranges of a count that has ended.
    pub(super) fn clear_unread(&mut self) {
        self.unread = Unread::default();
    }
}

impl WriteCounters {
    pub fn of(&self, partition: PartitionId) -> Writes {
        self.0.get(partition.as_usize()).copied().unwrap_or_default()
    }
}

impl Writes {
    pub fn since(self, earlier: Self) -> Self {
        Self {
            puts: self.puts - earlier.puts,
            first_puts: self.first_puts - earlier.first_puts,
            deletes: self.deletes - earlier.deletes,
            bytes: self.bytes - earlier.bytes,
        }
    }
}

impl std::ops::AddAssign for Writes {
    fn add_assign(&mut self, other: Self) {
        self.puts += other.puts;
        self.first_puts += other.first_puts;
        self.deletes += other.deletes;
        self.bytes += other.bytes;
    }
}

impl Unread {
    fn record(&mut self, key: &[u8], write: Writes) {
        let index = self.ranges.partition_point(|(range, _)| *range.to <= *key);

        if let Some((range, writes)) = self.ranges.get_mut(index)
            && *range.from <= *key
        {
            *writes += write;
        }
    }
}

/// Returns a partition's element, and creates it if necessary.
fn slot<T: Default>(elements: &mut Vec<T>, partition: PartitionId) -> &mut T {
    let index = partition.as_usize();
    if index >= elements.len() {
        elements.resize_with(index + 1, T::default);
    }
    &mut elements[index]
}
