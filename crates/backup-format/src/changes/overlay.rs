//! Collects the changes after a base in a temporary file, and merges them with the base one partition at a time.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::io::{self, Write};
use std::iter::Peekable;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::{Image, Run};
use crate::chunk::decode_items;
use crate::{Item, Range, Sorted, Sorter};

/// The memory of a remembered key beyond its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;
/// A spool is written once it has this much, or its share of the memory.
const EXTENT_BYTES_MAX: usize = 1 << 20;

/// Add the points from newest to oldest: first a point's images, and then its runs from newest to oldest.
#[derive(Debug)]
pub struct Overlay {
    memory_bytes: usize,
    extent_bytes: usize,
    directory: PathBuf,
    file: Option<File>,
    file_bytes: u64,
    partitions: Vec<Partition>,
    /// Some of the keys so far, so that a key that changes in every interval is stored only once.
    seen: HashSet<Box<[u8]>>,
    seen_bytes: usize,
}

#[derive(Debug, Default)]
struct Partition {
    /// The version of the base or of the image.
    floor: u64,
    changes: Spool,
    image: Option<Spool>,
}

#[derive(Debug, Default)]
struct Spool {
    /// The offsets and lengths of the items in the file. They precede the buffer.
    extents: Vec<(u64, usize)>,
    buffer: Vec<u8>,
}

/// Produces a partition's records in position order.
#[derive(Debug)]
pub struct Merge {
    range: Range,
    has_image: bool,
    /// The first item of each key is the newest.
    newer: Peekable<Sorted>,
}

impl Overlay {
    /// The buffers, the remembered keys and each merge take up to `memory_bytes`.
    pub fn new(
        base_versions: impl IntoIterator<Item = u64>,
        partitions_used: usize,
        memory_bytes: usize,
        directory: PathBuf,
    ) -> Self {
        let partitions = base_versions
            .into_iter()
            .map(|floor| Partition { floor, ..Partition::default() })
            .collect();
        Self {
            memory_bytes,
            directory,
            extent_bytes: (memory_bytes / partitions_used.max(1)).min(EXTENT_BYTES_MAX),
            file: None,
            file_bytes: 0,
            partitions,
            seen: HashSet::new(),
            seen_bytes: 0,
        }
    }

    /// Returns whether the image replaces the base. If so, add its runs.
    pub fn begin_image(&mut self, image: &Image) -> bool {
        let needed =
            self.partitions.get_mut(image.partition as usize).filter(|it| it.floor < image.since);
        needed.map(|it| (it.floor, it.image) = (image.version, Some(Spool::default()))).is_some()
    }

