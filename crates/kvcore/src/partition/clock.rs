//! A partition's time: the wall clock plus a replicated offset.
//!
//! Partition time never goes back, because expired keys would reappear. When the wall clock steps
//! back, the offset grows by the same amount, so the time keeps advancing at the monotonic rate.
//! Stored expiry times are in partition time. Clients send and receive wall time, which is
//! translated with the offset.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::{Record, RecordHead};

/// The assumed bound on wall clock differences between leaders. The offset ignores smaller
/// differences.
pub const JITTER_MS: u64 = 1000;

/// How far a partition's time is ahead of the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClockOffset {
    pub ahead_ms: u64,
    /// When the offset last grew, in Unix milliseconds of wall time, or 0 if there is no offset.
    pub since_ms: u64,
}

impl ClockOffset {
    /// Converts partition time to wall time. `u64::MAX` means never and is unchanged.
    #[must_use]
    pub fn to_wall(self, at_ms: u64) -> u64 {
        if at_ms == u64::MAX { at_ms } else { at_ms.saturating_sub(self.ahead_ms) }
    }

    /// Converts wall time to partition time.
    #[must_use]
    pub fn to_partition(self, at_ms: u64) -> u64 {
        at_ms.saturating_add(self.ahead_ms)
    }

    /// Converts a stored record's expiry time to wall time, as clients see it.
    #[must_use]
    pub fn record_to_wall(self, record: Record) -> Record {
        Record { expires_at_ms: record.expires_at_ms.map(|at_ms| self.to_wall(at_ms)), ..record }
    }

    /// Converts a record head's expiry time to wall time.
    #[must_use]
    pub fn head_to_wall(self, head: RecordHead) -> RecordHead {
        RecordHead { expires_at_ms: head.expires_at_ms.map(|at_ms| self.to_wall(at_ms)), ..head }
    }

    /// Converts an encoded record's expiry time to wall time. Bytes that cannot be decoded are
    /// returned unchanged.
    #[must_use]
    pub fn encoded_to_wall(self, stored: Bytes) -> Bytes {
        if self.ahead_ms == 0 {
            return stored;
        }
        match Record::decode(stored.clone()) {
            Ok(record) if record.expires_at_ms.is_some() => self.record_to_wall(record).encode(),
            Ok(_) | Err(_) => stored,
        }
    }
}

/// The time that a log entry carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryTime {
    /// The partition's time in Unix milliseconds, or 0 if the leader did not know it.
    pub clock_ms: u64,
    /// How far `clock_ms` is ahead of the wall clock.
    pub ahead_ms: u64,
}

impl EntryTime {
    /// Returns the next entry time, given the current wall time. `elapsed_ms` is the monotonic time
    /// since `self`, which only the leader that produced `self` knows.
    #[must_use]
    pub fn next(self, wall_ms: u64, elapsed_ms: Option<u64>) -> Self {
        let by_wall = wall_ms.saturating_add(self.ahead_ms);
        let by_monotonic = self.clock_ms.saturating_add(elapsed_ms.unwrap_or(0));
        let stepped_back = by_wall.saturating_add(JITTER_MS) < self.clock_ms;
        // A new leader cannot distinguish a forward step from idle time. It assumes a step only if
        // that cancels the offset, so that correcting a clock expires no keys.
        let stepped_forward = by_wall > by_monotonic.saturating_add(JITTER_MS)
            && (elapsed_ms.is_some() || wall_ms.saturating_add(JITTER_MS) >= self.clock_ms);
        let ahead_ms = match stepped_back || stepped_forward {
            true => Some(by_monotonic.saturating_sub(wall_ms)).filter(|it| *it > JITTER_MS),
            false => Some(self.ahead_ms),
        };
        let ahead_ms = ahead_ms.unwrap_or(0);
        Self { clock_ms: wall_ms.saturating_add(ahead_ms), ahead_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;
    const DAY: u64 = 24 * HOUR;

    #[test]
    fn the_offset_absorbs_only_steps_of_the_wall_clock() {
        let in_sync = EntryTime { clock_ms: NOON, ahead_ms: 0 };
        let ahead = EntryTime { clock_ms: NOON + DAY, ahead_ms: DAY };
        let cases = [
            ("jitter", in_sync, NOON - 900, Some(5), 0),
            ("a step forward without an offset", in_sync, NOON + DAY, Some(5), 0),
            ("a step back", in_sync, NOON - DAY + 50, Some(50), DAY),
            ("a step back, seen by a new leader", in_sync, NOON - DAY, None, DAY),
            ("jitter while ahead", ahead, NOON + 900, Some(5), DAY),
            ("an idle hour", ahead, NOON + HOUR, Some(HOUR), DAY),
            ("an idle hour, seen by a new leader", ahead, NOON + HOUR, None, DAY),
            ("an hour forward", ahead, NOON + HOUR, Some(0), DAY - HOUR),
            ("a day forward", ahead, NOON + DAY, Some(0), 0),
            ("a day forward, seen by a new leader", ahead, NOON + DAY + HOUR, None, 0),
        ];
        for (case, last, wall_ms, elapsed_ms, ahead_ms) in cases {
            let want = EntryTime { clock_ms: wall_ms + ahead_ms, ahead_ms };
            assert_eq!(last.next(wall_ms, elapsed_ms), want, "{case}");
        }
    }
}
