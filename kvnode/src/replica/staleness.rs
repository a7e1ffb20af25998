//! Staleness bounds for stale reads.

use std::sync::Arc;

use kvcore::Time;
use kvcore::partition::transaction::Lock;
use kvcore::read_gate::{ReadGate, ReadTicket};

use crate::runtime::clock;

/// A replica's freshness at the start of a stale read.
pub(super) struct StalenessBound {
    pub gate: Arc<ReadGate>,
    /// Set on a leader with a valid lease, whose data is not stale.
    pub ticket: Option<ReadTicket>,
    pub complete_at: Option<Time>,
}

impl StalenessBound {
    /// Returns an upper bound on the value's staleness in milliseconds. Call it after reading the
    /// value.
    pub fn age_ms(&self) -> Option<u64> {
        let now = clock::now();
        if self.ticket.as_ref().is_some_and(|ticket| self.gate.is_lease_still_valid(ticket, now)) {
            return Some(0);
        }
        let age = now.since(self.complete_at?);
        Some(u64::try_from(age.as_millis()).unwrap_or(u64::MAX).saturating_add(1))
    }

    /// Like [`StalenessBound::age_ms`], for a key that may be locked. The lock's holder may have
    /// committed at any time since it took the lock.
    pub fn age_with_lock_ms(&self, lock: Option<Lock>) -> Option<u64> {
        let age_of =
            |lock: Lock| self.gate.clock_ms(clock::now()).saturating_sub(lock.since_ms) + 1;
        Some(self.age_ms()?.max(lock.map_or(0, age_of)))
    }
}
