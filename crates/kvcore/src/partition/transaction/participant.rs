//! A participant's steps: prepare, renew and resolve.
//!
//! A locked record never changes, and an intent's writes are executed as of the time of its
//! prepare. So resolving gives the results that the prepare has returned, and cannot fail. Only
//! the [expiry times](time) and the versions differ: watches need versions in log order, so they are
//! issued by the resolve.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::command::{Failure, Prepare, TransactionOutcome};
use super::rows::{Intent, Lock, Ticket, TransactionId};
use super::{LockMask, Stop, execute_all, time};
use crate::codec;
use crate::ids::Version;
use crate::level::Level;
use crate::partition::execute::execute;
use crate::partition::staged::Staged;
use crate::partition::system::{Expiration, ExpiryTarget};
use crate::partition::{Action, Condition, Events, PartitionState, Records, Write, WriteResult};

/// The longest TTL of a lock, whatever a prepare asks for.
const TTL_MS_MAX: u64 = 60_000;

/// The results of a prepare, and until when they are valid.
type Evaluated = (Vec<WriteResult>, Option<u64>);

/// Returns the outcome of a prepare whose intent already exists.
pub(super) fn repeat<R: Records>(
    state: &PartitionState,
    records: &mut R,
    prepare: &Prepare,
) -> Result<Option<TransactionOutcome>, R::Error> {
    let Some(intent) = intent_of(state, records, prepare.id)? else { return Ok(None) };
    Ok(Some(match dry_run(&as_of(state, &intent), records, prepare)? {
        Ok((results, valid_until_ms)) => {
            TransactionOutcome::Prepared { ticket: intent.ticket, results, valid_until_ms }
        }
        Err(outcome) => outcome,
    }))
}

pub(super) fn prepare<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    prepare: Prepare,
) -> Result<TransactionOutcome, R::Error> {
    let (results, valid_until_ms) = match dry_run(state, records, &prepare)? {
        Ok(evaluated) => evaluated,
        Err(outcome) => return Ok(outcome),
    };
    let Prepare { id, home, writes, ttl_ms, priority, .. } = prepare;
    let since_ms = state.clock_ms;
    let transactions = &mut state.transactions;
    let overdue_ms = since_ms.saturating_add(ttl_ms.min(TTL_MS_MAX));
    let intent = Intent {
        lock: Lock { holder: id, home, since_ms, overdue_ms, priority, is_read_only: false },
        ticket: transactions.next_ticket(),
        offset: state.offset,
        writes: writes.into_iter().map(unconditional).collect(),
    };
    store(&mut transactions.locks, records, &intent);
    transactions.intents += 1;
    transactions.writing_intents += u64::from(intent.is_writing());
    transactions.needs_cut |= intent.is_writing();
    Ok(TransactionOutcome::Prepared { ticket: intent.ticket, results, valid_until_ms })
}

pub(super) fn renew<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    id: TransactionId,
    ttl_ms: u64,
) -> Result<TransactionOutcome, R::Error> {
    let overdue_ms = state.clock_ms.saturating_add(ttl_ms.min(TTL_MS_MAX));
    if let Some(mut intent) = intent_of(state, records, id)?
        && intent.lock.overdue_ms < overdue_ms
    {
        intent.lock.overdue_ms = overdue_ms;
        store(&mut state.transactions.locks, records, &intent);
    }
    Ok(TransactionOutcome::Done)
}

pub(super) fn resolve<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    id: TransactionId,
    ticket: Option<Ticket>,
    committed_ms: Option<u64>,
) -> Result<TransactionOutcome, R::Error> {
    let Some(intent) = intent_of(state, records, id)? else {
        return Ok(TransactionOutcome::Resolved(None));
    };

    // With another ticket, the intent comes from a duplicate prepare that arrived after the
    // committed intent was resolved.
    let is_committed =
        ticket.is_some_and(|it| it == intent.ticket || records.faults().tickets_ignored());
    let results =
        is_committed.then(|| apply_writes(state, records, &intent, committed_ms)).transpose()?;

    for key in locks_of(records, &intent).into_keys() {
        records.delete_system(Lock::row(key));
        restore_expiry(state, records, key)?;
    }
    records.delete_system(Intent::row(id));

    let transactions = &mut state.transactions;
    transactions.intents -= 1;
    transactions.writing_intents =
        transactions.writing_intents.saturating_sub(u64::from(intent.is_writing()));
    if transactions.intents == 0 {
        transactions.locks = LockMask::default();
    }

    Ok(TransactionOutcome::Resolved(results))
}

