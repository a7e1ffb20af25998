//! How old the value of a stale read may be.

use std::sync::Arc;

use kvcore::Time;
use kvcore::read_gate::{ReadGate, ReadTicket};

use crate::runtime::clock;

/// How new a replica was when a stale read began.
pub(super) struct AsOf {
    pub gate: Arc<ReadGate>,
    /// On a leader under its lease: nothing is newer.
    pub ticket: Option<ReadTicket>,
    pub complete_at: Option<Time>,
}

impl AsOf {
    /// The most milliseconds that the value is old, now that it was read.
    pub fn age_ms(&self) -> Option<u64> {
        let now = clock::now();
        if self.ticket.as_ref().is_some_and(|ticket| self.gate.still_held(ticket, now)) {
            return Some(0);
        }
        let age = now.since(self.complete_at?);
        Some(u64::try_from(age.as_millis()).unwrap_or(u64::MAX).saturating_add(1))
    }
}
