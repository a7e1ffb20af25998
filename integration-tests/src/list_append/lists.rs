//! The keys of the lists, and the unique elements that clients append to them.

use std::ops::Range;

use parking_lot::{Mutex, MutexGuard};
use placement::PartitionId;

use super::checker::Step;
use crate::measure::key_in;

/// An atomic batch needs several keys with one tag.
const SLOTS_PER_TAG: usize = 2;
/// A list is replaced after this many appends, because every read returns all of its elements.
const APPENDS_PER_LIST: u64 = 24;

/// The lists in use, one in each slot.
#[derive(Debug)]
pub(super) struct Lists {
    /// The common prefix of each slot's keys.
    prefixes: Vec<String>,
    /// Number of appends that were drawn for each slot.
    appends: Mutex<Vec<u64>>,
}

impl Lists {
    pub fn new(seed: u64, tags: u32, partitions: u32) -> Self {
        let mut prefixes = Vec::new();
        for number in 0..tags {
            let tag = key_in(PartitionId::new(number * partitions / tags), partitions, "tag");
            prefixes.extend((0..SLOTS_PER_TAG).map(|it| format!("list/{seed}/{{{tag}}}/{it}-")));
        }
        Self { appends: Mutex::new(vec![0; prefixes.len()]), prefixes }
    }

    pub fn slots(&self) -> Range<usize> {
        0..self.prefixes.len()
    }

    /// Returns the slots whose keys have the same tag as those of `slot`.
    pub fn slots_beside(slot: usize) -> Range<usize> {
        let first = slot - slot % SLOTS_PER_TAG;
        first..first + SLOTS_PER_TAG
    }

    /// Returns a read of a slot's current list.
    pub fn read(&self, slot: usize) -> Step {
        let last_append = self.appends()[slot].saturating_sub(1);
        Step::Read { key: self.key(slot, last_append / APPENDS_PER_LIST), list: None }
    }

    /// Returns an append of a new element to a slot's current list.
    pub fn append(&self, slot: usize) -> Step {
        let mut appends = self.appends();
        let key = self.key(slot, appends[slot] / APPENDS_PER_LIST);
        appends[slot] += 1;
        Step::Append { key, element: appends.iter().sum() }
    }

    /// Returns the keys of all lists that an append was drawn for.
    pub fn all(&self) -> Vec<String> {
        let mut keys = Vec::new();
        for (slot, appends) in self.appends().iter().enumerate() {
            keys.extend((0..appends.div_ceil(APPENDS_PER_LIST)).map(|it| self.key(slot, it)));
        }
        keys
    }

    fn key(&self, slot: usize, generation: u64) -> String {
        format!("{}{generation}", self.prefixes[slot])
    }

    fn appends(&self) -> MutexGuard<'_, Vec<u64>> {
        self.appends.lock()
    }
}
