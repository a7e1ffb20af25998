//! Reads several keys of a partition atomically, from one snapshot of the store that is taken while
//! this node leads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use placement::PartitionId;

use super::locks::pass_or_wait;
use super::{ATTEMPTS_MAX, Holders, Replica, Store, as_leader, begin_read, lock_deadline};
use crate::group::LOCK_WAIT_MAX;
use crate::overload::Overload;
use crate::partition::transaction::{Lock, LockMask};
use crate::partition::{Need, Record, RecordError, RecordHead};
use crate::read_gate::{ReadGate, ReadTicket};
use crate::rejection::Rejection;
use crate::transaction::reads::{
    KeyRead, KeyRequest, KnownState, LockPolicy, SnapshotRead, SnapshotRequest, SnapshotResponse,
};
use crate::write_delay::WriteDelay;

/// A read gives up after it has waited for locks this often.
const LOCK_WAITS_MAX: usize = 2;
/// The size of the values that a read keeps while it asks the homes of its locks.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// Decides whether a requested record is returned. Other records count as live, but have no value.
pub type Filter = fn(&Record) -> bool;

/// A partition's rows in one snapshot.
pub trait Rows {
    fn record(&self, key: &[u8], need: Need) -> Result<Option<Bytes>, QueryError>;

    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, QueryError>;

    /// Returns the partition's time according to its log.
    fn logged_ms(&self) -> Result<u64, QueryError>;
}

/// The size of the values that some concurrent requests may still return. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SharedLimit(Arc<LimitState>);

#[derive(Debug)]
struct LimitState {
    left: AtomicUsize,
    /// The average size of the values in the last query that was too large.
    value_bytes: AtomicUsize,
}

impl SharedLimit {
    pub fn of<'a>(requests: impl IntoIterator<Item = &'a SnapshotRequest>) -> Self {
        let left = requests.into_iter().map(|it| it.bytes_max as usize).sum();
        Self(Arc::new(LimitState {
            left: AtomicUsize::new(left),
            value_bytes: AtomicUsize::new(0),
        }))
    }

    fn exceeded(&self) -> SnapshotResponse {
        self.0.left.store(0, Ordering::Relaxed);
        let value_bytes = self.0.value_bytes.load(Ordering::Relaxed).try_into().unwrap_or(u32::MAX);
        SnapshotResponse::TooLargeWith { value_bytes }
    }

    /// Returns whether the bytes fit. If not, nothing remains, so that the other requests stop early.
    fn take(&self, bytes: usize) -> bool {
        let rest = |left: usize| Some(left.saturating_sub(bytes));
        self.0
            .left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, rest)
            .is_ok_and(|it| bytes <= it)
    }
}

/// What to read from a snapshot.
pub struct Query {
    pub replica: Replica,
    pub deadline: Instant,
    request: Arc<SnapshotRequest>,
    filter: Filter,
    limit: SharedLimit,
    /// The partition's time according to its log, from just before the snapshot was taken. It is
    /// `None` after a tick, when only the time in the snapshot decides expiry.
    logged_ms: Option<u64>,
    /// The partition's time according to the leader's clock, from just after the snapshot was taken.
    clock_ms: u64,
    locks: LockMask,
}

/// Why a [`Query`] has no result.
#[derive(Debug)]
pub enum QueryError {
    /// A row needs a disk read, which the thread may not wait for.
    NotInMemory,
    TooLarge,
    Rejected(Rejection),
}

/// The result of a [`Query`].
#[derive(Default)]
pub struct Found {
    keys: Vec<KeyRead>,
    /// The size of the values.
    bytes: usize,
    /// The holders that the read must wait for in any case.
    blocking: Holders,
    /// The holders that matter only if they have committed.
    writers: Holders,
    /// Whether a blocking holder may still be acquiring its other locks.
    awaits_commit: bool,
    /// Whether a key has expired by the leader's clock, but not according to the log.
    needs_tick: bool,
}

