//! A set of changed keys in bounded memory. The excess spills to a temporary file.

use std::collections::HashSet;
use std::env::temp_dir;
use std::io;
use std::iter::Peekable;
use std::sync::Arc;

use backup_format::{Item, Sorted, Sorter};
use bytes::Bytes;

use crate::Error;
use crate::source::{free_bytes, temp_read_error, temp_write_error};

/// The memory of one set.
const MEMORY_BYTES_MAX: usize = 8 << 20;
/// The memory of a key beyond its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
pub struct KeySet {
    memory_bytes_max: usize,
    /// The keys since the last spill. A hot key is spilled only once for many changes.
    recent: HashSet<Bytes>,
    recent_bytes: usize,
    /// The recent keys that were deleted or have expired.
    removed: HashSet<Bytes>,
    spilled: Sorter,
    is_full: bool,
}

/// The keys of a [`KeySet`], each once.
#[derive(Debug)]
pub struct Keys {
    sorted: Peekable<Sorted>,
    /// Some of the keys that were deleted or have expired.
    pub removed: Arc<HashSet<Bytes>>,
}

/// What has happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Written,
    Removed,
}

impl Default for KeySet {
    fn default() -> Self {
        Self::new(MEMORY_BYTES_MAX)
    }
}

impl KeySet {
    fn new(memory_bytes_max: usize) -> Self {
        Self {
            memory_bytes_max,
            recent: HashSet::new(),
            recent_bytes: 0,
            removed: HashSet::new(),
            spilled: Sorter::new(memory_bytes_max, temp_dir()),
            is_full: false,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.recent.is_empty() && self.spilled.spilled_bytes() == 0 && !self.is_full
    }

    /// Returns whether the set accepts no more keys.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns whether a key is known to have been deleted, or to have expired.
    pub fn has_removal_of(&self, key: &[u8]) -> bool {
        self.removed.contains(key)
    }

    /// Like [`KeySet::insert`], and remembers a removal until the next spill.
    pub fn record(&mut self, key: Bytes, change: Change) -> Result<(), Error> {
        if change == Change::Removed {
            self.removed.insert(key.clone());
        }
        self.insert(key)
    }

    /// Adds a key.
    ///
    /// # Errors
    /// If the temporary file cannot grow. The set then has the key, but is full.
    fn insert(&mut self, key: Bytes) -> Result<(), Error> {
        assert!(!self.is_full, "a full set accepts no keys");
        let bytes = key.len() + KEY_OVERHEAD_BYTES;
        if self.recent.insert(key) {
            self.recent_bytes += bytes;
        }
        if self.recent_bytes <= self.memory_bytes_max {
            return Ok(());
        }

        let spilled = self.spill();
        self.is_full = spilled.is_err();
        spilled.map_err(temp_write_error)
    }

    pub fn into_keys(mut self) -> Result<Keys, Error> {
        if !self.recent.is_empty() {
            // After an error, the sorter still returns all keys.
            let _ = self.move_to_sorter();
        }
        let sorted = self.spilled.finish().map_err(temp_read_error)?;
        Ok(Keys { sorted: sorted.peekable(), removed: Arc::new(self.removed) })
    }

    /// Fails once the file has taken half of the space that would be free without it.
    fn spill(&mut self) -> io::Result<()> {
        self.removed.clear();
        self.move_to_sorter()?;
        match free_bytes(&temp_dir()) {
            Some(free) if free < self.spilled.spilled_bytes() => {
                Err(io::ErrorKind::StorageFull.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    fn move_to_sorter(&mut self) -> io::Result<()> {
        self.recent_bytes = 0;
        self.spilled.extend(self.recent.drain().map(|key| Item::new(&key, None)))
    }
}

impl Keys {
    pub fn is_exhausted(&mut self) -> bool {
        self.sorted.peek().is_none()
    }

    /// Returns the next keys, up to `count_max`. Keys of one partition are adjacent.
    pub fn next_batch(&mut self, count_max: usize) -> Result<Vec<Bytes>, Error> {
        let mut keys = Vec::new();
        while keys.len() < count_max
            && let Some(item) = self.sorted.next().transpose().map_err(temp_read_error)?
        {
            while self
                .sorted
                .next_if(|next| next.as_ref().is_ok_and(|next| *next == item))
                .is_some()
            {}
            keys.push(Bytes::copy_from_slice(item.key()));
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMORY_BYTES: usize = 4096;

    fn key(number: usize) -> Bytes {
        format!("key{number:04}").into()
    }

    fn sorted_keys(set: KeySet) -> Vec<Bytes> {
        let mut keys = set.into_keys().unwrap();
        let mut all = Vec::new();
        while !keys.is_exhausted() {
            all.extend(keys.next_batch(7).unwrap());
        }
        all.sort();
        all
    }

    #[test]
    fn keys_beyond_the_memory_limit_spill_and_are_returned_once() {
        let mut set = KeySet::new(MEMORY_BYTES);
        for number in (0..1000).cycle().take(3500) {
            set.insert(key(number)).unwrap();
            assert!(set.recent.len() * KEY_OVERHEAD_BYTES <= MEMORY_BYTES && !set.is_empty());
        }
        assert!(set.spilled.spilled_bytes() > 0);
        assert_eq!(sorted_keys(set), (0..1000).map(key).collect::<Vec<_>>());
    }

    #[test]
    fn a_set_that_cannot_spill_is_full_and_keeps_its_keys() {
        let directory = tempfile::tempdir().unwrap();
        let spilled = Sorter::new(MEMORY_BYTES, directory.path().join("missing"));
        let mut set = KeySet { spilled, ..KeySet::new(MEMORY_BYTES) };

        let last = (0..1000).find(|number| set.insert(key(*number)).is_err()).unwrap();
        assert!(set.is_full() && !set.is_empty());
        assert_eq!(sorted_keys(set), (0..=last).map(key).collect::<Vec<_>>());
    }
}
