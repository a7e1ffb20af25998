//! Estimates how many different keys were added, so that overwrites can be told from new keys
//! without a read.
//!
//! This is HyperLogLog with the martingale estimator: a key that raises a register stands for as
//! many keys as that takes on average. A repeated key never changes the estimate.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The standard error is 0.83 / sqrt(REGISTERS), or 1.8 %.
const REGISTERS: usize = 2048;
/// Keeps the sum of the registers' chances exact in an `f64`.
const RANK_MAX: u32 = 40;
/// The keys of a partition share the first bits of their unseeded hash.
const SEED: u64 = 2;

/// A sketch of a set of keys. It takes 2 KiB once it has a key.
#[derive(Debug, Default)]
pub(super) struct KeySketch {
    ranks: Vec<u8>,
    /// The sum over all registers of the chance that a new key raises the register.
    chances: f64,
    /// The fraction of a key that [`KeySketch::add`] has not returned yet.
    remainder: f64,
}

impl KeySketch {
    /// Adds a key, and returns by how much the estimated number of keys has grown.
    pub fn add(&mut self, key: &[u8]) -> u64 {
        let hash = xxh3_64_with_seed(key, SEED);
        let rank = (hash.leading_zeros() + 1).min(RANK_MAX) as u8;
        let Some(chances) = self.raise(hash as usize % REGISTERS, rank) else { return 0 };

        let growth = self.remainder + REGISTERS as f64 / chances;
        self.remainder = growth.fract();
        growth as u64
    }

    /// Adds the keys of another sketch.
    pub fn merge(&mut self, other: &Self) {
        for (register, rank) in other.ranks.iter().enumerate() {
            self.raise(register, *rank);
        }
    }

    /// Returns by how much the estimate of `added` new keys can be too low, if the sketch then has
    /// `total` keys. The variance is at most `added * total / 1477`, so this is over three standard
    /// deviations.
    pub fn error_max(added: u64, total: u64) -> u64 {
        // A few keys can share a register even in an empty sketch.
        const COLLISIONS_MAX: u64 = 4;

        added.isqrt() * total.isqrt() / 11 + COLLISIONS_MAX
    }

    /// Raises a register to `rank`. Returns the earlier sum of the chances if the register was lower.
    fn raise(&mut self, register: usize, rank: u8) -> Option<f64> {
        if self.ranks.is_empty() {
            self.ranks = vec![0; REGISTERS];
            self.chances = REGISTERS as f64;
        }

        let earlier_rank = self.ranks[register];
        if rank <= earlier_rank {
            return None;
        }

        let chances = self.chances;
        self.chances -= chance_to_exceed(earlier_rank) - chance_to_exceed(rank);
        self.ranks[register] = rank;
        Some(chances)
    }
}

fn chance_to_exceed(rank: u8) -> f64 {
    0.5_f64.powi(rank.into())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn add_all(sketch: &mut KeySketch, keys: Range<u64>) -> u64 {
        keys.map(|key| sketch.add(&key.to_be_bytes())).sum()
    }

    #[test]
    fn new_keys_are_estimated_within_the_stated_error() {
        let mut sketch = KeySketch::default();
        let mut total = 0;

        for added in [1, 10, 100, 1000, 10_000, 100, 1_000_000, 1000, 100_000] {
            let estimate = add_all(&mut sketch, total..total + added);
            total += added;

            let error_max = KeySketch::error_max(added, total);
            assert!(estimate.abs_diff(added) <= error_max, "{estimate} for {added} of {total}");
        }
    }

    #[test]
    fn keys_that_were_added_or_merged_do_not_count_again() {
        let mut sketch = KeySketch::default();
        add_all(&mut sketch, 0..10_000);

        let mut other = KeySketch::default();
        add_all(&mut other, 10_000..20_000);
        sketch.merge(&other);

        assert_eq!(add_all(&mut sketch, 0..20_000), 0);
    }
}
