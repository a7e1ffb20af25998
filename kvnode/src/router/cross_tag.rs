//! Runs Redis transactions and scripts on keys of any tags, on the node that has received them.
//!
//! An attempt reads keys, runs the commands on them, and commits the writes as a
//! [transaction](super::coordinator), on the condition that no key has changed since it was read. The
//! first attempt takes no locks while it reads. After a conflict, the next attempts
//! [reserve](driver::reserve) their keys, so that other writers cannot starve them.
//!
//! An interpreter waits only briefly for a key. Otherwise the attempt stops, and starts again once
//! the key has arrived, so that an unavailable partition does not block the node's other scripts.

mod read_set;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use kvcore::Overload;
use kvcore::partition::transaction::Failure;
use kvcore::partition::{Action, Record, Write, WriteResult};
use kvcore::transaction::driver::{self, Allowance, Cluster, ListMode, ListRead, ReservationGuard};
use kvcore::transaction::reads::KeyRequest;
use kvcore::transaction::{self, Outcome};
use kvredis::transaction::{KEYS_MAX, Scope, Transaction, Unreadable, Verdict};
use metrics::counter;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use self::read_set::ReadSet;
use super::reads::decode;
use super::route::BACKOFF;
use super::{Consistency, RequestOptions, Router};
use crate::replica::transactions::{Evaluation, RemoteSource, SourceRequest};
use crate::rpc::error::RequestError;
use crate::runtime::clock;
use crate::runtime::response_reservation::ResponseReservation;

/// The longest that an interpreter waits for one key.
const READ_WAIT_MAX: Duration = Duration::from_millis(50);
/// The longest that one run waits for keys in total. Waiting counts toward a script's time limit.
const RUN_WAIT_MAX: Duration = Duration::from_millis(250);
const PREFETCH_CONCURRENCY: usize = 16;
/// Beyond this size, the keys that a list read has omitted are read only when a command needs them.
const PREFETCH_BYTES_MAX: usize = 4 << 20;
/// Keys that are popular enough to cause conflicts appear among this many.
const SAMPLED_KEYS: usize = 16;

/// A group locks the keys that it reads too, so it must write to one in this many of its partitions.
const PARTITIONS_PER_WRITTEN_MAX: usize = 4;

/// Why an attempt has no verdict.
enum Setback {
    /// The attempt needs these keys, whose read was slow.
    SlowRead(Vec<Bytes>),
    /// A record does not fit in the pool.
    OutOfMemory,
    /// A key has changed since it was read.
    Conflict,
    Failed(RequestError),
}

impl From<RequestError> for Setback {
    fn from(error: RequestError) -> Self {
        Self::Failed(error)
    }
}

/// One Redis transaction in progress.
struct Run<'a> {
    router: &'a Arc<Router>,
    transaction: Arc<Transaction>,
    scope: Scope,
    deadline: Instant,
    reads: ReadSet,
    /// The keys that the next attempt is expected to read.
    to_read: BTreeSet<Bytes>,
    /// The keys in the batch of the last attempt.
    to_lock: BTreeSet<Bytes>,
    reservation: Option<ReservationGuard<Router>>,
}

impl Router {
    pub(super) async fn transact_here(
        self: &Arc<Self>,
        transaction: Transaction,
        scope: Scope,
        deadline: Instant,
    ) -> Result<Verdict, RequestError> {
        let mut run = Run::new(self, transaction, scope, deadline);
        let _in_use = self.coordination.conflicts.begin(&self.ticket, run.to_read.iter());

        let cutoff = clock::cutoff(deadline);
        let mut backoff = BACKOFF;
        let mut wants_locks = false;
        while Instant::now() < cutoff {
            let setback = match run.attempt(wants_locks).await {
                Ok(verdict) => return Ok(verdict),
                Err(setback) => setback,
            };

            run.reservation = None;
            wants_locks = matches!(setback, Setback::Conflict);
            match setback {
                Setback::SlowRead(keys) => run.to_read = keys.into_iter().collect(),
                Setback::OutOfMemory => run.reads.wait_for_memory(cutoff).await?,
                Setback::Conflict => {
                    counter!("ringkv_transaction_retries_total", "cause" => "changed").increment(1);
                    run.to_read = run.reads.clear();
                    // A conflict despite a reservation, as when a key expires, may recur.
                    let delay = backoff.next_delay();
                    if backoff.failures() > 1 {
                        sleep(delay).await;
                    }
                }
                Setback::Failed(error) => return Err(error),
            }
        }

        Err(RequestError::Contended)
    }

