//! External sort for the records of a partition, which may not fit in memory.
//!
//! A merge holds a small buffer and one key for each run. It reads a large value only when its turn
//! has come, so its memory does not depend on the sizes of the values.

mod run;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use crate::item::Item;
use crate::position::BITS_MAX;

use run::{Head, Run};

/// The memory overhead of an item beyond its encoded bytes.
const OVERHEAD_BYTES: usize = 64;
/// The bounds on how much of a run is read at a time.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// Within those bounds, the buffers of all runs share the memory limit divided by this.
const BUFFERS_DIVISOR: usize = 8;

/// Accepts records in any order. Records beyond the memory limit spill to an unnamed temporary
/// file, which disappears with the process.
#[derive(Debug)]
pub struct Sorter {
    order: Order,
    is_stable: bool,
    memory_bytes_max: usize,
    directory: PathBuf,
    items: Vec<Item>,
    bytes: usize,
    file: Option<File>,
    runs: Vec<Run>,
}

/// Orders items by this many bits of their positions, and then by key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Order(u8);

impl Order {
    fn compare(self, left: &Item, right: &Item) -> std::cmp::Ordering {
        if self.0 == BITS_MAX {
            return left.order(right);
        }
        let prefix = |item: &Item| item.position().prefix(self.0).start();
        prefix(left).cmp(&prefix(right)).then_with(|| left.key().cmp(right.key()))
    }
}

/// An iterator over the sorted records.
#[derive(Debug)]
pub struct Sorted {
    order: Order,
    in_memory: std::vec::IntoIter<Item>,
    file: Option<File>,
    runs: Vec<Run>,
    read_bytes: usize,
    /// The next item of each run. The in-memory items count as the last run.
    next: BinaryHeap<Reverse<Next>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Next {
    order: Order,
    head: Head,
    run: usize,
}

impl Ord for Next {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order
            .compare(self.head.sort_item(), other.head.sort_item())
            .then(self.run.cmp(&other.run))
    }
}

impl PartialOrd for Next {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Sorter {
    /// Creates a sorter that uses up to `memory_bytes_max` of memory, and spills to `directory`.
    #[must_use]
    pub fn new(memory_bytes_max: usize, directory: PathBuf) -> Self {
        Self {
            order: Order(BITS_MAX),
            is_stable: false,
            memory_bytes_max,
            directory,
            items: Vec::new(),
            bytes: 0,
            file: None,
            runs: Vec::new(),
        }
    }

    /// Sorts by partition and then by key, as a node stores records, instead of by position. The number of partitions is a
    /// power of two.
    #[must_use]
    pub fn by_key(self, partitions: usize) -> Self {
        Self { order: Order(partitions.ilog2() as u8), ..self }
    }

    /// Keeps the records of one key in the order in which they were added.
    #[must_use]
    pub fn stable(self) -> Self {
        Self { is_stable: true, ..self }
    }

    /// Adds a record, like [`Sorter::extend`].
    pub fn push(&mut self, item: Item) -> io::Result<()> {
        self.extend([item])
    }

    /// Adds records.
    ///
    /// # Errors
    /// When a temporary file cannot be written. [`Sorter::finish`] then still returns all records, but add no more.
    pub fn extend(&mut self, items: impl IntoIterator<Item = Item>) -> io::Result<()> {
        self.items.extend(items.into_iter().inspect(|item| self.bytes += memory_bytes(item)));
        if self.bytes > self.memory_bytes_max {
            self.write_run()?;
        }
        Ok(())
    }

    /// Returns the size of the temporary file.
    #[must_use]
    pub fn spilled_bytes(&self) -> u64 {
        self.runs.last().map_or(0, Run::end)
    }

    /// Returns an upper bound on the size of the temporary file after `item` is added.
    #[must_use]
    pub fn spilled_bytes_with(&self, item: &Item) -> u64 {
        let bytes = self.bytes + memory_bytes(item);
        self.spilled_bytes() + if bytes > self.memory_bytes_max { bytes as u64 } else { 0 }
    }

