//! The changes of pipelined commands. Each has its own event, even if a later command overwrites it.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::Change;

#[derive(Default)]
pub(super) struct Changes {
    all: Vec<(Bytes, Change)>,
    /// How many of them belong to finished transactions.
    kept: usize,
    /// The keys of the changes, each with the index of its first change.
    first_of_key: BTreeMap<Bytes, usize>,
}

impl Changes {
    pub fn push(&mut self, key: Bytes, change: Change) {
        self.first_of_key.entry(key.clone()).or_insert(self.all.len());
        self.all.push((key, change));
    }

    pub fn keep(&mut self) {
        self.kept = self.all.len();
    }

    pub fn roll_back(&mut self) {
        self.all.truncate(self.kept);
        self.first_of_key.retain(|_, index| *index < self.kept);
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        self.first_of_key.contains_key(key)
    }

    /// Returns the changes of each key, in order.
    pub fn by_key(&self) -> BTreeMap<&Bytes, Vec<Change>> {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for (key, change) in &self.all {
            by_key.entry(key).or_default().push(*change);
        }
        by_key
    }

    /// Returns how many writes the changes need beyond one for each key.
    pub fn extra_writes(&self) -> usize {
        self.all.len() - self.first_of_key.len()
    }
}