    pub(super) async fn transact_once(
        self: &Arc<Self>,
        transaction: Transaction,
        deadline: Instant,
    ) -> Result<Verdict, RequestError> {
        let mut run = Run::new(self, transaction, Scope::AnyKeys, deadline);
        let attempt = async {
            run.read_unlocked().await?;
            run.attempt(false).await
        };

        match attempt.await {
            Ok(verdict) => Ok(verdict),
            Err(Setback::Failed(error)) => Err(error),
            Err(Setback::SlowRead(_) | Setback::OutOfMemory | Setback::Conflict) => {
                Ok(Verdict::Contended)
            }
        }
    }
}

impl<'a> Run<'a> {
    fn new(
        router: &'a Arc<Router>,
        transaction: Transaction,
        scope: Scope,
        deadline: Instant,
    ) -> Self {
        Self {
            router,
            to_read: transaction.keys_to_read(router.clock_ms()),
            to_lock: BTreeSet::new(),
            transaction: Arc::new(transaction),
            scope,
            deadline,
            reads: ReadSet::new(router.store.transactions.pool()),
            reservation: None,
        }
    }

    /// Reads the expected keys with one request to each leader, and samples the other keys for locks.
    async fn read_unlocked(&mut self) -> Result<(), Setback> {
        let mut keys = self.to_read.clone();
        let named = self.transaction.named_keys(self.router.clock_ms());
        keys.extend(named.into_iter().take(SAMPLED_KEYS));

        let request = |key| KeyRequest { with_value: self.to_read.contains(&key), key };
        let requests = keys.into_iter().map(request).collect();
        let is_complete = self.insert_list(requests, ListMode::Unlocked).await?;
        if is_complete { Ok(()) } else { Err(Setback::Conflict) }
    }

    /// Reads a list, and keeps the values that it has asked for. Returns whether no key was omitted.
    async fn insert_list(
        &mut self,
        keys: Vec<KeyRequest>,
        mode: ListMode,
    ) -> Result<bool, Setback> {
        let list = ListRead { keys, mode, value_bytes_max: usize::MAX };
        let in_transit = ResponseReservation::new(self.router.store.transactions.pool());
        let allowance = Allowance { response: Some(in_transit), ..self.deadline.into() };
        let rows = driver::read_list(&**self.router, &list, &allowance).await?;
        drop(allowance);

        let is_complete = rows.iter().all(Option::is_some);
        for (KeyRequest { key, with_value }, row) in list.keys.into_iter().zip(rows) {
            if with_value && let Some(row) = row {
                self.reads.insert(key, decode(row)?)?;
            }
        }
        Ok(is_complete)
    }

    async fn attempt(&mut self, wants_locks: bool) -> Result<Verdict, Setback> {
        self.wait_for_leaders().await?;
        if !(wants_locks && self.reserve().await?) {
            self.prefetch().await?;
        }
        let Evaluation { verdict, batch, memory: _memory } = self.evaluate().await?;
        let batch = match verdict {
            // A limit may have been exceeded only because the reads are inconsistent.
            Verdict::Rejected(_) => self.reads.checks(),
            Verdict::Committed(_) => batch,
            Verdict::Aborted | Verdict::NeedsAnchor(_) | Verdict::Contended => Vec::new(),
        };
        if batch.is_empty() {
            return Ok(verdict);
        }
        if !self.transaction.segments.is_empty() && self.locks_mostly_to_read(&batch) {
            return Ok(Verdict::Contended);
        }

        let keys: Vec<Bytes> = batch.iter().map(|write| write.key.clone()).collect();
        match self.commit(batch).await? {
            None => Ok(verdict),
            Some(position) if keys.get(position).is_some_and(|key| self.is_watched(key)) => {
                Ok(Verdict::Aborted)
            }
            Some(_) => {
                self.to_lock = keys.into_iter().collect();
                Err(Setback::Conflict)
            }
        }
    }