    /// Returns an iterator over the records in sorted order.
    ///
    /// # Errors
    /// When a temporary file cannot be read.
    pub fn finish(mut self) -> io::Result<Sorted> {
        self.sort();
        let count = self.runs.len();
        let file = self.file;
        let runs = self.runs;
        let in_memory = self.items.into_iter();
        let read_bytes = self.memory_bytes_max / BUFFERS_DIVISOR / count.max(1);
        let read_bytes = read_bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        let next = BinaryHeap::new();
        let mut sorted = Sorted { order: self.order, in_memory, file, runs, read_bytes, next };
        for run in 0..=count {
            sorted.advance(run)?;
        }
        Ok(sorted)
    }

    fn sort(&mut self) {
        let compare = |left: &Item, right: &Item| self.order.compare(left, right);
        if self.is_stable {
            self.items.sort_by(compare)
        } else {
            self.items.sort_unstable_by(compare)
        }
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.sort();
        let mut unread = self.spilled_bytes()..self.spilled_bytes();
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(crate::temp_file::create(&self.directory)?),
        };
        let mut writer = BufWriter::with_capacity(1 << 20, file);
        for item in &self.items {
            writer.write_all(item.as_bytes())?;
            unread.end += item.as_bytes().len() as u64;
        }
        writer.flush()?;
        self.items.clear();
        self.bytes = 0;
        self.runs.push(Run::new(unread));
        Ok(())
    }
}

impl Sorted {
    /// Returns the size of the temporary file.
    #[must_use]
    pub fn spilled_bytes(&self) -> u64 {
        self.runs.last().map_or(0, Run::end)
    }

    /// Pushes the next item of a run onto the merge heap.
    fn advance(&mut self, run: usize) -> io::Result<()> {
        let head = match self.runs.get_mut(run).zip(self.file.as_ref()) {
            Some((run, file)) => run.next(file, self.read_bytes)?,
            None => self.in_memory.next().map(Head::Loaded),
        };
        self.next.extend(head.map(|head| Reverse(Next { order: self.order, head, run })));
        Ok(())
    }
}

impl Iterator for Sorted {
    type Item = io::Result<Item>;

    fn next(&mut self) -> Option<io::Result<Item>> {
        let Reverse(Next { head, run, .. }) = self.next.pop()?;
        Some(self.advance(run).and_then(|()| head.load(self.file.as_ref())))
    }
}

fn memory_bytes(item: &Item) -> usize {
    item.as_bytes().len() + OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Content;

    fn held_bytes(sorted: &Sorted) -> usize {
        let heads = sorted.next.iter().map(|it| it.0.head.sort_item().as_bytes().len());
        let buffers = sorted.runs.iter().map(Run::buffered_bytes);
        heads.chain(buffers).sum()
    }

    #[test]
    fn a_merge_of_many_runs_of_large_values_stays_within_the_memory_limit() {
        const MEMORY_BYTES: usize = 1 << 20;
        let record = |number: usize| {
            let value = vec![number as u8; [10, READ_BYTES_MIN, MEMORY_BYTES / 2][number % 3]];
            let content = Content { value: &value, content_type: Some("a/b"), expires_at_ms: None };
            Item::new(number.to_string().as_bytes(), Some(content))
        };
        let mut items: Vec<_> = (0..240).map(record).collect();

        let mut sorter = Sorter::new(MEMORY_BYTES, std::env::temp_dir());
        items.iter().for_each(|item| sorter.push(item.clone()).unwrap());
        let mut sorted = sorter.finish().unwrap();
        assert_eq!(sorted.runs.len(), 40);

        items.sort_by(Item::order);
        for item in items {
            assert!(held_bytes(&sorted) < MEMORY_BYTES, "{} bytes", held_bytes(&sorted));
            assert!(sorted.next().unwrap().unwrap() == item);
        }
        assert!(sorted.next().is_none());
    }
}
