//! Reads one key. A read looks at the applied clock, the key's lock and its record, in that order.

use std::time::Instant;

use bytes::Bytes;
use placement::PartitionId;

use super::locks::{lock_of, pass_or_wait};
use super::{ATTEMPTS_MAX, Holders, Replica, Store, as_leader};
use crate::ids::LogIndex;
use crate::overload::Overload;
use crate::partition::RecordHead;
use crate::partition::transaction::Lock;
use crate::read_gate::ReadTicket;
use crate::rejection::Rejection;
use crate::transaction::reads::must_wait;
use crate::transaction::runtime::Observation;

/// What a replica stores for a key.
pub struct Stored {
    /// The encoded record, unless it has expired according to the log.
    pub record: Option<Bytes>,
    /// The lock, if it affects the read.
    pub lock: Option<Lock>,
    /// Whether there is a record that has expired according to the log.
    is_expired: bool,
    /// Whether the record has expired by the leader's clock, but not according to the log.
    pub needs_tick: bool,
}

/// Returns a record's expiry time in Unix milliseconds, or `u64::MAX` if it has none. A corrupt
/// record also yields `u64::MAX`, and is reported when it is decoded in full.
#[must_use]
pub fn expires_ms(record: &Bytes) -> u64 {
    RecordHead::decode(record).ok().and_then(|head| head.expires_at_ms).unwrap_or(u64::MAX)
}

/// Reads a key's record on the leader. Until `wait_until`, waits for a transaction that may have
/// changed it.
pub async fn read_key<S: Store>(
    store: &S,
    (partition, mut ticket): (PartitionId, Option<ReadTicket>),
    key: &Bytes,
    wait_until: Instant,
    deadline: Instant,
) -> Result<Option<Bytes>, Rejection> {
    let mut waited_for = None;
    let mut has_ticked = false;
    loop {
        let Stored { record, lock, is_expired, needs_tick } =
            as_leader(store, (partition, ticket.take()), 1, deadline, |it| look_up(store, it, key))
                .await?;
        if let Some(lock) = lock.filter(|it| must_wait(it, waited_for, is_expired || needs_tick)) {
            let holders = Holders::from([((partition, lock.holder), (key.clone(), lock))]);
            if Box::pin(pass_or_wait(store, holders, !is_expired && !needs_tick, wait_until))
                .await?
            {
                return Ok(record);
            }
            waited_for = Some(lock.holder);
        } else if needs_tick && !has_ticked {
            store.observe(Observation::ExpiryMet);
            if store.faults().expiry_unlogged() {
                return Ok(None);
            }
            store.commit_tick(partition, deadline).await?;
            has_ticked = true;
        } else {
            return Ok(record);
        }
    }
}

/// Reads a key from the local replica, given its leader's read index.
///
/// Returns `None` if the read must go to the leader. That includes a locked key, and any key with
/// an expiry time, because only the leader's clock decides expiry.
pub async fn read_as_follower<S: Store>(
    store: &S,
    partition: PartitionId,
    key: &Bytes,
    index: LogIndex,
) -> Option<Option<Bytes>> {
    let gate = store.gate(partition).ok().filter(|gate| gate.applied() >= index)?;
    let replica = Replica { partition, generation: gate.generation(), gate };
    let Stored { record, lock, is_expired, .. } =
        look_up(store, replica.clone(), key).await.ok()?;
    let can_expire = record.as_ref().is_some_and(|record| expires_ms(record) != u64::MAX);
    (!can_expire && !is_expired && lock.is_none() && replica.is_current(store)).then_some(record)
}

/// Reads a key from the replica's applied state. Does not check leadership.
pub async fn read_stored<S: Store>(
    store: &S,
    partition: PartitionId,
    key: &Bytes,
) -> Result<Stored, Rejection> {
    for _ in 0..ATTEMPTS_MAX {
        let replica = Replica::of(store, partition)?;
        let stored = look_up(store, replica.clone(), key).await?;
        if replica.is_current(store) {
            return Ok(stored);
        }
    }
    Err(Rejection::Overloaded(Overload::ReplicaChanged))
}

async fn look_up<S: Store>(store: &S, replica: Replica, key: &Bytes) -> Result<Stored, Rejection> {
    replica.gate.check_key(replica.partition, key)?;
    let logged_ms = replica.gate.applied_clock_ms();
    let lock = lock_of(store, &replica, key).await?;
    let record = store.record(&replica, key).await?;
    let expires_ms = record.as_ref().map_or(u64::MAX, expires_ms);
    let is_expired = expires_ms <= logged_ms;
    let needs_tick = !is_expired && expires_ms <= replica.clock_ms(store);
    let lock = lock.filter(|lock| lock.affects_read(is_expired || needs_tick));
    Ok(Stored { record: record.filter(|_| !is_expired), lock, is_expired, needs_tick })
}
