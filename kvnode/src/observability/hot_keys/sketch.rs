//! Finds the heaviest keys of an unbounded key set in bounded memory.
//!
//! This is a Misra-Gries summary with batched decrements. A key that weighs more than the error is
//! always present. No weight is underestimated by more than the error, which is at most
//! 3/[`KEYS_MAX`] of the total.
//!
//! Most keys are rarely used and would churn the summary. Keys are therefore first counted in
//! shared hash cells, and enter the summary only when their cell is full.

use std::collections::HashMap;
use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::fast::RandomState;

/// Maximum number of keys in the summary.
pub const KEYS_MAX: usize = 512;
/// Number of hash cells for keys outside the summary.
const CELLS: usize = 4 * KEYS_MAX;

/// Weights of the heaviest keys.
#[derive(Clone, Debug)]
pub struct Sketch {
    /// Lower bound on each key's weight.
    weights: HashMap<Bytes, u64, RandomState>,
    /// Maximum underestimate in `weights`, excluding the key's share of a cell.
    error: u64,
    /// Weight added to keys outside the summary, by key hash. A cell absorbs up to
    /// [`Sketch::cell_max`] without recording the keys.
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
        let slot = self.weights.hasher().hash_one(key) as usize % CELLS;
        let in_cell = self.cells[slot] + weight;
        if in_cell <= self.cell_max() {
            self.cells[slot] = in_cell;
        } else {
            self.insert(key, weight);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        other.weights.iter().for_each(|(key, weight)| self.insert(key, *weight));
        self.error += other.error();
    }

    /// Returns the maximum amount by which a key's weight is underestimated.
    #[must_use]
    pub fn error(&self) -> u64 {
        self.error + self.cell_max()
    }

    /// Returns the `count` heaviest keys with lower bounds on their weights.
    #[must_use]
    pub fn heaviest(&self, count: usize) -> Vec<(Bytes, u64)> {
        let mut all: Vec<_> = self.weights.iter().map(|(key, weight)| (key, *weight)).collect();
        all.sort_unstable_by(|one, other| other.1.cmp(&one.1).then_with(|| one.0.cmp(other.0)));
        all.into_iter().take(count).map(|(key, weight)| (key.clone(), weight)).collect()
    }

    fn cell_max(&self) -> u64 {
        self.total / KEYS_MAX as u64
    }

    fn insert(&mut self, key: &[u8], weight: u64) {
        if let Some(so_far) = self.weights.get_mut(key) {
            *so_far += weight;
            return;
        }
        if self.weights.len() >= KEYS_MAX {
            self.shrink();
        }
        self.weights.insert(Bytes::copy_from_slice(key), weight);
    }

    /// Subtracts the median from all weights, which removes at least half of the keys.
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

    fn exact_counts(keys: &[u16]) -> HashMap<Bytes, u64> {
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
        fn estimated_weights_are_within_the_error_bound(
            keys in prop::collection::vec(0..2000u16, 0..6000),
            parts in 1..4usize,
        ) {
            let mut merged = Sketch::default();
            keys.chunks(keys.len() / parts + 1).for_each(|part| merged.merge(&sketch(part)));
            let found: HashMap<_, _> = merged.heaviest(usize::MAX).into_iter().collect();
            prop_assert!(found.len() <= KEYS_MAX);
            prop_assert!(merged.error() * KEYS_MAX as u64 <= 3 * keys.len() as u64);
            for (key, count) in exact_counts(&keys) {
                let least = found.get(&key).copied().unwrap_or_default();
                prop_assert!(least <= count && count <= least + merged.error());
            }
        }
    }
}
