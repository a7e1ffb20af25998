//! Routing metrics: the latency of ring lookups, and the number of forwarded and misrouted
//! requests.
//!
//! A request is misrouted if it first goes to a node that is not the leader. That is rare unless
//! routes are outdated.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metrics::{Counter, Histogram, counter, histogram};

/// With fewer requests than this, the misrouted share is not meaningful.
const ROUTED_MIN: u64 = 50;

/// Only one in this many ring lookups is timed, because reading the clock costs as much as a
/// lookup.
const SAMPLE_EVERY: u32 = 64;

thread_local! {
    static LOOKUPS: Cell<u32> = const { Cell::new(0) };
}

/// Metrics for ring lookups and for routed requests. Reads served on the local fast path are not
/// counted.
#[derive(Debug)]
pub(super) struct RouteCounts {
    routed: AtomicU64,
    misrouted: AtomicU64,
    forwarded_total: Counter,
    misrouted_total: Counter,
    lookups: Histogram,
}

impl Default for RouteCounts {
    fn default() -> Self {
        Self {
            routed: AtomicU64::new(0),
            misrouted: AtomicU64::new(0),
            forwarded_total: counter!("ringkv_forwarded_requests_total"),
            misrouted_total: counter!("ringkv_misrouted_requests_total"),
            lookups: histogram!("ringkv_ring_lookup_duration_seconds"),
        }
    }
}

impl RouteCounts {
    /// Counts a client request that was served.
    pub fn note(&self, is_misrouted: bool, is_forwarded: bool) {
        self.routed.fetch_add(1, Ordering::Relaxed);
        if is_forwarded {
            self.forwarded_total.increment(1);
        }
        if is_misrouted {
            self.misrouted.fetch_add(1, Ordering::Relaxed);
            self.misrouted_total.increment(1);
        }
    }

    /// Returns the share of requests misrouted since the last call, per mille.
    pub fn take_per_mille(&self) -> u32 {
        let misrouted = self.misrouted.swap(0, Ordering::Relaxed);
        let routed = self.routed.swap(0, Ordering::Relaxed).max(misrouted);
        if routed < ROUTED_MIN {
            return 0;
        }
        u32::try_from(misrouted.saturating_mul(1000) / routed).unwrap_or(1000)
    }

    /// Runs a ring lookup, and samples its latency.
    pub fn time<T>(&self, lookup: impl FnOnce() -> T) -> T {
        let number = LOOKUPS.get();
        LOOKUPS.set(number.wrapping_add(1));
        if !number.is_multiple_of(SAMPLE_EVERY) {
            return lookup();
        }
        let began = Instant::now();
        let found = lookup();
        self.lookups.record(began.elapsed().as_secs_f64());
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_misrouted_share_covers_the_requests_since_the_last_call() {
        let counts = RouteCounts::default();
        for number in 0..100 {
            counts.note(number % 10 == 0, false);
        }
        assert_eq!(counts.take_per_mille(), 100);
        assert_eq!(counts.take_per_mille(), 0);
        counts.note(true, true);
        assert_eq!(counts.take_per_mille(), 0, "one request is too small a sample");
    }
}
