//! External sort for the records of a partition, which may not fit in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;

use crate::item::{Item, StreamElement};
use crate::position::BITS_MAX;

/// The memory overhead of an item beyond its encoded bytes.
const OVERHEAD_BYTES: usize = 64;
/// How much of a run is read at a time.
const READ_BYTES: usize = 64 << 10;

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

/// A sorted part of the temporary file.
#[derive(Debug)]
struct Run {
    buffered: Bytes,
    unread: Range<u64>,
}

/// An iterator over the sorted records.
#[derive(Debug)]
pub struct Sorted {
    order: Order,
    in_memory: std::vec::IntoIter<Item>,
    file: Option<File>,
    runs: Vec<Run>,
    /// The next item of each run. The in-memory items count as the last run.
    next: BinaryHeap<Reverse<Next>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Next {
    order: Order,
    item: Item,
    run: usize,
}

impl Ord for Next {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order.compare(&self.item, &other.item).then(self.run.cmp(&other.run))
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
        self.items.extend(
            items.into_iter().inspect(|item| self.bytes += item.as_bytes().len() + OVERHEAD_BYTES),
        );
        if self.bytes > self.memory_bytes_max {
            self.write_run()?;
        }
        Ok(())
    }

    /// Returns the size of the temporary file.
    #[must_use]
    pub fn spilled_bytes(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.unread.end)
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
        let mut sorted =
            Sorted { order: self.order, in_memory, file, runs, next: BinaryHeap::new() };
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
            none => none.insert(tempfile::tempfile_in(&self.directory)?),
        };
        let mut writer = BufWriter::with_capacity(1 << 20, file);
        for item in &self.items {
            writer.write_all(item.as_bytes())?;
            unread.end += item.as_bytes().len() as u64;
        }
        writer.flush()?;
        self.items.clear();
        self.bytes = 0;
        self.runs.push(Run { buffered: Bytes::new(), unread });
        Ok(())
    }
}

impl Sorted {
    /// Pushes the next item of a run onto the merge heap.
    fn advance(&mut self, run: usize) -> io::Result<()> {
        let item = match self.runs.get_mut(run).zip(self.file.as_ref()) {
            Some((run, file)) => run.next(file)?,
            None => self.in_memory.next(),
        };
        self.next.extend(item.map(|item| Reverse(Next { order: self.order, item, run })));
        Ok(())
    }
}

impl Iterator for Sorted {
    type Item = io::Result<Item>;

    fn next(&mut self) -> Option<io::Result<Item>> {
        let Reverse(Next { item, run, .. }) = self.next.pop()?;
        Some(self.advance(run).map(|()| item))
    }
}

impl Run {
    fn next(&mut self, file: &File) -> io::Result<Option<Item>> {
        let corrupt = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "a temporary file was modified or is corrupt",
            )
        };
        loop {
            match StreamElement::take(&mut self.buffered) {
                Ok(Some(StreamElement::Item(item))) => return Ok(Some(item)),
                Ok(None) if !self.unread.is_empty() => {}
                Ok(None) if self.buffered.is_empty() => return Ok(None),
                Ok(Some(StreamElement::End(_)) | None) | Err(_) => return Err(corrupt()),
            }
            // Doubling keeps a large item from being copied many times.
            let kept = self.buffered.len();
            let left = self.unread.end - self.unread.start;
            let count = left.min(READ_BYTES.max(kept) as u64);
            let mut bytes = vec![0; kept + count as usize];
            bytes[..kept].copy_from_slice(&self.buffered);
            file.read_exact_at(&mut bytes[kept..], self.unread.start)?;
            (self.buffered, self.unread.start) = (bytes.into(), self.unread.start + count);
        }
    }
}
