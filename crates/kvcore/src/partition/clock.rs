//! A partition's time, in which expiry times are stored.
//!
//! It never goes back, because expired keys would reappear. It follows the
//! cluster's timeline, so it does not jump either. Clients send and receive wall time, which is
//! translated with a replicated offset. A step of the wall time changes only that offset.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::{Record, RecordHead};
use crate::clocks::{ClusterTime, JITTER_MS, TimeCheckpoint, TimelineId};

/// Two timelines that both started from correct clocks differ by less than this.
const SAME_TIME_MS: u64 = 250;

/// How far a partition's time is ahead of the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClockOffset {
    /// Can be negative.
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
    /// The partition's time at which it last left out a gap that it could not measure. The TTLs that it had
    /// then are longer by that gap. It is 0 if the partition had none, but the wall clocks were behind.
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
    /// Returns this time as a reading of its timeline.
    pub(crate) fn timeline_ms(self) -> Option<u64> {
        Some(self.clock_ms.saturating_sub_signed(self.base?.ahead_ms))
    }

    /// Returns whether this time is well ahead of a node's reading of the same timeline.
    pub(crate) fn is_ahead_of(self, cluster: ClusterTime) -> bool {
        self.base.is_some_and(|base| base.timeline == cluster.timeline)
            && self.timeline_ms() > Some(cluster.timeline_ms.saturating_add(JITTER_MS))
    }

    /// Moves the base of a time that has lagged behind its timeline, so that the next time runs on from it.
    pub(crate) fn lagging_by(self, lag_ms: u64) -> Self {
        let base = self.base.map(|base| TimeBase {
            timeline: base.timeline,
            ahead_ms: base.ahead_ms.saturating_sub_unsigned(lag_ms),
            skipped_gap_at_ms: (lag_ms > JITTER_MS)
                .then_some(self.clock_ms)
                .or(base.skipped_gap_at_ms),
        });
        Self { base, ..self }
    }

    /// Returns the next entry time on the cluster's timeline. `has_deadlines` tells whether anything in
    /// the partition could end early.
    pub(crate) fn next(self, cluster: ClusterTime, has_deadlines: bool) -> Self {
        let (time_ms, skipped_gap_at_ms) = match self.base {
            Some(base) if base.timeline == cluster.timeline => {
                let time_ms = cluster.timeline_ms.saturating_add_signed(base.ahead_ms);
                let skipped_at_ms = self.is_ahead_of(cluster).then_some(self.clock_ms);
                (time_ms, skipped_at_ms.or(base.skipped_gap_at_ms))
            }
            Some(_) | None => {
                let (time_ms, skipped_at_ms) = self.on_new_timeline(cluster, has_deadlines);
                let is_wall_behind =
                    cluster.wall_ms.saturating_add(JITTER_MS) < cluster.timeline_ms;
                (time_ms, skipped_at_ms.or(is_wall_behind.then_some(0)))
            }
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

        // All nodes have stopped, and only wall clocks can tell for how long. If these were behind, they
        // may have been corrected meanwhile.
        let error_ms = self.wall_error_ms(base, cluster.stopped_after);
        let by_wall_ms = by_wall_ms.saturating_sub(error_ms);
        if !has_deadlines {
            return (by_wall_ms, None);
        }

        let stopped_ms =
            cluster.stopped_after.map(|it| it.timeline_ms.saturating_add_signed(base.ahead_ms));
        let known_ms = stopped_ms.unwrap_or(0).max(self.clock_ms);
        let is_plausible = by_wall_ms.saturating_add(JITTER_MS) >= known_ms;
        // An error that has appeared during an earlier stop is larger than it seems, by that downtime.
        let is_error_known = error_ms == 0 || base.skipped_gap_at_ms.is_none();
        if cluster.is_wall_trusted && is_plausible && is_error_known {
            (by_wall_ms, (error_ms > 0).then_some(by_wall_ms))
        } else {
            (known_ms, Some(known_ms))
        }
    }

    /// Returns how far the wall time in this entry is known to be behind: behind the partition's time, behind
    /// its timeline, or behind the wall clocks at the checkpoint.
    fn wall_error_ms(self, base: TimeBase, checkpoint: Option<TimeCheckpoint>) -> u64 {
        let offset_ms = self.ahead_ms.saturating_sub(base.ahead_ms);
        let stored_offset_ms = checkpoint.map_or(0, |it| difference(it.timeline_ms, it.wall_ms));
        let error_ms = self.ahead_ms.max(offset_ms.saturating_sub(stored_offset_ms.min(0)));
        u64::try_from(error_ms).ok().filter(|error_ms| *error_ms > JITTER_MS).unwrap_or(0)
    }
}

fn difference(one_ms: u64, other_ms: u64) -> i64 {
    let limit = if one_ms > other_ms { i64::MAX } else { i64::MIN };
    one_ms.checked_signed_diff(other_ms).unwrap_or(limit)
}

#[cfg(test)]
mod tests;
