//! Makes a partition's metadata match its rows again, after an operator has discarded unreadable rows.

use super::record::RecordHead;
use super::state::PartitionState;
use super::system::{DECISION, EVENT, IDEMPOTENCY, IdempotencyRecord, LOCK};
use crate::ids::Version;

/// A discard skips this many versions. A power failure can undo the apply of acknowledged entries. If they
/// then need a discarded row, they have other outcomes, and must not repeat the versions that clients hold.
const SKIPPED_VERSIONS: u64 = 1 << 32;

/// Counts the rows that remain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recount {
    state: PartitionState,
    /// Locks, intents and decisions refer to each other, so either all of them stay or none does.
    drops_transactions: bool,
}

impl Recount {
    /// `loses` returns whether any system row in a half-open range is lost.
    pub fn new(state: PartitionState, loses: impl Fn(&[u8], &[u8]) -> bool) -> Self {
        let state = PartitionState { expiring: 0, idempotency_records: 0, ..state };
        Self { state, drops_transactions: loses(&[LOCK], &[DECISION + 1]) }
    }

    /// Counts a row, and returns whether it stays.
    pub fn admit(&mut self, is_system: bool, key: &[u8], value: &[u8]) -> bool {
        if !is_system {
            let expires = RecordHead::decode(value).is_ok_and(|head| head.expires_at_ms.is_some());
            self.state.expiring += u64::from(expires);
            return true;
        }

        match key.first() {
            Some(&IDEMPOTENCY) => {
                let weight = IdempotencyRecord::decode(value).map_or(0, |record| record.weight());
                self.state.idempotency_records += weight;
                true
            }
            Some(&EVENT) => false,
            Some(LOCK..=DECISION) => !self.drops_transactions,
            Some(_) | None => true,
        }
    }

    pub fn finish(self) -> PartitionState {
        let mut state = self.state;
        state.discards = state.discards.saturating_add(1);
        if self.drops_transactions {
            state.transactions.forget_rows();
        }

        state.version = Version(state.version.get() + SKIPPED_VERSIONS);
        // Keys have vanished without events, so watches, mirrors and backups must read the keys again.
        state.events.restart_after(state.version);
        state
    }
}
