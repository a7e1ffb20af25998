//! The metadata of a partition's transactions.

use serde::{Deserialize, Serialize};

use super::locks::LockMask;
use super::rows::Ticket;

/// A summary of a partition's locks, intents and decisions, and its hold. It has its default value
/// until the partition takes part in a transaction or a cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TransactionState {
    /// Covers every locked key. It is cleared with the last intent.
    pub locks: LockMask,
    pub intents: u64,
    /// The number of intents that may change a key.
    pub writing_intents: u64,
    pub decisions: u64,
    /// The highest timestamp of any removed decision. No transaction at or below it gets a new
    /// decision, so a delayed commit cannot follow an abort that was forgotten.
    pub floor_ms: u64,
    /// Whether a transaction that spans partitions has ever been about to write here. A backup
    /// then needs a cut.
    pub needs_cut: bool,
    pub last_ticket: Ticket,
    pub(super) hold: Option<Hold>,
    /// The ticket of the hold that ended in the last cut.
    pub(super) last_cut: Ticket,
}

/// A period in which writes wait for a backup's cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Hold {
    pub ticket: Ticket,
    /// When the hold lapses, in Unix milliseconds of partition time.
    pub until_ms: u64,
    /// Whether all writes wait, not only those of transactions that span partitions.
    pub is_instant: bool,
}

impl TransactionState {
    /// Returns whether the partition has intents or decisions.
    #[must_use]
    pub fn has_rows(&self) -> bool {
        self.intents > 0 || self.decisions > 0
    }

    /// Records that all locks, intents and decisions are gone.
    pub(in crate::partition) fn forget_rows(&mut self) {
        self.locks = LockMask::default();
        self.intents = 0;
        self.writing_intents = 0;
        self.decisions = 0;
    }

    pub(in crate::partition) fn counters(&self) -> [u64; 4] {
        [self.intents, self.writing_intents, self.decisions, self.last_ticket.get()]
    }

    /// Returns the hold, unless it has lapsed at partition time `clock_ms`.
    pub(super) fn hold_at(&self, clock_ms: u64) -> Option<Hold> {
        self.hold.filter(|hold| hold.until_ms > clock_ms)
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket = Ticket(self.last_ticket.get() + 1);
        self.last_ticket
    }
}
