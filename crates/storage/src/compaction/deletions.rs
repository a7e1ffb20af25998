//! Tracks deletions that have not been compacted yet, and decides when a compaction is worth its
//! cost.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use placement::PartitionId;

/// A burst of deletions has ended after a pause of this length.
const PAUSE: Duration = Duration::from_millis(1500);
/// Flush interval under continuous deletions. Also the compaction interval on a disk that is short
/// of space.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum compaction interval under continuous deletions.
const COMPACT_INTERVAL: Duration = Duration::from_secs(60);
/// The number of tombstones in the memtables that justifies a flush. A listing skips this many in a
/// quarter of a millisecond.
pub(super) const TOMBSTONES_MIN: u64 = 1000;
/// Bytes that may be rewritten per byte that is expected to be freed.
const REWRITTEN_PER_BYTE_FREED: u64 = 8;
/// Additional bytes per second that may be rewritten, since a deleted value may be far larger than
/// the average.
const ALLOWANCE_PER_SECOND: u64 = 1 << 20;
const ALLOWANCE_MAX: u64 = 2 << 30;

/// Deletions of user keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Deletions {
    pub partitions: BTreeSet<PartitionId>,
    pub count: u64,
    /// The times of the first and the last deletion.
    times: Option<(Instant, Instant)>,
}

impl Deletions {
    pub fn record(&mut self, count: u64, now: Instant) {
        self.count += count;
        self.times = Some((self.times.map_or(now, |(first, _)| first), now));
    }

    /// Returns whether these tombstones should be flushed from the memtables.
    pub fn want_flush(&self, now: Instant) -> bool {
        self.count >= TOMBSTONES_MIN && self.have_settled(now, FLUSH_INTERVAL)
    }

    /// Whether it is time to consider a compaction.
    pub fn want_compaction(&self, now: Instant, is_short_of_space: bool) -> bool {
        self.have_settled(now, if is_short_of_space { FLUSH_INTERVAL } else { COMPACT_INTERVAL })
    }

    fn have_settled(&self, now: Instant, wait_max: Duration) -> bool {
        self.times.is_some_and(|(first, last)| now - last >= PAUSE || now - first >= wait_max)
    }
}

/// A token bucket that limits the writes of compactions triggered by deletions.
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

    #[test]
    fn deletions_are_compacted_after_a_pause_and_also_if_they_never_pause() {
        let start = Instant::now();
        let mut deletions = Deletions::default();
        assert!(!deletions.want_compaction(start + 3600 * SECOND, true));
        deletions.record(1, start);
        assert!(!deletions.want_compaction(start + SECOND, false));
        assert!(deletions.want_compaction(start + 2 * SECOND, false));
        assert!(!deletions.want_flush(start + 2 * SECOND), "one tombstone slows no listing");
        let now = start + 10 * SECOND;
        deletions.record(TOMBSTONES_MIN, now);
        assert!(deletions.want_flush(now) && deletions.want_compaction(now, true));
        assert!(!deletions.want_compaction(now, false));
    }

    #[test]
    fn few_deletions_cause_a_bounded_rate_of_writes_and_many_are_always_compacted() {
        let start = Instant::now();
        let mut allowance = Allowance::new(start);
        assert!(!allowance.take(600 * GIB, 1000, start));
        assert!(allowance.take(2 * GIB, 0, start));
        assert!(!allowance.take(GIB, 0, start + 1000 * SECOND));
        assert!(allowance.take(GIB, 0, start + 1024 * SECOND));
        assert!(allowance.take(600 * GIB, 75 * GIB, start + 1024 * SECOND));
    }
}
