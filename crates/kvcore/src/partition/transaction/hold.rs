//! A partition's steps in a backup's cut: hold, cut and release.
//!
//! A cut succeeds only if its own hold has blocked writes without a break. The hold lapses by the
//! partition's time, which never goes back, so no cut follows a write that a lapse has let through.

use super::command::TransactionOutcome;
use super::rows::{CutId, Ticket};
use super::state::Hold;
use crate::partition::PartitionState;

/// The longest hold, whatever a command asks for.
const HOLD_MS_MAX: u64 = 60_000;

pub(super) fn begin(
    state: &mut PartitionState,
    millis: u64,
    is_instant: bool,
) -> TransactionOutcome {
    let until_ms = state.clock_ms.saturating_add(millis.min(HOLD_MS_MAX));
    let transactions = &mut state.transactions;
    let ticket = transactions.next_ticket();
    transactions.hold = Some(Hold { ticket, until_ms, is_instant });
    TransactionOutcome::Held { ticket, is_drained: transactions.writing_intents == 0 }
}

pub(super) fn cut(state: &mut PartitionState, id: CutId, ticket: Ticket) -> TransactionOutcome {
    let transactions = &mut state.transactions;
    if transactions.last_cut == ticket {
        return TransactionOutcome::Cut { id, is_repeat: true };
    }
    let is_held = transactions.hold_at(state.clock_ms).is_some_and(|hold| hold.ticket == ticket);
    if !is_held || transactions.writing_intents > 0 {
        return TransactionOutcome::CutFailed;
    }
    transactions.hold = None;
    transactions.last_cut = ticket;
    TransactionOutcome::Cut { id, is_repeat: false }
}

pub(super) fn release(state: &mut PartitionState, ticket: Ticket) -> TransactionOutcome {
    state.transactions.hold.take_if(|hold| hold.ticket == ticket);
    TransactionOutcome::Done
}
