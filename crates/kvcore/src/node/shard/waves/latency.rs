//! How long writes may wait for a wave.
//!
//! While the CPUs are the bottleneck, a write that does not wait here waits in some other queue. While the network
//! or the disk is, waiting only adds latency. The two differ in how far a typical commit is slower than the fastest.

use std::time::Duration;

use crate::time::Time;

/// The wait that needs no evidence of queueing, for each write of the wave and in total.
const BASE_PER_WRITE: Duration = Duration::from_micros(100);
const BASE_MAX: Duration = Duration::from_millis(1);
/// The longest wait, for each write of the wave and in total.
const WAIT_PER_WRITE: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_millis(20);
/// Leaves room for a wave's own round trip, for its clients' return, and for waves that are slower than most.
const QUEUEING_FACTOR: u32 = 6;

/// The fastest commit is that of the current window and the one before.
const WINDOW: Duration = Duration::from_secs(2);
/// A sample's share of the typical latency is one in this many.
const SMOOTHING: u32 = 8;

/// The recent times from a proposal to its commit.
#[derive(Debug, Default)]
pub(super) struct CommitLatency {
    typical: Duration,
    /// In the current window, and in the one before.
    fastest: [Duration; 2],
    window_end: Time,
}

impl CommitLatency {
    pub fn note(&mut self, latency: Duration, now: Time) {
        if self.window_end == Time::ZERO || now >= self.window_end + WINDOW {
            *self = Self { typical: latency, fastest: [latency; 2], window_end: now + WINDOW };
        } else if now >= self.window_end {
            self.fastest = [latency, self.fastest[0]];
            self.window_end = now + WINDOW;
        }

        self.fastest[0] = self.fastest[0].min(latency);
        self.typical = (self.typical * (SMOOTHING - 1) + latency) / SMOOTHING;
    }

    /// Returns the longest wait for a wave of this many writes.
    pub fn wait_max(&self, writes: usize) -> Duration {
        let writes = u32::try_from(writes).unwrap_or(u32::MAX);
        let base = (BASE_PER_WRITE * writes).min(BASE_MAX);

        // Without any queue for a CPU, a commit that just misses a sync takes twice the least time.
        let fastest = self.fastest[0].min(self.fastest[1]);
        let queueing = self.typical.saturating_sub(2 * fastest);

        (queueing * QUEUEING_FACTOR).clamp(base, (WAIT_PER_WRITE * writes).min(WAIT_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notes commits that take these times in turn, for five seconds from `start_seconds`.
    fn note_all(latency: &mut CommitLatency, milliseconds: &[u64], start_seconds: u64) {
        let start = Time::ZERO + Duration::from_secs(start_seconds);
        for (step, took) in (0..500).zip(milliseconds.iter().cycle()) {
            latency.note(Duration::from_millis(*took), start + Duration::from_millis(10) * step);
        }
    }

    fn after(milliseconds: &[u64]) -> CommitLatency {
        let mut latency = CommitLatency::default();
        note_all(&mut latency, milliseconds, 0);
        latency
    }

    #[test]
    fn distant_zones_and_slow_syncs_allow_only_the_base_wait() {
        for milliseconds in [[30, 31, 33], [20, 30, 40]] {
            assert_eq!(after(&milliseconds).wait_max(100), BASE_MAX);
            assert_eq!(after(&milliseconds).wait_max(2), 2 * BASE_PER_WRITE);
        }
    }

    #[test]
    fn queueing_allows_a_longer_wait_that_follows_the_size_of_the_wave() {
        let latency = after(&[1, 9, 9, 9]);
        assert_eq!(latency.wait_max(0), Duration::ZERO);
        assert_eq!(latency.wait_max(3), 3 * WAIT_PER_WRITE);
        assert_eq!(latency.wait_max(100), WAIT_MAX);
    }

    #[test]
    fn a_disk_that_has_become_slow_is_soon_no_longer_taken_for_queueing() {
        let mut latency = after(&[1]);
        note_all(&mut latency, &[20, 30], 5);
        assert_eq!(latency.wait_max(100), BASE_MAX);
    }
}
