//! A partition's time, in which expiry times are stored.
//!
//! It never goes back, because expired keys would reappear. From feature level 18 it follows the
//! cluster's timeline, so it does not jump either. Clients send and receive wall time, which is
//! translated with a replicated offset. A step of the wall time changes only that offset.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::{Record, RecordHead};
use crate::clocks::{ClusterTime, JITTER_MS, TimelineId};

/// Two timelines that both started from correct clocks differ by less than this.
const SAME_TIME_MS: u64 = 250;

/// How far a partition's time is ahead of the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClockOffset {
    /// Can be negative from feature level 18.
    pub ahead_ms: i64,
    /// When the offset last grew, in Unix milliseconds of wall time, or 0 if there is no offset.
    pub since_ms: u64,
}

impl ClockOffset {
    /// Converts partition time to wall time. 0 means unset and `u64::MAX` means never, so both are
    /// unchanged.
    #[must_use]
    pub fn to_wall(self, at_ms: u64) -> u64 {
        match at_ms {
            0 | u64::MAX => at_ms,
            _ => at_ms.saturating_sub_signed(self.ahead_ms),
        }
    }

    /// Converts wall time to partition time.
    #[must_use]
    pub fn to_partition(self, at_ms: u64) -> u64 {
        if at_ms == u64::MAX { at_ms } else { at_ms.saturating_add_signed(self.ahead_ms) }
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

/// Ties a partition's time to a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimeBase {
    pub timeline: TimelineId,
    /// How far the partition's time is ahead of the timeline.
    pub ahead_ms: i64,
    /// The partition's time at which it took up this timeline, if it could not tell how much time had
    /// passed before. The TTLs that it had then are longer by that gap.
    pub skipped_gap_at_ms: Option<u64>,
}

/// The time that a log entry carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryTime {
    /// The partition's time in Unix milliseconds, or 0 if the leader did not know it.
    pub clock_ms: u64,
    /// How far `clock_ms` is ahead of the wall clock.
    pub ahead_ms: i64,
    pub base: Option<TimeBase>,
}

impl EntryTime {
    /// Returns the next entry time on the cluster's timeline. `has_deadlines` tells whether anything in
    /// the partition could end early.
    pub(crate) fn next(self, cluster: ClusterTime, has_deadlines: bool) -> Self {
        let (time_ms, skipped_gap_at_ms) = match self.base {
            Some(base) if base.timeline == cluster.timeline => {
                (cluster.timeline_ms.saturating_add_signed(base.ahead_ms), base.skipped_gap_at_ms)
            }
            Some(_) | None => self.on_new_timeline(cluster, has_deadlines),
        };

        // Leaders differ a little, and the time then briefly stands still. Otherwise it must run on.
        let is_behind = time_ms.saturating_add(JITTER_MS) < self.clock_ms;
        let time_ms = if is_behind { self.clock_ms } else { time_ms };

        let ahead_ms = difference(time_ms, cluster.timeline_ms);
        Self {
            clock_ms: time_ms.max(self.clock_ms),
            ahead_ms: difference(time_ms, cluster.wall_ms),
            base: Some(TimeBase { timeline: cluster.timeline, ahead_ms, skipped_gap_at_ms }),
        }
    }

    /// Returns the time of a partition that has followed another timeline or none, and again if that
    /// leaves out a gap.
    fn on_new_timeline(self, cluster: ClusterTime, has_deadlines: bool) -> (u64, Option<u64>) {
        let by_wall_ms = cluster.wall_ms.saturating_add_signed(self.ahead_ms);
        let Some(base) = self.base else { return (by_wall_ms, None) };

        // The other timeline is still running: two parts of the cluster have met.
        if let Some(followed_ms) = cluster.followed_ms {
            let measured_ms = followed_ms.saturating_add_signed(base.ahead_ms);
            let keeps_offset = measured_ms.abs_diff(by_wall_ms) <= SAME_TIME_MS;
            return (if keeps_offset { by_wall_ms } else { measured_ms }, base.skipped_gap_at_ms);
        }

        // All nodes have stopped, and only wall clocks can tell for how long.
        let stopped_ms = cluster.stopped_after_ms.map(|it| it.saturating_add_signed(base.ahead_ms));
        let known_ms = stopped_ms.unwrap_or(0).max(self.clock_ms);
        let is_plausible = by_wall_ms.saturating_add(JITTER_MS) >= known_ms;
        if !has_deadlines || (cluster.is_wall_trusted && is_plausible) {
            (by_wall_ms, None)
        } else {
            (known_ms, Some(known_ms))
        }
    }

    /// Returns the next entry time before feature level 18, given the current wall time. `elapsed_ms` is
    /// the monotonic time since `self`, which only the leader that produced `self` knows.
    #[must_use]
    pub fn next_by_wall(self, wall_ms: u64, elapsed_ms: Option<u64>) -> Self {
        let by_wall = wall_ms.saturating_add_signed(self.ahead_ms);
        let by_monotonic = self.clock_ms.saturating_add(elapsed_ms.unwrap_or(0));
        let stepped_back = by_wall.saturating_add(JITTER_MS) < self.clock_ms;
        // A new leader cannot distinguish a forward step from idle time. It assumes a step only if
        // that cancels the offset, so that correcting a clock expires no keys.
        let stepped_forward = by_wall > by_monotonic.saturating_add(JITTER_MS)
            && (elapsed_ms.is_some() || wall_ms.saturating_add(JITTER_MS) >= self.clock_ms);
        let ahead_ms = match stepped_back || stepped_forward {
            true if by_monotonic > wall_ms.saturating_add(JITTER_MS) => {
                difference(by_monotonic, wall_ms)
            }
            true => 0,
            false => self.ahead_ms,
        };
        Self { clock_ms: wall_ms.saturating_add_signed(ahead_ms), ahead_ms, base: None }
    }
}

fn difference(one_ms: u64, other_ms: u64) -> i64 {
    let limit = if one_ms > other_ms { i64::MAX } else { i64::MIN };
    one_ms.checked_signed_diff(other_ms).unwrap_or(limit)
}

#[cfg(test)]
mod tests;
