//! Tracks deletions that have not been compacted yet, and decides when a compaction is worth its
//! cost.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use placement::PartitionId;

use crate::options::BASE_LEVEL_BYTES;

/// A burst of deletions has ended after a pause of this length.
const PAUSE: Duration = Duration::from_millis(1500);
/// How often continuous deletions are considered for a flush, and for a compaction on a disk that is
/// short of space.
pub(super) const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
/// How often continuous deletions are considered for a compaction.
pub(super) const COMPACT_INTERVAL: Duration = Duration::from_secs(60);
/// Continuous deletions below this rate are a trickle.
const TRICKLE_PER_SECOND: u64 = 500;
/// Fewer tombstones never justify a flush. A listing skips this many in a quarter of a millisecond.
pub(super) const TOMBSTONES_MIN: u64 = 1000;
/// Once listings have skipped this many tombstones in all, a flush is due whatever it costs.
pub(super) const SKIPPED_TOMBSTONES_MAX: u64 = 10_000;
/// Bytes that may be rewritten per byte that is expected to be freed.
const REWRITTEN_PER_BYTE_FREED: u64 = 8;
/// Additional bytes per second that may be rewritten, since a deleted value may be far larger than
/// the average.
const ALLOWANCE_PER_SECOND: u64 = 256 << 10;
/// Enough for an occasional burst of deletions to rewrite the base level.
const ALLOWANCE_MAX: u64 = 2 * BASE_LEVEL_BYTES;

/// Deletions of user keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Deletions {
    pub partitions: BTreeSet<PartitionId>,
    pub count: u64,
    /// The number and the bytes of the values that were written since the first deletion.
    puts: (u64, u64),
    period: Option<Period>,
}

/// Deletions without a pause between them.
#[derive(Clone, Copy, Debug)]
struct Period {
    first: Instant,
    last: Instant,
    count: u64,
}

/// How deletions have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pattern {
    /// They have paused, or they are many.
    Burst,
    /// They are few and never pause, as when sessions expire. The survey reclaims their space.
    Trickle,
}

impl Deletions {
    pub fn record(&mut self, count: u64, now: Instant) {
        self.count += count;
        let current = self.period.filter(|it| now.saturating_duration_since(it.last) < PAUSE);
        let period = current.unwrap_or(Period { first: now, last: now, count: 0 });
        self.period =
            Some(Period { last: period.last.max(now), count: period.count + count, ..period });
    }

    pub fn record_puts(&mut self, count: u64, bytes: u64) {
        if self.count > 0 {
            self.puts = (self.puts.0 + count, self.puts.1 + bytes);
        }
    }

    /// Returns the pattern once the deletions have paused, or have lasted for `wait_max`. A trickle is
    /// reported once for each such period.
    pub fn review(&mut self, wait_max: Duration, now: Instant) -> Option<Pattern> {
        let period = self.period.as_mut()?;
        if now - period.last >= PAUSE {
            return Some(Pattern::Burst);
        }

        let length = now - period.first;
        if length < wait_max {
            None
        } else if period.count >= TRICKLE_PER_SECOND * length.as_secs() {
            Some(Pattern::Burst)
        } else {
            *period = Period { first: now, count: 0, ..*period };
            Some(Pattern::Trickle)
        }
    }

    /// Estimates the bytes of the deleted values, given the size of the average stored value. Keys that
    /// are written as fast as they are deleted are short-lived, and may be far smaller than that.
    pub fn freed_bytes(&self, average_bytes: u64) -> u64 {
        let (puts, put_bytes) = self.puts;
        let replaced = puts.min(self.count);
        let replaced_bytes = average_bytes.min(put_bytes / puts.max(1));
        (replaced * replaced_bytes)
            .saturating_add((self.count - replaced).saturating_mul(average_bytes))
    }
}

/// A token bucket that limits the writes of the flushes and compactions triggered by deletions.
#[derive(Debug)]
pub(super) struct Allowance {
    bytes: u64,
    at: Instant,
}

impl Allowance {
    pub fn new(now: Instant) -> Self {
        Self { bytes: ALLOWANCE_MAX, at: now }
    }

    /// Returns whether `rewritten` bytes may be rewritten to free about `freed` bytes. If so,
    /// charges the allowance.
    pub fn take(&mut self, rewritten: u64, freed: u64, now: Instant) -> bool {
        let seconds = (now - self.at).as_secs();
        self.at += Duration::from_secs(seconds);
        self.bytes = (self.bytes + seconds * ALLOWANCE_PER_SECOND).min(ALLOWANCE_MAX);
        let unearned = rewritten.saturating_sub(freed.saturating_mul(REWRITTEN_PER_BYTE_FREED));
        self.bytes.checked_sub(unearned).map(|left| self.bytes = left).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const GIB: u64 = 1 << 30;

    /// Deletes keys once a second for `seconds`, and returns the result of each review.
    fn reviews(deletions: &mut Deletions, start: Instant, rate: u64, seconds: u32) -> Vec<Pattern> {
        let step = |second| {
            deletions.record(rate, start + second * SECOND);
            deletions.review(FLUSH_INTERVAL, start + second * SECOND)
        };
        (0..=seconds).filter_map(step).collect()
    }

    #[test]
    fn deletions_are_a_burst_after_a_pause_or_at_a_high_rate() {
        let start = Instant::now();
        let mut deletions = Deletions::default();
        assert_eq!(deletions.review(FLUSH_INTERVAL, start + 3600 * SECOND), None);
        assert_eq!(reviews(&mut deletions, start, 150, 30), [Pattern::Trickle; 3]);
        assert_eq!(reviews(&mut deletions, start + 31 * SECOND, 1000, 9), [Pattern::Burst]);

        let later = start + 3600 * SECOND;
        assert_eq!(reviews(&mut deletions, later, 1, 1), []);
        assert_eq!(deletions.review(FLUSH_INTERVAL, later + 3 * SECOND), Some(Pattern::Burst));
    }

    #[test]
    fn short_lived_keys_count_with_their_own_size() {
        let mut deletions = Deletions::default();
        deletions.record_puts(1000, 1 << 30);
        deletions.record(100, Instant::now());
        assert_eq!(deletions.freed_bytes(16_000), 1_600_000);
        deletions.record_puts(99, 9900);
        assert_eq!(deletions.freed_bytes(16_000), 9900 + 16_000);
    }

    #[test]
    fn few_deletions_cause_a_bounded_rate_of_writes_and_many_are_always_compacted() {
        let start = Instant::now();
        let mut allowance = Allowance::new(start);
        assert!(!allowance.take(600 * GIB, 1000, start));
        assert!(allowance.take(GIB / 2, 0, start));
        assert!(!allowance.take(GIB / 4, 0, start + 1000 * SECOND));
        assert!(allowance.take(GIB / 4, 0, start + 1024 * SECOND));
        assert!(allowance.take(600 * GIB, 75 * GIB, start + 1024 * SECOND));
    }
}
