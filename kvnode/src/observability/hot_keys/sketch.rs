//! The heaviest of any number of keys, in bounded memory.
//!
//! The summary of Misra and Gries, with many counters made smaller at once: a key that weighs more than the error is
//! always there, and no weight is too low by more than the error, which is at most 3/[`KEYS_MAX`] of the total.
//!
//! Most keys are used rarely. They never get as far as the summary, which would have to take and drop them all the time:
//! first of all, keys are counted many to a cell.

use std::collections::HashMap;
use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::fast::RandomState;

/// Keys that are kept.
pub const KEYS_MAX: usize = 512;
/// Cells in which keys are counted that are not kept.
const CELLS: usize = 4 * KEYS_MAX;

/// Weights of the heaviest keys.
#[derive(Clone, Debug)]
pub struct Sketch {
    /// The least that a key weighs.
    weights: HashMap<Bytes, u64, RandomState>,
    /// What a key may weigh more than stands there, beside its part of a cell.
    error: u64,
    /// What was added to keys that were not kept, by their hash. Up to [`Sketch::cell_max`] nothing more is known of it.
    cells: Vec<u64>,
    total: u64,
}

impl Default for Sketch {
    fn default() -> Self {
        Self { weights: HashMap::default(), error: 0, cells: vec![0; CELLS], total: 0 }
    }
}

impl Sketch {
    /// Adds weight to a key.
    pub fn add(&mut self, key: &[u8], weight: u64) {
        self.total += weight;
        if let Some(so_far) = self.weights.get_mut(key) {
            *so_far += weight;
            return;
        }
        let place = self.weights.hasher().hash_one(key) as usize % CELLS;
        let in_cell = self.cells[place] + weight;
        if in_cell <= self.cell_max() {
            self.cells[place] = in_cell;
        } else {
            self.keep(key, weight);
        }
    }

    /// Adds all that another one has.
    pub fn merge(&mut self, other: &Self) {
        other.weights.iter().for_each(|(key, weight)| self.keep(key, *weight));
        self.error += other.error();
    }

    /// What a key may weigh more than is said.
    #[must_use]
    pub fn error(&self) -> u64 {
        self.error + self.cell_max()
    }

    /// The heaviest keys, with the least that they weigh.
    #[must_use]
    pub fn heaviest(&self, count: usize) -> Vec<(Bytes, u64)> {
        let mut all: Vec<_> = self.weights.iter().map(|(key, weight)| (key, *weight)).collect();
        all.sort_unstable_by(|one, other| other.1.cmp(&one.1).then_with(|| one.0.cmp(other.0)));
        all.into_iter().take(count).map(|(key, weight)| (key.clone(), weight)).collect()
    }

    fn cell_max(&self) -> u64 {
        self.total / KEYS_MAX as u64
    }

    fn keep(&mut self, key: &[u8], weight: u64) {
        if let Some(so_far) = self.weights.get_mut(key) {
            *so_far += weight;
            return;
        }
        if self.weights.len() >= KEYS_MAX {
            self.shrink();
        }
        self.weights.insert(Bytes::copy_from_slice(key), weight);
    }

    /// Takes the median from all weights; what is left of half of them or more is nothing.
    fn shrink(&mut self) {
        let mut weights: Vec<u64> = self.weights.values().copied().collect();
        let (_, median, _) = weights.select_nth_unstable(KEYS_MAX / 2);
        self.error += *median;
        self.weights.retain(|_, weight| {
            *weight = weight.saturating_sub(*median);
            *weight > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn truth(keys: &[u16]) -> HashMap<Bytes, u64> {
        let mut counts = HashMap::new();
        for key in keys {
            *counts.entry(Bytes::from(key.to_string())).or_default() += 1;
        }
        counts
    }

    fn sketch(keys: &[u16]) -> Sketch {
        let mut sketch = Sketch::default();
        keys.iter().for_each(|key| sketch.add(key.to_string().as_bytes(), 1));
        sketch
    }

    proptest! {
        #[test]
        fn no_weight_is_further_from_the_truth_than_the_error(
            keys in prop::collection::vec(0..2000u16, 0..6000),
            parts in 1..4usize,
        ) {
            let mut merged = Sketch::default();
            keys.chunks(keys.len() / parts + 1).for_each(|part| merged.merge(&sketch(part)));
            let found: HashMap<_, _> = merged.heaviest(usize::MAX).into_iter().collect();
            prop_assert!(found.len() <= KEYS_MAX);
            prop_assert!(merged.error() * KEYS_MAX as u64 <= 3 * keys.len() as u64);
            for (key, count) in truth(&keys) {
                let least = found.get(&key).copied().unwrap_or_default();
                prop_assert!(least <= count && count <= least + merged.error());
            }
        }
    }
}
