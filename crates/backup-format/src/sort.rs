//! External sort for the records of a partition, which may not fit in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::PathBuf;

use bytes::Bytes;

use crate::item::{Item, StreamElement};

/// The memory overhead of an item beyond its encoded bytes.
const OVERHEAD_BYTES: usize = 64;

/// Accepts records in any order. Records beyond the memory limit spill to unnamed temporary files,
/// which disappear with the process.
#[derive(Debug)]
pub struct Sorter {
    memory_bytes_max: usize,
    directory: PathBuf,
    items: Vec<Item>,
    bytes: usize,
    runs: Vec<File>,
}

/// An iterator over the sorted records.
#[derive(Debug)]
pub struct Sorted {
    in_memory: std::vec::IntoIter<Item>,
    runs: Vec<BufReader<File>>,
    /// The next item of each run. The in-memory items count as the last run.
    next: BinaryHeap<Reverse<Next>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Next {
    item: Item,
    run: usize,
}

impl Ord for Next {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.item.sort_key(), self.run).cmp(&(other.item.sort_key(), other.run))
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
        Self { memory_bytes_max, directory, items: Vec::new(), bytes: 0, runs: Vec::new() }
    }

    /// Adds a record.
    ///
    /// # Errors
    /// When a temporary file cannot be written.
    pub fn push(&mut self, item: Item) -> io::Result<()> {
        self.bytes += item.as_bytes().len() + OVERHEAD_BYTES;
        self.items.push(item);
        if self.bytes > self.memory_bytes_max {
            self.write_run()?;
        }
        Ok(())
    }

    /// Returns an iterator over the records in sorted order.
    ///
    /// # Errors
    /// When a temporary file cannot be read.
    pub fn finish(mut self) -> io::Result<Sorted> {
        self.sort();
        let mut runs = Vec::with_capacity(self.runs.len());
        for mut run in self.runs {
            run.rewind()?;
            runs.push(BufReader::with_capacity(1 << 17, run));
        }
        let count = runs.len();
        let in_memory = self.items.into_iter();
        let mut sorted = Sorted { in_memory, runs, next: BinaryHeap::new() };
        for run in 0..=count {
            sorted.advance(run)?;
        }
        Ok(sorted)
    }

    fn sort(&mut self) {
        self.items.sort_unstable_by(|left, right| left.sort_key().cmp(&right.sort_key()));
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.sort();
        let mut run = BufWriter::with_capacity(1 << 20, tempfile::tempfile_in(&self.directory)?);
        for item in self.items.drain(..) {
            let length = u32::try_from(item.as_bytes().len()).expect("far below 4 GiB");
            run.write_all(&length.to_le_bytes())?;
            run.write_all(item.as_bytes())?;
        }
        self.bytes = 0;
        self.runs.push(run.into_inner().map_err(io::IntoInnerError::into_error)?);
        Ok(())
    }
}

impl Sorted {
    /// Pushes the next item of a run onto the merge heap.
    fn advance(&mut self, run: usize) -> io::Result<()> {
        let item = match self.runs.get_mut(run) {
            Some(file) => read_item(file)?,
            None => self.in_memory.next(),
        };
        self.next.extend(item.map(|item| Reverse(Next { item, run })));
        Ok(())
    }
}

impl Iterator for Sorted {
    type Item = io::Result<Item>;

    fn next(&mut self) -> Option<io::Result<Item>> {
        let Reverse(Next { item, run }) = self.next.pop()?;
        Some(self.advance(run).map(|()| item))
    }
}

fn read_item(file: &mut BufReader<File>) -> io::Result<Option<Item>> {
    let mut length = [0; 4];
    match file.read_exact(&mut length) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let mut item = vec![0; u32::from_le_bytes(length) as usize];
    file.read_exact(&mut item)?;
    match StreamElement::take(&mut Bytes::from(item)) {
        Ok(Some(StreamElement::Item(item))) => Ok(Some(item)),
        Ok(Some(StreamElement::End(_)) | None) | Err(_) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a temporary file was modified or is corrupt",
        )),
    }
}