    /// Adds the items of a run whose keys are wanted.
    pub fn add(
        &mut self,
        run: &Run,
        is_image: bool,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> io::Result<()> {
        let extent_bytes = if is_image { EXTENT_BYTES_MAX } else { self.extent_bytes };
        let spool = match self.partitions.get_mut(run.partition as usize) {
            Some(Partition { image: Some(image), .. }) if is_image => image,
            Some(Partition { floor, changes, .. }) if !is_image && run.version > *floor => changes,
            Some(_) | None => return Ok(()),
        };

        let mut flush = |spool: &mut Spool| {
            let bytes = std::mem::take(&mut spool.buffer);
            let file = match &mut self.file {
                Some(file) => file,
                none => none.insert(crate::temp_file::create(&self.directory)?),
            };
            file.write_all(&bytes)?;
            spool.extents.push((self.file_bytes, bytes.len()));
            self.file_bytes += bytes.len() as u64;
            io::Result::Ok(())
        };

        for item in run.items().map_err(io::Error::other)? {
            let key = item.key();
            if !is_wanted(key) || self.seen.contains(key) {
                continue;
            }

            // An image is older than some of the runs that are still to come.
            if !is_image && self.seen_bytes < self.memory_bytes {
                self.seen_bytes += key.len() + KEY_OVERHEAD_BYTES;
                self.seen.insert(key.into());
            }

            spool.buffer.extend_from_slice(item.as_bytes());
            if spool.buffer.len() > extent_bytes {
                flush(spool)?;
            }
        }

        if spool.buffer.len() > self.extent_bytes { flush(spool) } else { Ok(()) }
    }

    /// Returns true only if no older change file can affect this key.
    #[must_use]
    pub fn has_decided(&self, key: &[u8]) -> bool {
        self.seen.contains(key)
    }

    /// Returns the most disk space that this many concurrent merges take.
    #[must_use]
    pub fn merge_bytes(&self, merges: usize) -> u64 {
        let bytes_of = |partition: &Partition| {
            partition.changes.bytes() + partition.image.as_ref().map_or(0, Spool::bytes)
        };
        let mut sizes: Vec<usize> = self.partitions.iter().map(bytes_of).collect();
        // In memory, small items take several times their size.
        sizes.retain(|bytes| *bytes > self.memory_bytes / 8);
        sizes.sort_unstable();

        sizes.iter().rev().take(merges).map(|bytes| *bytes as u64).sum()
    }

    /// Sorts the changes of a partition.
    pub fn merge(&self, partition: usize) -> io::Result<Merge> {
        let Partition { changes, image, .. } = &self.partitions[partition];
        let mut sorter = Sorter::new(self.memory_bytes, self.directory.clone()).stable();
        let mut add =
            |bytes: Vec<u8>| sorter.extend(decode_items(bytes.into()).map_err(io::Error::other)?);
        for spool in [changes].into_iter().chain(image) {
            for &(offset, length) in &spool.extents {
                let mut bytes = vec![0; length];
                self.file
                    .as_ref()
                    .expect("an extent was written")
                    .read_exact_at(&mut bytes, offset)?;
                add(bytes)?;
            }
            add(spool.buffer.clone())?;
        }
        let range = Range::part(partition, self.partitions.len());
        Ok(Merge { range, has_image: image.is_some(), newer: sorter.finish()?.peekable() })
    }
}

impl Spool {
    fn bytes(&self) -> usize {
        self.buffer.len() + self.extents.iter().map(|(_, length)| length).sum::<usize>()
    }
}

impl Merge {
    /// Returns about `bytes_max` of records, and whether they are the last. It consumes `base`, which has the base's next
    /// records from any partitions. If `base` is then empty, refill it or set `has_base_ended`.
    pub fn next(
        &mut self,
        base: &mut VecDeque<Item>,
        has_base_ended: bool,
        bytes_max: usize,
    ) -> io::Result<(Vec<Item>, bool)> {
        let replaced = base.partition_point(|item| {
            let position = item.position();
            position < self.range.start() || (self.has_image && self.range.contains(position))
        });
        base.drain(..replaced);

        let mut records = Vec::new();
        let mut bytes = 0;

        while bytes < bytes_max && (has_base_ended || !base.is_empty()) {
            let older = base.front().filter(|it| self.range.contains(it.position()));
            let is_next = |newer: &io::Result<Item>| {
                newer
                    .as_ref()
                    .ok()
                    .zip(older)
                    .is_none_or(|(newer, older)| newer.order(older).is_le())
            };
            let Some(item) = self.newer.next_if(is_next).transpose()?.or_else(|| older.cloned())
            else {
                return Ok((records, true));
            };
            if older.is_some_and(|it| it.order(&item).is_eq()) {
                base.pop_front();
            }

            // Skipped items count, because the records keep the buffers that they share in memory.
            while let Some(Ok(replaced)) =
                self.newer.next_if(|it| it.as_ref().is_ok_and(|it| it.order(&item).is_eq()))
            {
                bytes += replaced.as_bytes().len();
            }

            bytes += item.as_bytes().len();
            records.extend(item.is_present().then_some(item));
        }

        Ok((records, false))
    }
}