/// Stores an intent and its locks.
fn store<R: Records>(mask: &mut LockMask, records: &mut R, intent: &Intent) {
    let level = if intent.lock.priority.is_some() { Level::WOUND_WAIT } else { Level::INITIAL };
    for (key, lock) in locks_of(records, intent) {
        mask.insert(key);
        records
            .put_system(Lock::row(key), codec::encode_from(level, &lock, size_of::<Lock>()).into());
    }
    let bytes = size_of::<Intent>() + intent.writes.iter().map(Write::size).sum::<usize>();
    records.put_system(
        Intent::row(intent.lock.holder),
        codec::encode_from(level, intent, bytes).into(),
    );
}

fn intent_of<R: Records>(
    state: &PartitionState,
    records: &R,
    id: TransactionId,
) -> Result<Option<Intent>, R::Error> {
    match state.transactions.intents {
        0 => Ok(None),
        _ => records.system(&Intent::row(id)),
    }
}

/// Returns the state with the time at which an intent was prepared.
fn as_of(state: &PartitionState, intent: &Intent) -> PartitionState {
    PartitionState { clock_ms: intent.lock.since_ms, offset: intent.offset, ..*state }
}

/// Executes a prepare's operations and discards their changes. Returns their results, or the
/// outcome of a prepare that fails.
fn dry_run<R: Records>(
    state: &PartitionState,
    records: &mut R,
    prepare: &Prepare,
) -> Result<Result<Evaluated, TransactionOutcome>, R::Error> {
    let has_one_time = prepare.priority.is_some();
    let valid_until_ms =
        if has_one_time { time::valid_until(state, records, &prepare.writes)? } else { None };
    let mut state =
        PartitionState { version: Version::PROVISIONAL, events: Events::default(), ..*state };
    let mut staged = Staged::new(records);
    let writes = prepare.writes.iter().cloned();
    let writes = writes.map(|it| if has_one_time { time::with_provisional_expiry(it) } else { it });
    let results = execute_all(&mut state, &mut staged, writes, prepare.read_bytes_max)?;
    Ok(results.map(|results| (results, valid_until_ms)).map_err(|stop| match stop {
        Stop::Failed(index, result) => {
            let position = u32::try_from(index).unwrap_or(u32::MAX);
            TransactionOutcome::Failed(Failure { position, result })
        }
        Stop::ReadLimit => TransactionOutcome::ReadLimit,
    }))
}

fn apply_writes<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    intent: &Intent,
    committed_ms: Option<u64>,
) -> Result<Vec<WriteResult>, R::Error> {
    let mut earlier = as_of(state, intent);
    let writes = intent.writes.iter().cloned().map(|write| match committed_ms {
        Some(committed_ms) => time::with_ttl_from(committed_ms, intent, write),
        None => write,
    });
    let results = writes.map(|write| execute(&mut earlier, records, write));
    let results = results.collect::<Result<_, _>>()?;
    *state = PartitionState { clock_ms: state.clock_ms, offset: state.offset, ..earlier };
    Ok(results)
}

fn unconditional(write: Write) -> Write {
    let action = if write.action.changes_key() { write.action } else { Action::Check };
    Write { key: write.key, action, condition: Condition::Always, idempotency_key: None }
}

fn locks_of<'a, R: Records>(records: &R, intent: &'a Intent) -> BTreeMap<&'a Bytes, Lock> {
    let mut locks = intent.locks();
    locks.retain(|_, lock| !(lock.is_read_only && records.faults().read_keys_unlocked()));
    locks
}

/// Stores the expiry index row of a record that has expired while it was locked.
fn restore_expiry<R: Records>(
    state: &PartitionState,
    records: &mut R,
    key: &Bytes,
) -> Result<(), R::Error> {
    if state.expiring > 0
        && let Some(at_ms) = records.head(key)?.and_then(|head| head.expires_at_ms)
        && at_ms <= state.clock_ms
    {
        let expiration = Expiration { at_ms, target: ExpiryTarget::Record(key.clone()) };
        records.put_system(expiration.row(), Bytes::new());
    }
    Ok(())
}
