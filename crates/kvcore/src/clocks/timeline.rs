//! The cluster's monotonic time.
//!
//! A timeline starts at the wall time, travels in node heartbeats, and lasts as long as any node that
//! follows it. Each node advances it by its monotonic clock, and stays with the median of its peers, so
//! one clock with a wrong rate has no effect. Wall clocks cannot make it jump: when the wall time
//! steps, only the timeline's offset changes.
//!
//! A timeline never starts before a time that its node has recorded. So a positive offset means that the
//! wall clocks are behind what they have shown before, even across a stop of all nodes.
//!
//! Parts of a cluster that start apart have different timelines. When they meet, the lowest ID wins.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::pauses::PauseRecord;
use super::votes::Votes;
use super::{FORWARD_STEP_DELAY, JITTER_MS, ROUND, SHIFT_MS, ahead_of, millis, reading_at};
use crate::time::Time;

/// A timeline moves toward the wall clocks by one millisecond in this time, which is the 500 ppm at
/// which NTP slews. Drift then never changes the offset, and with it every expiry time that clients see.
const SLEW_INTERVAL: Duration = Duration::from_secs(2);

/// Offsets are multiples of this, so that nodes that measure a step at the same time get the same offset,
/// and clocks that return after a jump leave none behind. Slewing removes the rest.
const OFFSET_UNIT_MS: i128 = 200;

/// Identifies a timeline. With correct clocks, an older timeline has a lower ID.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TimelineId {
    /// In Unix milliseconds.
    pub started_ms: u64,
    pub nonce: u64,
}

/// How far a timeline is ahead of the wall time. Nodes keep the greatest value that they hear of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct WallOffset {
    version: u64,
    ahead_ms: i64,
    /// Whether a majority of all wall clocks has ever agreed with it.
    is_confirmed: bool,
}

/// A node's reading of its timeline, in a heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineSample {
    pub id: TimelineId,
    pub(super) timeline_ms: u64,
    offset: WallOffset,
}

/// A reading of the cluster's time that a node has stored. After a stop of all nodes, it shows how much
/// time had passed for idle partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeCheckpoint {
    pub timeline: TimelineId,
    pub timeline_ms: u64,
    /// Includes a step forward that the cluster has not accepted yet.
    pub wall_ms: u64,
}

/// What a partition's leader needs to advance the partition's time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterTime {
    pub timeline: TimelineId,
    pub timeline_ms: u64,
    pub wall_ms: u64,
    /// The time on the timeline that the partition has followed so far, if this node has met it.
    pub followed_ms: Option<u64>,
    /// The last reading of the partition's timeline that this node stored before it restarted.
    pub stopped_after: Option<TimeCheckpoint>,
    /// Whether the wall time may measure how long the cluster was stopped.
    pub is_wall_trusted: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Timeline {
    id: TimelineId,
    ahead_ms: i128,
    offset: WallOffset,
    /// The offset that a majority of the wall clocks calls for instead, and since when they differ.
    disputed: Option<(i64, Time)>,
    /// The previous offset, and when it was replaced.
    previous: Option<(i64, Time)>,
    slewed_at: Time,
    pauses: PauseRecord,
}

impl Timeline {
    /// Starts a timeline at the wall time, or at the time in its ID if the wall time is behind that.
    pub fn start(id: TimelineId, wall_ahead_ms: i128, now: Time) -> Self {
        let behind_ms = ahead_of(id.started_ms, now) - wall_ahead_ms;
        let ahead_ms = if behind_ms > i128::from(JITTER_MS) { round_offset(behind_ms) } else { 0 };
        let offset = WallOffset { ahead_ms, ..WallOffset::default() };
        Self::new(id, wall_ahead_ms + i128::from(ahead_ms), offset, now)
    }

    fn new(id: TimelineId, ahead_ms: i128, offset: WallOffset, now: Time) -> Self {
        let pauses = PauseRecord::default();
        Self { id, ahead_ms, offset, disputed: None, previous: None, slewed_at: now, pauses }
    }

    /// Returns a peer's timeline.
    pub fn received(sample: &TimelineSample, round_trip: Duration, now: Time) -> Self {
        let ahead_ms = ahead_of(sample.timeline_ms, now) + i128::from(millis(round_trip / 2));
        Self::new(sample.id, ahead_ms, sample.offset, now)
    }

    pub fn id(&self) -> TimelineId {
        self.id
    }

    pub fn ahead_ms(&self) -> i128 {
        self.ahead_ms
    }

    pub fn offset_ms(&self) -> i64 {
        self.offset.ahead_ms
    }

    pub fn wall_ahead_ms(&self) -> i128 {
        self.ahead_ms - i128::from(self.offset.ahead_ms)
    }

    pub fn sample(&self, now: Time) -> TimelineSample {
        let timeline_ms = reading_at(self.ahead_ms, now);
        TimelineSample { id: self.id, timeline_ms, offset: self.offset }
    }

    /// Returns the time to store for the node's next process.
    pub fn checkpoint(&self, now: Time) -> TimeCheckpoint {
        let offset_ms = self.offset.ahead_ms;
        let offset_ms = self.disputed.map_or(offset_ms, |(wanted_ms, _)| wanted_ms.min(offset_ms));
        TimeCheckpoint {
            timeline: self.id,
            timeline_ms: reading_at(self.ahead_ms, now),
            wall_ms: reading_at(self.ahead_ms - i128::from(offset_ms), now),
        }
    }

