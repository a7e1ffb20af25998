//! The locks of transactions, as readers meet them: looking them up, waiting for them, and starting
//! the recovery of those that are overdue.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use kvcore::group::LOCK_WAIT_MAX;
use kvcore::partition::Command;
use kvcore::partition::transaction::{Lock, TransactionId};
use kvcore::read_gate::ReadGate;
use kvcore::{Generation, Rejection};
use placement::PartitionId;
use storage::{CacheLookup, LockRange, ReadPoint, StorageError, decode_lock};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout_at;

use super::store::LocalStore;
use crate::rpc::transactions::TransactionStatus;
use crate::runtime::clock;

/// Maximum recoveries that are queued or in progress. Further requests are dropped, and repeated by
/// the next reader or sweep.
const RECOVERIES_MAX: usize = 4096;

/// One locked key of each transaction that a read must wait for.
pub(super) type Holders = BTreeMap<(PartitionId, TransactionId), (Bytes, Lock)>;

/// The overdue locks that await recovery, each at most once. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Recoveries {
    pending: Arc<Mutex<HashSet<(PartitionId, TransactionId)>>>,
    queue: UnboundedSender<(PartitionId, Lock)>,
}

impl Recoveries {
    /// Also returns the queue of requests, which `pending` bounds.
    pub fn new() -> (Self, UnboundedReceiver<(PartitionId, Lock)>) {
        let (queue, requests) = unbounded_channel();
        (Self { pending: Arc::default(), queue }, requests)
    }

    pub fn request(&self, partition: PartitionId, lock: Lock) {
        let mut pending = self.lock();
        if pending.len() < RECOVERIES_MAX && pending.insert((partition, lock.holder)) {
            // The receiver is gone only while the node stops.
            let _ = self.queue.send((partition, lock));
        }
    }

