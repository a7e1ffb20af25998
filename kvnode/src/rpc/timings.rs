//! The latency breakdown of a slow write, measured on the node that executed it.

use std::time::Duration;

use kvcore::Time;
use kvcore::event::CommitTimes;
use serde::{Deserialize, Serialize};

use crate::observability::clients::trace::{self, Phase};

/// Faster writes get no breakdown.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_millis(100);

/// The phases of a write, in milliseconds. The rest of its latency was spent queuing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteTimings {
    /// From the proposal until the entry was durable on the leader, or committed if that came
    /// first.
    pub syncing_ms: u32,
    /// From then until the entry was committed.
    pub replicating_ms: u32,
    /// From the commit until the outcome was written and the reply was issued.
    pub applying_ms: u32,
}

impl WriteTimings {
    /// Returns the timings of a write that completes at `now`, or `None` if it was fast.
    #[must_use]
    pub fn of(steps: &CommitTimes, now: Time) -> Option<Self> {
        if now.since(steps.proposed) < SLOW_WRITE_THRESHOLD {
            return None;
        }
        let millis = |part: Duration| u32::try_from(part.as_millis()).unwrap_or(u32::MAX);
        Some(Self {
            syncing_ms: millis(steps.synced.since(steps.proposed)),
            replicating_ms: millis(steps.committed.since(steps.synced)),
            applying_ms: millis(now.since(steps.committed)),
        })
    }

    /// Adds the phases to the current request's trace.
    pub fn trace(self) {
        let phases = [
            (Phase::Syncing, self.syncing_ms),
            (Phase::Replicating, self.replicating_ms),
            (Phase::Applying, self.applying_ms),
        ];
        trace::note(&phases.map(|(phase, millis)| (phase, Duration::from_millis(millis.into()))));
    }
}
