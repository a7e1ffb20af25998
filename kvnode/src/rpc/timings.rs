//! The timings of a slow write, measured on the node that executed it.

use std::time::Duration;

use kvcore::Time;
use kvcore::event::Steps;
use serde::{Deserialize, Serialize};

/// Writes that take less are not broken down: nobody asks about them.
const WORTH_TELLING: Duration = Duration::from_millis(100);

/// The parts of a write's time, in milliseconds. What is left of the whole it spent queueing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteTimings {
    /// Until its entry was durable on the leader, or committed without that.
    pub syncing_ms: u32,
    /// Until a majority had it as well.
    pub replicating_ms: u32,
    /// Until its outcome was written and answered.
    pub applying_ms: u32,
}

impl WriteTimings {
    /// The parts of a write that is answered now; none if it was quick.
    #[must_use]
    pub fn of(steps: &Steps, now: Time) -> Option<Self> {
        if now.since(steps.proposed) < WORTH_TELLING {
            return None;
        }
        let millis = |part: Duration| u32::try_from(part.as_millis()).unwrap_or(u32::MAX);
        Some(Self {
            syncing_ms: millis(steps.synced.since(steps.proposed)),
            replicating_ms: millis(steps.committed.since(steps.synced)),
            applying_ms: millis(now.since(steps.committed)),
        })
    }

    /// All parts together.
    #[must_use]
    pub fn total(&self) -> Duration {
        let parts = [self.syncing_ms, self.replicating_ms, self.applying_ms];
        Duration::from_millis(parts.into_iter().map(u64::from).sum())
    }
}