/// Reads keys of a partition that this node leads.
pub async fn read_snapshot<S: Store>(
    store: &S,
    (partition, ticket): (PartitionId, Option<ReadTicket>),
    (request, filter): (&Arc<SnapshotRequest>, Filter),
    limit: &SharedLimit,
    deadline: Instant,
) -> Result<SnapshotResponse, Rejection> {
    if let Some((reader, millis)) = request.delay.filter(|_| !store.faults().writes_undelayed()) {
        let until =
            store.core_time() + Duration::from_millis(millis).min(store.scaled(LOCK_WAIT_MAX));
        let keys = request.keys.iter().map(|it| &it.key[..]);
        store.delay_writes(partition, WriteDelay::new(reader, keys, until));
    }

    let ticket = match ticket {
        Some(ticket) => ticket,
        None => begin_read(store, partition, deadline).await?,
    };
    if let Some(known) = request.known
        && is_unchanged(store, &*store.gate(partition)?, &ticket, known)
    {
        return Ok(SnapshotResponse::Unchanged);
    }

    let wait_until = lock_deadline(store, deadline);
    let mut ticket = Some(ticket);
    let mut has_ticked = false;
    let mut lock_waits = 0;
    for _ in 0..ATTEMPTS_MAX {
        let take = |replica: Replica| async move {
            let gate = &replica.gate;
            let request = Arc::clone(request);
            let applied = gate.applied();
            let logged_ms = (!has_ticked).then(|| gate.applied_clock_ms());
            let probe = gate.locks().probe();
            let point = store.read_point(&replica).await;
            let locks = gate.locks().mask_since(probe);
            let clock_ms = replica.clock_ms(store);
            let locks = if store.faults().locks_ignored() { LockMask::default() } else { locks };
            let limit = limit.clone();
            let query =
                Query { replica, deadline, request, filter, limit, logged_ms, clock_ms, locks };
            Ok((point, query, applied))
        };

        let (point, query, applied) =
            as_leader(store, (partition, ticket.take()), request.keys.len(), deadline, take)
                .await?;
        let replica = query.replica.clone();
        let Some(Found { keys, bytes, mut blocking, mut writers, awaits_commit, needs_tick }) =
            store.run_query(point, query).await?
        else {
            return Ok(limit.exceeded());
        };

        let may_pass = blocking.is_empty();
        if request.locks == LockPolicy::Wait {
            blocking.append(&mut writers);
        }
        if !blocking.is_empty() {
            // Such a holder could be waiting for this reader's delay.
            if lock_waits == LOCK_WAITS_MAX || (awaits_commit && request.delay.is_some()) {
                return Ok(SnapshotResponse::Contended);
            }
            lock_waits += 1;

            // Large values are not kept while the read waits.
            if !may_pass || bytes > KEPT_BYTES_MAX {
                drop(keys);
                Box::pin(pass_or_wait(store, blocking, false, wait_until)).await?;
                continue;
            }
            if !Box::pin(pass_or_wait(store, blocking, true, wait_until)).await? {
                continue;
            }
        }

        if needs_tick && !has_ticked {
            drop(keys);
            Box::pin(store.commit_tick(partition, deadline)).await?;
            has_ticked = true;
        } else if !limit.take(bytes) {
            return Ok(limit.exceeded());
        } else {
            let gate = &replica.gate;
            let requested = request.keys.iter().map(|it| &it.key[..]);
            let (last_removal, last_touch) = gate.locks().last_changes(requested);
            let holders = writers.into_values().map(|(_, lock)| lock.into()).collect();
            let read = SnapshotRead {
                keys,
                applied,
                last_removal,
                last_touch,
                offset: gate.offset(),
                holders,
            };
            return Ok(SnapshotResponse::Read(read));
        }
    }

    Err(Rejection::Overloaded(Overload::ReplicaChanged))
}

/// Returns whether a partition is in a known state, without reading the store.
fn is_unchanged(
    store: &impl Store,
    gate: &ReadGate,
    ticket: &ReadTicket,
    known: KnownState,
) -> bool {
    let applied = gate.applied();
    let now = store.core_time();

    applied == known.applied
        && applied >= ticket.index()
        && gate.clock_ms(now) < known.expires_ms
        && gate.is_lease_still_valid(ticket, now)
}

impl Query {
    /// Returns the limit on the size of the values.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.limit.0.left.load(Ordering::Relaxed)
    }

    /// Reads the keys, unless their values exceed `bytes_max` or the query's own limit.
    pub fn run(&self, rows: &impl Rows, bytes_max: usize) -> Result<Found, QueryError> {
        let invalid =
            |it: RecordError| QueryError::Rejected(Rejection::Storage { reason: it.to_string() });
        let logged_ms = self.logged_ms.map_or_else(|| rows.logged_ms(), Ok)?;
        if self.bytes_max() == 0 && self.request.bytes_max > 0 {
            return Err(QueryError::TooLarge);
        }

        let mut found = Found::default();
        for KeyRequest { key, with_value } in &self.request.keys {
            let Replica { partition, gate, .. } = &self.replica;
            gate.check_key(*partition, key).map_err(QueryError::Rejected)?;

            let row = rows.record(key, if *with_value { Need::Whole } else { Need::Head })?;
            let head = row.as_deref().map(RecordHead::decode).transpose().map_err(invalid)?;
            let is_live = head.is_some_and(|head| head.is_live(logged_ms));
            let is_expired = head.is_some_and(|it| !it.is_live(logged_ms.max(self.clock_ms)));
            found.needs_tick |= is_live && is_expired;

            if self.locks.may_contain(key)
                && let Some(lock) = rows.lock(key)?.filter(|lock| lock.affects_read(is_expired))
            {
                let is_awaited = matches!(&self.request.locks,
                    LockPolicy::Report { wait_for } if wait_for.contains(&lock.holder));
                found.awaits_commit |= is_expired && !is_awaited;
                let blocks = is_expired || is_awaited || lock.is_overdue(self.clock_ms);
                let holders = if blocks { &mut found.blocking } else { &mut found.writers };
                holders.insert((self.replica.partition, lock.holder), (key.clone(), lock));
            }

            let row = row.filter(|_| is_live && *with_value);
            let record = row.clone().map(Record::decode).transpose().map_err(invalid)?;
            let record = record.filter(self.filter);
            found.bytes += record.as_ref().map_or(0, |record| record.value.len());
            if found.bytes > bytes_max.min(self.bytes_max()) {
                self.limit
                    .0
                    .value_bytes
                    .store(found.bytes / (found.keys.len() + 1), Ordering::Relaxed);
                return Err(QueryError::TooLarge);
            }

            found.keys.push(KeyRead { head, is_live, record: record.and(row) });
        }
        Ok(found)
    }
}