    /// Returns whether a group is cheaper one by one. Only running its scripts shows which of them write.
    fn locks_mostly_to_read(&self, batch: &[Write]) -> bool {
        let partition = |write: &Write| self.router.partition_of(&write.key).ok();
        let writes = batch.iter().filter(|write| write.action.changes_key());
        let written: BTreeSet<_> = writes.filter_map(partition).collect();
        let used: BTreeSet<_> = batch.iter().filter_map(partition).collect();

        !written.is_empty() && written.len() * PARTITIONS_PER_WRITTEN_MAX < used.len()
    }

    fn allowance(&self, batch: &[Write]) -> Allowance {
        if !self.transaction.is_pipeline {
            return self.deadline.into();
        }

        // Locks stay only if this node and the home fail together.
        let partitions = batch.iter().filter_map(|write| self.router.partition_of(&write.key).ok());
        let home =
            partitions.filter(|partition| self.router.store.replica(*partition).is_none()).max();
        Allowance { is_pipeline: true, home, ..self.deadline.into() }
    }

    fn is_watched(&self, key: &Bytes) -> bool {
        self.transaction.watched.iter().any(|(watched, _)| watched == key)
    }

    /// Waits for a partition that is known to be failing, before any values are read.
    async fn wait_for_leaders(&self) -> Result<(), RequestError> {
        let partitions = self.to_read.iter().map(|key| self.router.partition_of(key));
        let partitions: Vec<_> = partitions.collect::<Result<_, _>>()?;
        if let Some(partition) = self.router.first_failing(&partitions) {
            self.router.wait_for_leader(partition, self.transaction.size(), self.deadline).await?;
        }
        Ok(())
    }

    /// Locks the keys of the last attempt, and reads them again. Returns `false` if their values are
    /// too large for that, or if there is no disk space for the locks.
    async fn reserve(&mut self) -> Result<bool, Setback> {
        let operation = |key: &Bytes| {
            Write::unconditional(
                key.clone(),
                if self.to_read.contains(key) { Action::Read } else { Action::Check },
            )
        };
        let operations = self.to_lock.iter().map(operation).collect();
        let (results, reservation) =
            match driver::reserve(self.router, operations, self.deadline).await {
                Ok((Outcome::Committed(results), reservation)) => (results, reservation),
                Ok(_) | Err(RequestError::DiskFull) => return Ok(false),
                Err(error) => return Err(error.into()),
            };
        self.reservation = reservation;
        for (key, result) in self.to_lock.iter().zip(results) {
            if let WriteResult::Read(row) = result {
                self.reads.insert(key.clone(), decode(row)?)?;
            }
        }
        Ok(true)
    }

