//! Decides whether recovery points have all their files, while reading few of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use backup_format::ChunkId;
use backup_format::changes::{PartName, PartRef, Point};

/// The parts in a listing, with their sizes, by their numbers.
#[derive(Debug, Default)]
pub struct StoredParts(BTreeMap<u64, BTreeMap<PartName, u64>>);

/// Finds the points that lack a part, by bisecting the ranges whose sums differ from the listing.
#[derive(Debug)]
pub struct PartSearch<'a> {
    stored: &'a StoredParts,
    /// The sums of the points that have been read.
    sums: BTreeMap<u64, Option<u64>>,
    numbers: RangeInclusive<u64>,
    /// For each point, the highest number of a missing part.
    missing: BTreeMap<u64, u64>,
}

impl FromIterator<(PartName, u64)> for StoredParts {
    fn from_iter<I: IntoIterator<Item = (PartName, u64)>>(parts: I) -> Self {
        let mut stored = Self::default();
        for (name, bytes) in parts {
            stored.0.entry(name.number).or_default().insert(name, bytes);
        }
        stored
    }
}

impl StoredParts {
    fn has(&self, part: &PartRef) -> bool {
        let listed = self.0.get(&part.number).and_then(|parts| parts.get(&part.name()));
        listed.is_some_and(|listed| part.bytes.is_none_or(|bytes| bytes == *listed))
    }

    fn add_to_sum(&self, sum: u64, numbers: RangeInclusive<u64>) -> u64 {
        let parts = self.0.range(numbers).flat_map(|(_, parts)| parts);
        parts.fold(sum, |sum, (name, bytes)| add_part(sum, *name, *bytes))
    }
}

impl<'a> PartSearch<'a> {
    pub fn new(stored: &'a StoredParts, numbers: RangeInclusive<u64>) -> Self {
        Self { stored, sums: BTreeMap::new(), numbers, missing: BTreeMap::new() }
    }

    /// Returns the points to read next. The search ends when there are none.
    pub fn wanted(&self) -> BTreeSet<u64> {
        if self.sums.is_empty() {
            return BTreeSet::from([*self.numbers.start(), *self.numbers.end()]);
        }

        let mut wanted = BTreeSet::new();
        for ((&first, first_sum), (&last, last_sum)) in
            self.sums.iter().zip(self.sums.iter().skip(1))
        {
            let listed = first_sum.map(|sum| self.stored.add_to_sum(sum, first + 1..=last));
            let is_proven = listed.is_some() && listed == *last_sum;

            if !is_proven && last - first > 1 {
                wanted.insert(first.midpoint(last));
            }
        }
        wanted
    }

    /// Records a wanted point, or `None` if its file is unreadable.
    pub fn add(&mut self, number: u64, point: Option<&Point>) {
        self.sums.insert(number, point.and_then(|point| point.parts_sum));

        let parts = point.into_iter().flat_map(Point::all_parts);
        let missing = parts.filter(|part| !self.stored.has(part));
        if let Some(highest) = missing.map(|part| part.number).max() {
            self.missing.insert(number, highest);
        }
    }

    /// Returns the points that lack a part. The base has replaced the images that were begun before the range.
    pub fn damaged(&self) -> impl Iterator<Item = u64> {
        self.missing.iter().filter(|(_, part)| self.numbers.contains(part)).map(|(point, _)| *point)
    }
}

/// Continues a [`Point::parts_sum`].
pub fn add_parts(sum: u64, point: &Point) -> u64 {
    point.all_parts().fold(sum, |sum, part| add_part(sum, part.name(), part.bytes.unwrap_or(0)))
}

fn add_part(sum: u64, name: PartName, bytes: u64) -> u64 {
    sum.wrapping_add(name.fingerprint()).wrapping_add(bytes)
}

/// Returns whether `next` was written after another change file than the one with this checksum.
pub fn is_link_broken(checksum: ChunkId, next: &Point) -> bool {
    next.previous.is_some_and(|previous| previous != checksum)
}
