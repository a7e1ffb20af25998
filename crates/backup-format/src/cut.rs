//! Splits sorted records into ranges. The boundaries depend only on the records, so the same
//! content is split the same way in any cluster.

use crate::item::Item;
use crate::position::Range;

/// A range with all its records, sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeContent {
    pub range: Range,
    pub items: Vec<Item>,
}

/// Splits a sorted stream of records into ranges, buffering one range at a time.
///
/// The position space is halved recursively until each part has at most `bytes_max` bytes or a
/// single record. Empty parts are omitted.
#[derive(Debug)]
pub struct Cutter {
    bytes_max: usize,
    /// The stack of pending ranges, with the lowest on top. The top range is being filled.
    open: Vec<Range>,
    items: Vec<Item>,
    bytes: usize,
}

impl Cutter {
    /// Creates a cutter for ranges of at most `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self::within(Range::ALL, bytes_max)
    }

    /// Creates a cutter for the records of one range.
    #[must_use]
    pub fn within(range: Range, bytes_max: usize) -> Self {
        Self { bytes_max, open: vec![range], items: Vec::new(), bytes: 0 }
    }

    /// Adds the next record, and returns the ranges that it completes.
    ///
    /// # Panics
    /// If the record's position precedes the current range.
    pub fn push(&mut self, item: Item) -> Vec<RangeContent> {
        let mut complete = Vec::new();
        while !self.current().contains(item.position()) {
            let last = self.open.pop().expect("a range is always open");
            assert!(!self.open.is_empty(), "records must be sorted by position");
            complete.extend(self.take(last, self.items.len()));
        }
        self.bytes += item.as_bytes().len();
        self.items.push(item);
        while self.bytes > self.bytes_max
            && self.items.len() > 1
            && let Some((lower, upper)) = self.current().halves()
        {
            let in_lower = self.items.partition_point(|item| lower.contains(item.position()));
            self.open.pop();
            self.open.push(upper);
            if in_lower == self.items.len() {
                self.open.push(lower);
            } else {
                complete.extend(self.take(lower, in_lower));
            }
        }
        complete
    }

    /// Leaves out a range that follows all records so far, because another cutter has its records.
    /// Returns the ranges that this completes.
    pub fn skip(&mut self, skipped: Range) -> Vec<RangeContent> {
        let mut complete = Vec::new();
        while let Some(range) = self.open.pop().filter(|range| *range != skipped) {
            match range.halves().filter(|_| range.covers(skipped)) {
                Some((lower, upper)) => self.open.extend([upper, lower]),
                None => {
                    let count = self.items.partition_point(|item| range.contains(item.position()));
                    complete.extend(self.take(range, count));
                }
            }
        }
        complete
    }

    /// Returns the last range, if it has any records.
    #[must_use]
    pub fn finish(mut self) -> Option<RangeContent> {
        let last = self.open.pop()?;
        self.take(last, self.items.len())
    }

    fn current(&self) -> Range {
        *self.open.last().expect("a range is always open")
    }

    fn take(&mut self, range: Range, count: usize) -> Option<RangeContent> {
        let rest = self.items.split_off(count);
        let items = std::mem::replace(&mut self.items, rest);
        self.bytes -= items.iter().map(|item| item.as_bytes().len()).sum::<usize>();
        (!items.is_empty()).then_some(RangeContent { range, items })
    }
}
