//! Exponential backoff with jitter, for all retries outside the deterministic core.
//!
//! A [`Backoff`] only computes delays. The caller decides what is safe to retry, and for how long. A
//! [`LoadShedder`] or a [`ConcurrencyWindow`] says when a request should not even start.

mod limiter;

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

pub use limiter::{ConcurrencyWindow, InFlight, LoadShedder, RequestId};

/// A sequence of delays that double up to a maximum.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// For a job that waits for an unavailable cluster, such as an import, a mirror or a backup.
    pub const JOB: Self = Self::new(Duration::from_millis(100), Duration::from_secs(1));

    /// Creates a backoff. If `first` exceeds `max`, the delays do not grow.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, failures: 0 }
    }

    /// Counts a failure, and returns the [`jittered`] delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = jittered(self.ceiling());
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Returns the upper bound of the next delay.
    #[must_use]
    pub fn ceiling(&self) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(self.failures)).min(self.max).max(self.first)
    }

    /// Returns the number of failures since the last reset.
    #[must_use]
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns to the first delay, after a success.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns a random duration between half of `time` and `time`, so that clients do not act in step.
#[must_use]
pub fn jittered(time: Duration) -> Duration {
    let random = RandomState::new().hash_one(()) as u16;
    time - time / 2 / u32::from(u16::MAX) * u32::from(random)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delays_double_up_to_the_maximum_and_are_jittered() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        let mut delays = BTreeSet::new();
        for seconds in [1, 2, 4].into_iter().chain([5; 100]) {
            let delay = backoff.next_delay();
            assert!((seconds * SECOND / 2..=seconds * SECOND).contains(&delay), "{delay:?}");
            delays.insert(delay);
        }
        assert!(delays.len() > 50);
        backoff.reset();
        assert_eq!(backoff.ceiling(), SECOND);
    }

    #[test]
    fn the_first_delay_may_exceed_the_maximum() {
        assert!(Backoff::new(Duration::MAX, SECOND).next_delay() >= Duration::MAX / 2);
    }
}
