//! A partition's part in transactions over several partitions: two-phase commit with exclusive
//! locks.
//!
//! One of a transaction's partitions is its *home*, and the others are *participants*. A participant
//! locks its keys and stores an *intent*. The home takes no locks: it executes its operations and
//! stores the *decision* in one step, which is the commit point. The participants then resolve
//! their intents by that decision.
//!
//! Every safety rule of a partition is checked here, when a command is applied. The steps may be
//! lost, delayed and repeated, and any node may abort any undecided transaction at any time.
//! [`crate::transaction`] has the coordinators that send the steps.

mod command;
mod hold;
mod home;
mod locks;
mod participant;
mod rows;
mod state;
mod time;

pub use command::{
    Commit, CommitIdempotency, Failure, Prepare, TransactionCommand, TransactionOutcome,
};
pub use locks::{Blocker, LockMask, lock_hash};
pub(super) use locks::{blocker, lock_of};
pub use rows::{CutId, Decision, Holder, Intent, Lock, Priority, Ticket, TransactionId, Verdict};
pub use state::TransactionState;
pub(crate) use time::{has_ttl, set_expiry_times};

use super::execute::execute_batch_write;
use super::{PartitionState, Records, Write, WriteResult};

/// Releases the locks of the reservation that a step replaces, if any.
pub(super) fn release_reservation<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    step: &TransactionCommand,
) -> Result<(), R::Error> {
    step.replaces()
        .map_or(Ok(()), |id| participant::resolve(state, records, id, None, None).map(drop))
}

/// Returns the outcome of a step that must not be executed, because it or its transaction's
/// decision was applied before.
pub(super) fn repeat<R: Records>(
    state: &PartitionState,
    records: &mut R,
    step: &TransactionCommand,
) -> Result<Option<TransactionOutcome>, R::Error> {
    match step {
        TransactionCommand::Prepare(prepare) => participant::repeat(state, records, prepare),
        TransactionCommand::Commit(commit) if commit.needs_decision() => {
            home::earlier_decision(state, records, commit.id)
        }
        TransactionCommand::Abort { id } => home::earlier_decision(state, records, *id),
        TransactionCommand::Commit(_)
        | TransactionCommand::Resolve { .. }
        | TransactionCommand::Forget { .. }
        | TransactionCommand::Hold { .. }
        | TransactionCommand::Cut { .. }
        | TransactionCommand::Release { .. }
        | TransactionCommand::Renew { .. } => Ok(None),
    }
}

/// Applies a step for which [`repeat`] and [`blocker`] have returned `None`.
pub(super) fn apply<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    step: TransactionCommand,
) -> Result<TransactionOutcome, R::Error> {
    match step {
        TransactionCommand::Prepare(prepare) => participant::prepare(state, records, *prepare),
        TransactionCommand::Commit(commit) => home::commit(state, records, *commit),
        TransactionCommand::Resolve { id, ticket, committed_ms } => {
            participant::resolve(state, records, id, ticket, committed_ms)
        }
        TransactionCommand::Abort { id } => Ok(home::abort(state, records, id)),
        TransactionCommand::Forget { ids } => home::forget(state, records, &ids),
        TransactionCommand::Hold { millis, is_instant } => {
            Ok(hold::begin(state, millis, is_instant))
        }
        TransactionCommand::Cut { id, ticket } => Ok(hold::cut(state, id, ticket)),
        TransactionCommand::Release { ticket } => Ok(hold::release(state, ticket)),
        TransactionCommand::Renew { id, ttl_ms } => participant::renew(state, records, id, ttl_ms),
    }
}

/// Why the operations of a transaction in one partition cannot take effect.
enum Stop {
    /// The operation at this index of the partition's writes failed.
    Failed(usize, WriteResult),
    ReadLimit,
}

/// Executes writes in order, until one of them fails or the reads exceed `read_bytes_max`.
fn execute_all<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    writes: impl IntoIterator<Item = Write>,
    read_bytes_max: u32,
) -> Result<Result<Vec<WriteResult>, Stop>, R::Error> {
    // A budget of zero would skip the read of an absent key too.
    let mut budget = (read_bytes_max as usize).clamp(1, super::Limits::BATCH_READ_BYTES_MAX);
    let mut results = Vec::new();
    for write in writes {
        match execute_batch_write(state, records, write, &mut budget)? {
            WriteResult::ReadSkipped => return Ok(Err(Stop::ReadLimit)),
            result if result.is_success() => results.push(result),
            result => return Ok(Err(Stop::Failed(results.len(), result))),
        }
    }
    Ok(Ok(results))
}

#[cfg(test)]
mod tests;
