//! Looks up the locks in the local replicas.

use std::ops::ControlFlow;
use std::time::Instant;

use bytes::Bytes;
use kvcore::Rejection;
use kvcore::partition::transaction::{Intent, Lock};
use kvcore::read_gate::ReadGate;
use kvcore::transaction::serve::{self, Holders, Replica};
use placement::PartitionId;
use storage::{CacheLookup, LockRange, ReadPoint, StorageError, decode_lock};

use super::store::LocalStore;
use crate::core_handle::recoveries::RECOVERIES_MAX;
use crate::rpc::transactions::TransactionStatus;

impl LocalStore {
    /// Returns the lock on a key, if it can be read from memory.
    pub(super) fn cached_lock(
        &self,
        partition: PartitionId,
        gate: &ReadGate,
        key: &[u8],
    ) -> Option<Lock> {
        let generation = gate.generation();
        let row = self.database.get_cached(partition, generation.system(), &Lock::row(key));
        let Ok(CacheLookup::Hit(row)) = row else { return None };
        decode_lock((partition, generation), key, row).ok()?
    }

    /// Waits for the transactions that have locked keys of the local replica for writing.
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
                if !lock.is_read_only {
                    holders.entry((partition, lock.holder)).or_insert_with(first);
                }
                Ok(())
            })?;
            Ok(holders)
        };
        let holders = self.list(partition, list).await?;
        serve::wait_for_holders(self, holders, until).await.map_err(|(_, rejection)| rejection)
    }

    /// Returns the status of a partition that this node leads, as a linearizable read.
    pub(crate) async fn transaction_status(
        &self,
        partition: PartitionId,
        with_locks: bool,
        deadline: Instant,
    ) -> Result<TransactionStatus, Rejection> {
        let read = |replica: Replica| async move {
            let needs_cut = replica.gate.locks().needs_cut();
            let writing_locks = match with_locks {
                true => self.intent_locks(partition, Intent::is_writing, RECOVERIES_MAX).await?,
                false => Vec::new(),
            };
            Ok(TransactionStatus { needs_cut, writing_locks })
        };
        serve::as_leader(self, (partition, None), 0, deadline, read).await
    }

    /// Returns a lock of each wanted intent in the local replica, up to `count_max`.
    pub(crate) async fn intent_locks(
        &self,
        partition: PartitionId,
        is_wanted: fn(&Intent) -> bool,
        count_max: usize,
    ) -> Result<Vec<Lock>, Rejection> {
        let list = move |point: &ReadPoint| {
            let mut locks = Vec::new();
            point.intents(partition, |intent| {
                locks.extend(is_wanted(&intent).then_some(intent.lock));
                match locks.len() < count_max {
                    true => ControlFlow::Continue(()),
                    false => ControlFlow::Break(()),
                }
            })?;
            Ok(locks)
        };
        self.list(partition, list).await
    }

    /// Reads a partition's rows at a new read point, on a blocking thread.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&ReadPoint) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, Rejection> {
        let generation = self.generation(partition);
        let read = async {
            let database = self.database.clone();
            let _permit = self.disk_read_permit(0).await;
            tokio::task::spawn_blocking(move || read(&database.read_point())).await
        };
        match self.unless_reads_hang(partition, read).await? {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(error)) if error.is_timeout() => Err(Rejection::DeadlineExceeded),
            Ok(Err(error)) => Err(self.read_failed(partition, generation, &error)),
            Err(interrupted) => Err(Rejection::Storage { reason: interrupted.to_string() }),
        }
    }
}
