//! Judges [stamps](crate::stamp) immediately before their writes are proposed, after every queue.

use super::proposals::{GroupCommand, Waiter};
use crate::event::Reply;
use crate::group::turn::Turn;
use crate::partition::transaction::TransactionOutcome;
use crate::partition::{EntryTime, IdempotencyError, WriteOutcome};
use crate::rejection::Rejection;
use crate::stamp::Stamp;

/// Returns whether a command may be proposed in an entry with this time, and otherwise rejects it.
///
/// A late write with an idempotency key is proposed too. It cannot take effect, but it gets the result of
/// an earlier attempt if the record still exists.
pub(super) fn admit<R>(
    command: &mut GroupCommand,
    waiter: &mut Option<Waiter<R>>,
    time: EntryTime,
    turn: &mut Turn<'_, R>,
) -> bool {
    let stamp = waiter.as_ref().and_then(|waiter| waiter.stamp);
    let (GroupCommand::Partition(command), Some(stamp), Some(base)) = (command, stamp, time.base)
    else {
        return true;
    };

    let valid_until_ms = stamp.valid_until_ms(time.clock_ms, base);
    command.set_valid_until(valid_until_ms);
    if time.clock_ms < valid_until_ms || command.is_deduplicated() {
        return true;
    }

    let rejection = rejection(stamp, turn);
    turn.reply_all(waiter.take().map(|waiter| waiter.reply), &rejection);
    false
}

/// Returns whether a stamped command was late, and has found no idempotency record.
pub(super) fn was_late(outcome: &WriteOutcome) -> bool {
    if let WriteOutcome::Series(outcomes) = outcome {
        return outcomes.iter().all(was_late);
    }
    matches!(
        outcome,
        WriteOutcome::Rejected(IdempotencyError::WindowExpired)
            | WriteOutcome::Transaction(TransactionOutcome::Rejected(
                IdempotencyError::WindowExpired
            ))
    )
}

pub(super) fn rejection<R>(stamp: Stamp, turn: &Turn<'_, R>) -> Reply {
    let previous = turn.clocks.previous_checkpoint();
    let current = turn.clocks.checkpoint(turn.now);
    Reply::Rejected(Rejection::Stamp(stamp.rejection(previous, current)))
}
