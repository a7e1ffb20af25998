//! Which readings of the timeline a node may have taken while it lagged behind the others.
//!
//! A machine that is paused with its clocks cannot tell until it hears from its peers. Meanwhile it can
//! write entries with the time before the pause, and a TTL that starts then must not lose the difference.

use std::ops::Range;

use super::{ROUND, SHIFT_MS, millis};

/// What is known about one node's time. All values are readings of one timeline.
#[derive(Clone, Debug, Default)]
pub(super) struct PauseRecord {
    /// The last reading that is known not to have lagged.
    confirmed_ms: Option<u64>,
    /// From the last confirmation before the node's last catch-up, to the end of that catch-up.
    lagging_ms: Range<u64>,
}

impl PauseRecord {
    pub fn confirm(&mut self, reading_ms: u64) {
        self.confirmed_ms = self.confirmed_ms.max(Some(reading_ms));
    }

    /// Records that the node's time has jumped forward. It can take several jumps to catch up.
    pub fn note_catch_up(&mut self, reading_ms: u64) {
        let start_ms = self.confirmed_ms.unwrap_or(0).saturating_sub(SHIFT_MS);
        if start_ms > self.lagging_ms.end.saturating_add(millis(ROUND)) {
            self.lagging_ms.start = start_ms;
        }
        self.lagging_ms.end = self.lagging_ms.end.max(reading_ms);
    }

    /// Returns whether a catch-up has shown that a reading may have lagged.
    pub fn precedes_catch_up(&self, reading_ms: u64) -> bool {
        self.lagging_ms.contains(&reading_ms)
    }

    /// Returns whether nothing has confirmed the node's time since a reading.
    pub fn is_unconfirmed(&self, reading_ms: u64) -> bool {
        self.confirmed_ms.is_some_and(|confirmed_ms| reading_ms >= confirmed_ms)
    }
}