    /// Records that this node did not lag at an earlier time.
    pub fn confirm(&mut self, at: Time) {
        self.pauses.confirm(reading_at(self.ahead_ms, at));
    }

    /// Returns whether this node may have lagged when it took a reading.
    pub fn may_have_lagged(&self, reading_ms: u64) -> bool {
        self.pauses.precedes_catch_up(reading_ms)
    }

    pub fn merge_offset(&mut self, sample: &TimelineSample, now: Time) {
        if sample.offset > self.offset {
            self.set_offset(sample.offset, now);
        }
    }

    fn set_offset(&mut self, offset: WallOffset, now: Time) {
        if offset.version != self.offset.version {
            self.previous = Some((self.offset.ahead_ms, now));
            self.disputed = None;
        }
        self.offset = offset;
    }

    /// Moves to the median of all nodes' times, or to the earlier of two middle times. Nodes that are far
    /// behind have been paused, and count only if they are a `majority` of the cluster. Returns whether this
    /// node had to catch up.
    ///
    /// A peer counts with the time within its bounds that is nearest to this node's. Errors of
    /// measurement therefore never add up to a drift.
    pub fn follow_peers(
        &mut self,
        peers: impl Iterator<Item = RangeInclusive<i128>>,
        majority: usize,
        now: Time,
    ) -> bool {
        let nearest = peers.map(|bounds| self.ahead_ms.clamp(*bounds.start(), *bounds.end()));
        let mut times: Vec<i128> = nearest.chain([self.ahead_ms]).collect();
        times.sort_unstable();

        let latest_ms = times[times.len() - 1];
        let paused = times.partition_point(|it| it + i128::from(JITTER_MS) < latest_ms);
        let times = if paused < majority { &times[paused..] } else { &times[..] };
        let median_ms = times[(times.len() - 1) / 2];

        let has_lagged = median_ms > self.ahead_ms + i128::from(SHIFT_MS);
        self.ahead_ms = median_ms;
        if has_lagged {
            self.pauses.note_catch_up(reading_at(median_ms, now));
        }
        has_lagged
    }

    /// Follows the wall clocks: their drift by slewing, and a step by a new offset. Returns whether the
    /// offset has changed.
    pub fn follow_votes(&mut self, votes: &Votes, now: Time) -> bool {
        let wall_ahead_ms = votes.correct(self.wall_ahead_ms());
        let error_ms = wall_ahead_ms - self.wall_ahead_ms();
        // Otherwise noise would restart the wait again and again, while the error drifts past the limit.
        let hysteresis_ms = if self.disputed.is_some() { OFFSET_UNIT_MS } else { 0 };
        if error_ms.abs() + hysteresis_ms <= i128::from(JITTER_MS) {
            self.disputed = None;
            self.offset.is_confirmed |= votes.are_decisive();
            if now.since(self.slewed_at) >= SLEW_INTERVAL {
                self.slewed_at = now;
                self.ahead_ms += error_ms.signum();
            }
            return false;
        }

        let ahead_ms = round_offset(self.ahead_ms - wall_ahead_ms);
        let since = self.disputed.map_or(now, |(_, since)| since);
        self.disputed = Some((ahead_ms, since));
        if now.since(since) < self.delay_of_step_to(ahead_ms, now) {
            return false;
        }

        let version = self.offset.version.saturating_add(1);
        self.set_offset(WallOffset { version, ahead_ms, is_confirmed: true }, now);
        true
    }

    /// Returns how long the wall clocks must call for a new offset. Every step waits for fresh samples, or
    /// a node could undo what a better informed node has just changed.
    fn delay_of_step_to(&self, ahead_ms: i64, now: Time) -> Duration {
        let is_forward = ahead_ms < self.offset.ahead_ms;
        let is_return = self.previous.is_some_and(|(previous_ms, replaced)| {
            now.since(replaced) < FORWARD_STEP_DELAY && previous_ms.abs_diff(ahead_ms) <= JITTER_MS
        });
        let is_drift = self.offset.ahead_ms.abs_diff(ahead_ms) <= 2 * JITTER_MS;
        let is_jump = is_forward && !is_return && !is_drift;
        if is_jump && self.offset.is_confirmed { FORWARD_STEP_DELAY } else { ROUND }
    }
}

fn round_offset(ahead_ms: i128) -> i64 {
    let units = (ahead_ms + OFFSET_UNIT_MS / 2).div_euclid(OFFSET_UNIT_MS);
    i64::try_from(units * OFFSET_UNIT_MS).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noise_around_the_limit_does_not_postpone_the_correction_of_drift() {
        let start = Time::default();
        let mut timeline = Timeline::new(TimelineId::default(), 0, WallOffset::default(), start);

        for (tick, error_ms) in (0..=20).zip([-1050, -950].into_iter().cycle()) {
            let now = start + tick * Duration::from_millis(100);
            let has_stepped = timeline.follow_votes(&Votes::new(vec![error_ms], 1), now);
            assert_eq!(has_stepped, tick == 20, "tick {tick}");
        }
        assert_eq!(timeline.offset_ms(), 1000);
    }
}
