//! Records how each partition's time has related to the timelines and to the wall time.

use kvcore::partition::PartitionState;
use kvcore::{GroupId, TimelineId};

use super::Oracle;

/// The changes of one partition's time base.
#[derive(Debug, Default)]
pub struct TimeHistory {
    /// In the order of the log.
    pub changes: Vec<TimeChange>,
    /// How far the log shows the wall time to have gone back, less its steps forward.
    set_back_ms: i64,
}

/// An entry that has changed a partition's time base.
#[derive(Clone, Copy, Debug)]
pub struct TimeChange {
    /// The simulated time at which the entry was first applied.
    pub at: u64,
    pub from: TimelineId,
    pub to: TimelineId,
    /// How far the log had shown the wall time to be behind, before this entry.
    pub detected_error_ms: u64,
    /// The time that the partition has left out, if it has stayed on its timeline.
    pub skipped_ms: u64,
}

impl TimeHistory {
    /// Records the effect of an entry's time.
    pub(super) fn record(&mut self, before: &PartitionState, after: &PartitionState, now: u64) {
        let (Some(from), Some(to)) = (before.time_base, after.time_base) else { return };
        let is_same_timeline = from.timeline == to.timeline;
        let base_moved_ms = if is_same_timeline { to.ahead_ms - from.ahead_ms } else { 0 };
        if from != to {
            self.changes.push(TimeChange {
                at: now,
                from: from.timeline,
                to: to.timeline,
                detected_error_ms: self.detected_error_ms(),
                skipped_ms: base_moved_ms.min(0).unsigned_abs(),
            });
        }

        // Clocks that return after a step forward are not behind, unless they do so in a later run.
        if to.timeline > from.timeline {
            self.set_back_ms = self.set_back_ms.max(0);
        }
        self.set_back_ms += after.offset.ahead_ms - before.offset.ahead_ms - base_moved_ms;
    }

    /// Returns how far the log shows the wall time to be behind.
    #[must_use]
    pub fn detected_error_ms(&self) -> u64 {
        self.set_back_ms.max(0).unsigned_abs()
    }
}

impl Oracle {
    /// Returns the history of a partition's time.
    #[must_use]
    pub fn times(&self, group: GroupId) -> &TimeHistory {
        &self.groups[&group].times
    }

    /// Returns the largest error of the wall time that a partition's log has shown since `since`.
    #[must_use]
    pub fn detected_error_ms(&self, group: GroupId, since: u64) -> u64 {
        let times = self.times(group);
        let recent = times.changes.iter().filter(|change| change.at >= since);
        recent.map(|change| change.detected_error_ms).fold(times.detected_error_ms(), u64::max)
    }
}
