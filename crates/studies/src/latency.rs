//! Measures the time of a lookup on this machine.

use std::hint::black_box;
use std::time::{Duration, Instant};

/// Minimum duration of a round, so that the cost of reading the clock is negligible.
const ROUND: Duration = Duration::from_millis(8);
/// Number of rounds. The fastest round counts, because noise can only make a round slower.
const ROUNDS: usize = 5;

/// Returns the nanoseconds per lookup, excluding hashing, or zero if `hashes` is empty.
pub fn nanoseconds<T>(hashes: &[u64], lookup: impl Fn(u64) -> T) -> f64 {
    if hashes.is_empty() {
        return 0.0;
    }
    let round = || {
        let start = Instant::now();
        let mut lookups = 0_usize;
        while start.elapsed() < ROUND {
            for hash in hashes {
                black_box(lookup(black_box(*hash)));
            }
            lookups += hashes.len();
        }
        start.elapsed().as_secs_f64() * 1e9 / lookups as f64
    };
    (0..ROUNDS).map(|_| round()).fold(f64::INFINITY, f64::min)
}

/// Returns hashes to look up, spread over the whole hash space.
pub fn hashes(seed: u64) -> Vec<u64> {
    (0..1 << 12_u64).map(|number| placement::key_hash(&(seed ^ number).to_le_bytes())).collect()
}
