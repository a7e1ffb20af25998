//! Waits for locks, and starts the recovery of those that are overdue.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{Either, join_all, select};
use placement::PartitionId;

use super::{Replica, Store, as_leader};
use crate::group::LOCK_WAIT_MAX;
use crate::partition::Command;
use crate::partition::transaction::{Decision, Holder, Lock, TransactionCommand, TransactionId};
use crate::read_gate::ReadGate;
use crate::rejection::Rejection;
use crate::transaction::reads;
use crate::transaction::runtime::{Observation, Runtime, cutoff, timeout_at};

/// A read asks a home only after this time, in which most uncontended locks are released.
const QUERY_HOME_AFTER: Duration = Duration::from_millis(1);

/// One locked key of each transaction that a read must wait for.
pub type Holders = BTreeMap<(PartitionId, TransactionId), (Bytes, Lock)>;

/// Returns until when a request that starts now may wait for locks.
pub fn lock_deadline(runtime: &impl Runtime, deadline: Instant) -> Instant {
    let now = runtime.now();
    cutoff(now, deadline).min(now + runtime.scaled(LOCK_WAIT_MAX))
}

/// Waits until all of these locks are released. Starts the recovery of all that are overdue. An
/// error comes with its partition.
pub async fn wait_for_holders<S: Store>(
    store: &S,
    holders: Holders,
    until: Instant,
) -> Result<(), (PartitionId, Rejection)> {
    let mut result = Ok(());
    for ((partition, _), (key, lock)) in holders {
        let released = wait_for_release(store, partition, &key, lock, until).await;
        result = result.and(released.map_err(|rejection| (partition, rejection)));
    }
    result
}

/// Waits until the current holder of a key, if any, has released it.
pub async fn wait_for_key<S: Store>(
    store: &S,
    partition: PartitionId,
    key: &[u8],
    deadline: Instant,
) -> Result<(), Rejection> {
    let Some(lock) = lock_of(store, &Replica::of(store, partition)?, key).await? else {
        return Ok(());
    };
    wait_for_release(store, partition, key, lock, lock_deadline(store, deadline)).await
}

/// Rejects a command that would meet an overdue lock, and starts that lock's recovery. The command's
/// retries then stay out of the log for as long as the lock's home is unavailable. `cached_lock` may
/// miss locks.
pub fn reject_if_stuck(
    store: &impl Store,
    partition: PartitionId,
    gate: &ReadGate,
    command: &Command,
    cached_lock: impl Fn(&Bytes) -> Option<Lock>,
) -> Result<(), Rejection> {
    let mask = gate.locks().mask();
    let mut result = Ok(());
    if mask.is_empty() {
        return result;
    }

    // A repeated prepare meets its own locks.
    let own = match command {
        Command::Transaction(TransactionCommand::Prepare(prepare)) => Some(prepare.id),
        _ => None,
    };
    for (key, is_exclusive) in command.accesses().filter(|(key, _)| mask.may_contain(key)) {
        if let Some(lock) = cached_lock(key).filter(|lock| Some(lock.holder) != own) {
            let overdue = reject_if_overdue(store, partition, gate, lock);
            if is_exclusive || !lock.is_read_only {
                result = result.and(overdue);
            }
        }
    }
    result
}

/// Returns whether an attempt has not committed so far, on the leader of its home.
pub async fn is_uncommitted<S: Store>(
    store: &S,
    Holder { id, home, .. }: Holder,
    deadline: Instant,
) -> Result<bool, Rejection> {
    let read = |replica: Replica| async move {
        let decision: Option<Decision> = store.system_row(&replica, Decision::row(id)).await?;
        let verdict = decision.map(|it| it.verdict).filter(|_| !store.faults().decisions_hidden());
        Ok(reads::is_uncommitted(id, verdict.as_ref(), replica.gate.locks().floor_ms()))
    };
    as_leader(store, (home, None), 0, deadline, read).await
}

/// Waits for the holders of records that were just read. Returns `true` if the homes confirm that
/// the records were current, and `false` once they can be read again.
pub(super) async fn pass_or_wait<S: Store>(
    store: &S,
    holders: Holders,
    are_live: bool,
    until: Instant,
) -> Result<bool, Rejection> {
    let attempts: Vec<Holder> = holders.values().map(|(_, lock)| (*lock).into()).collect();
    let confirmed = async {
        if are_live {
            store.sleep_until(store.now() + QUERY_HOME_AFTER).await;
            let queries = attempts.into_iter().map(|holder| store.query_home(holder, until));
            if !join_all(queries).await.contains(&false) {
                return store.observe(Observation::LockPassed);
            }
        }
        pending().await
    };
    match select(pin!(wait_for_holders(store, holders, until)), pin!(confirmed)).await {
        Either::Left((released, _)) => released.map(|()| false).map_err(|(_, rejection)| rejection),
        Either::Right(_) => Ok(true),
    }
}

pub(super) async fn lock_of<S: Store>(
    store: &S,
    replica: &Replica,
    key: &[u8],
) -> Result<Option<Lock>, Rejection> {
    match replica.gate.locks().mask().may_contain(key) && !store.faults().locks_ignored() {
        true => store.system_row(replica, Lock::row(key)).await,
        false => Ok(None),
    }
}

/// Waits until the local replica has released a lock on `key`.
///
/// # Errors
/// [`Rejection::Locked`] at `until`, or immediately if the lock is overdue.
async fn wait_for_release<S: Store>(
    store: &S,
    partition: PartitionId,
    key: &[u8],
    lock: Lock,
    until: Instant,
) -> Result<(), Rejection> {
    store.observe(Observation::LockWait);
    while store.now() < until {
        let replica = Replica::of(store, partition)?;
        let unlocked = store.next_unlock(partition);
        replica.gate.locks().watch_releases();
        if lock_of(store, &replica, key).await?.is_none_or(|it| it.holder != lock.holder) {
            return Ok(());
        }
        reject_if_overdue(store, partition, &replica.gate, lock)?;
        timeout_at(store, until, unlocked).await;
    }
    reject_if_overdue(store, partition, &*store.gate(partition)?, lock)?;
    Err(Rejection::Locked { is_overdue: false })
}

fn reject_if_overdue(
    store: &impl Store,
    partition: PartitionId,
    gate: &ReadGate,
    lock: Lock,
) -> Result<(), Rejection> {
    if !lock.is_overdue(gate.clock_ms(store.core_time())) {
        return Ok(());
    }
    store.request_recovery(partition, lock);
    Err(Rejection::Locked { is_overdue: true })
}
