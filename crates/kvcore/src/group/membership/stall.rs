//! Notices when a partition's moves make no progress.

use std::time::Duration;

use migration::Awaited;

use crate::time::Time;

/// Times what a leader's moves wait for.
#[derive(Debug, Default)]
pub(crate) struct StallTimer {
    /// What is awaited, the least work that has remained, and when that was reached.
    best: Option<(Awaited, u64, Time)>,
    is_stalled: bool,
}

impl StallTimer {
    /// Records the result of [`Awaited::of`].
    pub fn observe(&mut self, wait: Option<(Awaited, u64)>, timeout: Duration, now: Time) {
        self.best = wait.map(|(awaited, remaining)| {
            let unchanged = self.best.filter(|best| best.0 == awaited && best.1 <= remaining);
            unchanged.unwrap_or((awaited, remaining, now))
        });
        self.is_stalled = self.best.is_some_and(|(.., since)| now.since(since) >= timeout);
    }

    pub fn stalled_on(&self) -> Option<Awaited> {
        self.best.filter(|_| self.is_stalled).map(|(awaited, ..)| awaited)
    }
}
