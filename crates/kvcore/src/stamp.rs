//! Write stamps, which keep an abandoned attempt of a write from taking effect late. Since feature
//! level 19.
//!
//! A client reads the cluster's timeline from a response, and stamps a write with the time of its first
//! attempt. The stamp travels unchanged to the leader, which judges it when it proposes the write.
//!
//! - A stamp is judged in the partition's time, in which idempotency records expire too.
//! - A record outlasts every stamp that has stored or replayed it. So an attempt finds the record, or is rejected.
//! - No wall clock makes a stamp valid.

use serde::{Deserialize, Serialize};

use crate::clocks::{JITTER_MS, TimeCheckpoint};
pub use crate::clocks::{PublishedTimeline, TimelineTag, TimelineTime};
use crate::partition::TimeBase;

/// The period in which a write may take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    pub first_attempt: TimelineTime,
    pub lifetime_ms: u32,
}

/// What the rejection of a stamp shows about the earlier attempts of its write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StampRejection {
    /// An earlier attempt may have been applied, and its idempotency record may have expired.
    Final,
    /// All nodes have restarted since the first attempt, but no record of an earlier attempt can have
    /// expired. So the write can be repeated with the same idempotency key and a new stamp.
    Renewable,
    /// The stamp is ahead of the leader's time. An earlier attempt with it may still be applied.
    InFuture,
}

impl Stamp {
    /// Returns the partition's time from which the write must not take effect, given the time and the
    /// base of its entry. That is 0 if the stamp is from another timeline or from the future.
    pub(crate) fn valid_until_ms(self, clock_ms: u64, base: TimeBase) -> u64 {
        let TimelineTime { timeline, time_ms } = self.first_attempt;
        let first_attempt_ms = time_ms.saturating_add_signed(base.ahead_ms);

        // Either this node's clock has stopped for a while, or the client's runs fast.
        let is_in_future = first_attempt_ms > clock_ms.saturating_add(JITTER_MS);
        if timeline != TimelineTag::of(base.timeline) || is_in_future {
            return 0;
        }
        first_attempt_ms.saturating_add(self.lifetime_ms.into())
    }

    /// Classifies the rejection of this stamp, given the time that the node's previous process has
    /// stored, and the current time.
    pub(crate) fn rejection(
        self,
        previous: Option<TimeCheckpoint>,
        current: Option<TimeCheckpoint>,
    ) -> StampRejection {
        let TimelineTime { timeline, time_ms } = self.first_attempt;
        let is_ahead_of = |now: TimeCheckpoint| {
            timeline == TimelineTag::of(now.timeline) && time_ms > now.timeline_ms
        };
        if current.is_some_and(is_ahead_of) {
            return StampRejection::InFuture;
        }

        let Some((previous, current)) = previous.zip(current) else { return StampRejection::Final };
        if timeline != TimelineTag::of(previous.timeline) || previous.timeline == current.timeline {
            return StampRejection::Final;
        }

        // A partition counts at most the gap that the wall clocks show, or showed at the start of the
        // new timeline.
        let gap_ms = current.wall_ms.max(current.timeline_ms).checked_sub(previous.wall_ms);
        let latest_ms = gap_ms.map(|it| previous.timeline_ms.saturating_add(it + 2 * JITTER_MS));
        let lifetime = time_ms..time_ms.saturating_add(self.lifetime_ms.into());
        match latest_ms.is_some_and(|latest_ms| lifetime.contains(&latest_ms)) {
            true => StampRejection::Renewable,
            false => StampRejection::Final,
        }
    }
}

#[cfg(test)]
mod tests;