    /// Reads the expected keys as a list, and then those that had to wait.
    async fn prefetch(&mut self) -> Result<(), Setback> {
        self.read_list(self.to_read.iter().cloned().collect()).await?;

        let router = self.router;
        let deadline = self.deadline;
        let missing = self.to_read.iter().filter(|key| self.reads.get(key).is_none());
        let missing: Vec<Bytes> = missing.take(KEYS_MAX).cloned().collect();
        let read_key = |key: Bytes| async move { (read(router, &key, deadline).await, key) };
        let mut records =
            stream::iter(missing).map(read_key).buffer_unordered(PREFETCH_CONCURRENCY);
        while let Some((record, key)) = records.next().await {
            self.reads.insert(key, record?)?;
            if self.reads.bytes() > PREFETCH_BYTES_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Reads keys with one request to each leader. Omits those that need a read of their own.
    async fn read_list(&mut self, keys: Vec<Bytes>) -> Result<(), Setback> {
        let missing = keys.into_iter().filter(|key| self.reads.get(key).is_none()).take(KEYS_MAX);
        let requests: Vec<_> = missing.map(|key| KeyRequest { key, with_value: true }).collect();
        if requests.len() > 1 {
            self.insert_list(requests, ListMode::EachKey).await?;
        }
        Ok(())
    }

    /// Runs the commands, and serves their reads of keys that were not expected.
    async fn evaluate(&mut self) -> Result<Evaluation, Setback> {
        let router = self.router;
        let _working = router.ticket.working();
        let (requests, mut requested) = mpsc::unbounded_channel();
        let source = RemoteSource { known: Arc::new(self.reads.records().clone()), requests };
        let transaction = Arc::clone(&self.transaction);
        let evaluation = router.store.evaluate(transaction, self.scope, source, self.deadline);
        let mut evaluation = std::pin::pin!(evaluation);
        let mut setback = None;
        let mut waited = Duration::ZERO;
        let mut expected = Vec::new();
        loop {
            let request = tokio::select! {
                biased;
                evaluation = &mut evaluation => {
                    let overloaded = Setback::Failed(RequestError::Overloaded(Overload::Scripts));
                    return evaluation.map_err(|Unreadable| setback.unwrap_or(overloaded));
                }
                Some(request) = requested.recv() => request,
            };
            let (key, reply) = match request {
                SourceRequest::Read(key, reply) => (key, reply),
                SourceRequest::Expect(keys) => {
                    expected = keys;
                    continue;
                }
            };

            let began = Instant::now();
            match self.read_briefly(key, &mut expected, waited < RUN_WAIT_MAX).await {
                Ok(record) => drop(reply.send(record)),
                Err(cause) => setback = Some(cause),
            }
            waited += began.elapsed();
        }
    }

    /// Returns a key's record. If that takes a request, also fetches the `expected` keys.
    async fn read_briefly(
        &mut self,
        key: Bytes,
        expected: &mut Vec<Bytes>,
        may_wait: bool,
    ) -> Result<Option<Record>, Setback> {
        if let Some(record) = self.reads.get(&key) {
            return Ok(record.clone());
        }
        let is_failing = self.router.first_failing(&[self.router.partition_of(&key)?]).is_some();
        let wait = if may_wait && !is_failing { READ_WAIT_MAX } else { Duration::ZERO };

        let mut keys = std::mem::take(expected);
        if keys.is_empty() && self.to_read.contains(&key) {
            // The values were too large for one list.
            keys = self.to_read.range(key.clone()..).cloned().collect();
        }
        if let Ok(record) = timeout(wait, self.fetch(&key, keys.clone())).await {
            return record;
        }
        keys.push(key);
        Err(Setback::SlowRead(keys))
    }

    async fn fetch(
        &mut self,
        key: &Bytes,
        expected: Vec<Bytes>,
    ) -> Result<Option<Record>, Setback> {
        self.read_list(expected).await?;
        if let Some(record) = self.reads.get(key) {
            return Ok(record.clone());
        }

        let record = read(self.router, key, self.deadline).await?;
        self.reads.insert(key.clone(), record.clone())?;
        Ok(record)
    }

    /// Commits a batch. Returns the position of a condition that has failed, if any.
    async fn commit(&mut self, writes: Vec<Write>) -> Result<Option<usize>, RequestError> {
        let allowance = self.allowance(&writes);
        let transaction = transaction::Transaction { writes, idempotency_key: None };
        let reservation = self.reservation.take();
        match self.router.execute_reserved(transaction, reservation, &allowance).await? {
            Outcome::Committed(_) => Ok(None),
            Outcome::Failed(Failure { position, result: WriteResult::ConditionFailed(_) }) => {
                Ok(Some(position as usize))
            }
            Outcome::Failed(_) | Outcome::ReadLimit => Err(RequestError::BatchTooLarge),
            Outcome::NotApplied(_) => Err(RequestError::TimedOut),
            Outcome::Replayed(_) | Outcome::Rejected(_) | Outcome::Unknown => {
                Err(RequestError::OutcomeUnknown)
            }
        }
    }
}

async fn read(
    router: &Router,
    key: &Bytes,
    deadline: Instant,
) -> Result<Option<Record>, RequestError> {
    let options = RequestOptions { direct: false, deadline };
    Ok(router.read(key.clone(), Consistency::Linearizable, options).await?.value)
}
