//! Recovers the locks and removes the decisions that coordinators have left behind.
//!
//! To recover an intent, send [`abort`] to its home, and then [`Verdict::resolve`] to its
//! partition. That is safe at any time. To remove a decision, resolve each of
//! [`Verdict::participants`] first. The times here affect only progress.

use std::time::Duration;

use crate::partition::transaction::{
    Decision, Lock, TransactionCommand, TransactionId, TransactionOutcome, Verdict,
};
use crate::partition::{Command, WriteOutcome};

/// The TTL of a lock. A request that meets an older lock starts its recovery. Scaled with the
/// election timeout.
pub const LOCK_TTL: Duration = Duration::from_secs(1);
/// A leader recovers a lock that has been overdue for this long, even if no request has met it.
pub const ABANDONED_AFTER_MS: u64 = 2000;
/// A coordinator keeps a decision for this long. Removing it raises the home's floor, which rejects
/// the older transactions that are still running.
pub const FORGET_AFTER_MS: u64 = 5000;
/// A home's leader removes a decision that its coordinator has not removed after this long.
pub const ORPHANED_AFTER_MS: u64 = 30_000;
/// The most decisions that one command removes.
pub const FORGET_IDS_MAX: usize = 512;

/// Returns the command that makes a lock's home decide its holder.
#[must_use]
pub fn abort(lock: &Lock) -> Command {
    Command::Transaction(TransactionCommand::Abort { id: lock.holder })
}

/// Returns the verdict in a home's outcome of [`abort`].
#[must_use]
pub fn verdict_of(outcome: WriteOutcome) -> Option<Verdict> {
    match outcome {
        WriteOutcome::Transaction(TransactionOutcome::Decided(verdict)) => Some(verdict),
        // A committed decision is forgotten only after its intents, so this intent is not one.
        WriteOutcome::Transaction(TransactionOutcome::BelowFloor { .. }) => Some(Verdict::Aborted),
        _ => None,
    }
}

/// Returns whether the outcome of a resolve shows that the intent is gone.
#[must_use]
pub fn is_resolved(outcome: &WriteOutcome) -> bool {
    matches!(outcome, WriteOutcome::Transaction(TransactionOutcome::Resolved(_)))
}

/// Returns the commands that remove these decisions from their home.
pub fn forget(ids: &[TransactionId]) -> impl Iterator<Item = Command> {
    let forget = |ids: &[_]| Command::Transaction(TransactionCommand::Forget { ids: ids.to_vec() });
    ids.chunks(FORGET_IDS_MAX).map(forget)
}

/// Returns whether a leader should recover a lock at partition time `clock_ms`.
#[must_use]
pub fn is_abandoned(lock: &Lock, clock_ms: u64) -> bool {
    lock.is_overdue(clock_ms.saturating_sub(ABANDONED_AFTER_MS))
}

/// Returns whether a home's leader should remove a decision at partition time `clock_ms`.
#[must_use]
pub fn is_orphaned(decision: &Decision, clock_ms: u64) -> bool {
    clock_ms.saturating_sub(decision.at_ms) >= ORPHANED_AFTER_MS
}
