//! Issues transaction IDs.

use super::recovery::FORGET_AFTER_MS;
use crate::partition::transaction::TransactionId;

/// A node's source of transaction IDs. Its timestamps follow the cluster's time, plus an offset
/// that keeps them above the homes' floors if some clock is or was ahead.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdSource {
    ahead_ms: u64,
}

impl IdSource {
    /// Returns the ID of an attempt that begins at `now_ms`, in Unix milliseconds.
    #[must_use]
    pub fn next(&self, now_ms: u64, random: u64) -> TransactionId {
        let timestamp_ms = now_ms.saturating_add(self.ahead_ms);
        TransactionId { timestamp_ms, random }
    }

    /// Catches up with the clock that has raised a home's floor. That clock is at least
    /// [`FORGET_AFTER_MS`] past the floor by now, so nodes do not push each other further ahead.
    pub fn note_floor(&mut self, floor_ms: u64, now_ms: u64) {
        let ahead_ms = floor_ms.saturating_add(FORGET_AFTER_MS).saturating_sub(now_ms);
        self.ahead_ms = self.ahead_ms.max(ahead_ms);
    }
}