    /// Allows the next request for this lock.
    pub fn finish(&self, partition: PartitionId, lock: &Lock) {
        self.lock().remove(&(partition, lock.holder));
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<(PartitionId, TransactionId)>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LocalStore {
    /// Returns whether a key is locked, or that cannot be told without a disk read.
    pub(super) fn may_be_locked(
        &self,
        gate: &ReadGate,
        (partition, generation): (PartitionId, Generation),
        key: &[u8],
    ) -> Result<bool, StorageError> {
        if !gate.locks().mask().may_contain(key) || self.faults.locks_ignored() {
            return Ok(false);
        }
        let row = self.database.get_cached(partition, generation.system(), &Lock::row(key))?;
        Ok(row != CacheLookup::Hit(None))
    }

    /// Returns the lock on a key.
    pub(super) async fn lock_of(
        &self,
        gate: &ReadGate,
        (partition, generation): (PartitionId, Generation),
        key: &[u8],
    ) -> Result<Option<Lock>, Rejection> {
        if !gate.locks().mask().may_contain(key) || self.faults.locks_ignored() {
            return Ok(None);
        }
        let row = self.read_row(partition, generation.system(), &Lock::row(key)).await?;
        decode_lock((partition, generation), key, row)
            .map_err(|it| self.read_failed(partition, &it))
    }

    /// Returns until when a read that starts now may wait for locks.
    pub(super) fn lock_deadline(&self, deadline: Instant) -> Instant {
        clock::cutoff(deadline).min(Instant::now() + self.view.scaled(LOCK_WAIT_MAX))
    }

    /// Waits until the local replica has released a lock on `key`.
    ///
    /// # Errors
    /// [`Rejection::Locked`] at `until`, or immediately if the lock is overdue.
    pub(super) async fn wait_for_release(
        &self,
        partition: PartitionId,
        key: &[u8],
        lock: Lock,
        until: Instant,
    ) -> Result<(), Rejection> {
        self.counters.lock_waits.increment(1);
        while Instant::now() < until {
            let no_replica = || Rejection::NoReplica { epoch: self.view.epoch() };
            let replica = self.replica(partition).ok_or_else(no_replica)?;
            let (gate, unlocked) = (&replica.gate, replica.next_unlock());
            let current = self.lock_of(gate, (partition, gate.generation()), key).await?;
            if current.is_none_or(|current| current.holder != lock.holder) {
                return Ok(());
            }
            self.reject_if_overdue(partition, gate, lock)?;
            let _ = timeout_at(until.into(), unlocked).await;
        }
        let replica = self.replica(partition);
        replica.map_or(Ok(()), |it| self.reject_if_overdue(partition, &it.gate, lock))?;
        Err(Rejection::Locked { is_overdue: false })
    }

    /// Waits until all of these locks are released. Starts the recovery of all that are overdue.
    /// An error comes with its partition.
    pub(super) async fn wait_for_holders(
        &self,
        holders: Holders,
        until: Instant,
    ) -> Result<(), (PartitionId, Rejection)> {
        let mut result = Ok(());
        for ((partition, _), (key, lock)) in holders {
            let released = self.wait_for_release(partition, &key, lock, until).await;
            result = result.and(released.map_err(|rejection| (partition, rejection)));
        }
        result
    }

    /// Rejects a command that would meet an overdue lock, and starts that lock's recovery. The
    /// command's retries then stay out of the log for as long as the lock's home is unavailable.
    pub(super) fn reject_if_stuck(
        &self,
        partition: PartitionId,
        gate: &ReadGate,
        command: &Command,
    ) -> Result<(), Rejection> {
        let (mask, generation) = (gate.locks().mask(), gate.generation());
        if mask.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for key in command.keys().filter(|key| mask.may_contain(key)) {
            // The core handles a row that is not in memory, or unreadable.
            let row = self.database.get_cached(partition, generation.system(), &Lock::row(key));
            if let Ok(CacheLookup::Hit(row)) = row
                && let Ok(Some(lock)) = decode_lock((partition, generation), key, row)
            {
                result = result.and(self.reject_if_overdue(partition, gate, lock));
            }
        }
        result
    }

    fn reject_if_overdue(
        &self,
        partition: PartitionId,
        gate: &ReadGate,
        lock: Lock,
    ) -> Result<(), Rejection> {
        if !lock.is_overdue(gate.clock_ms(clock::now())) {
            return Ok(());
        }
        self.recoveries.request(partition, lock);
        Err(Rejection::Locked { is_overdue: true })
    }

    /// Waits for the transactions that have locks in the local replica now.
    pub(crate) async fn wait_for_all_locks(
        &self,
        partition: PartitionId,
        until: Instant,
    ) -> Result<(), Rejection> {
        let Some(replica) = self.replica(partition).filter(|it| it.gate.locks().intents() > 0)
        else {
            return Ok(());
        };
        let data = (partition, replica.gate.generation());
        let list = move |point: &ReadPoint| {
            let mut holders = Holders::new();
            point.locks(data, LockRange::default(), until, |key, lock| {
                let first = || (Bytes::copy_from_slice(key), lock);
                holders.entry((partition, lock.holder)).or_insert_with(first);
                Ok(())
            })?;
            Ok(holders)
        };
        let holders = self.list(partition, list).await?;
        self.wait_for_holders(holders, until).await.map_err(|(_, rejection)| rejection)
    }

    /// Returns the status of a partition that this node leads, as a linearizable read.
    pub(crate) async fn transaction_status(
        &self,
        partition: PartitionId,
        with_locks: bool,
        deadline: Instant,
    ) -> Result<TransactionStatus, Rejection> {
        if self.read_index_under_lease(partition).is_none() {
            self.confirm_leadership(partition, deadline).await?;
        }
        let no_replica = || Rejection::NoReplica { epoch: self.view.epoch() };
        let replica = self.replica(partition).ok_or_else(no_replica)?;
        let (generation, needs_cut) = (replica.gate.generation(), replica.gate.locks().needs_cut());
        let list = move |point: &ReadPoint| {
            let mut locks = Vec::new();
            point.intents(partition, |intent| {
                locks.extend(intent.is_writing().then_some(intent.lock));
                if locks.len() < RECOVERIES_MAX {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            Ok(locks)
        };
        let writing_locks = if with_locks { self.list(partition, list).await? } else { Vec::new() };
        let is_current = self.is_current(partition, &replica, generation);
        is_current.then_some(TransactionStatus { needs_cut, writing_locks }).ok_or_else(no_replica)
    }

    /// Reads a partition's rows at a new read point, on a blocking thread.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&ReadPoint) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, Rejection> {
        let (database, _permit) = (self.database.clone(), self.disk_read_permit(0).await);
        match tokio::task::spawn_blocking(move || read(&database.read_point())).await {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(error)) if error.is_timeout() => Err(Rejection::DeadlineExceeded),
            Ok(Err(error)) => Err(self.read_failed(partition, &error)),
            Err(interrupted) => Err(Rejection::Storage { reason: interrupted.to_string() }),
        }
    }
}
