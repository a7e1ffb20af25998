//! A transaction that needs a locked key leaves its round, and waits without an interpreter or a
//! thread. The other transactions, also those on its tag, continue.

use bytes::Bytes;
use kvcore::transaction::serve;
use kvredis::transaction::{Transaction, Verdict};
use placement::PartitionId;

use super::CONFLICTS_MAX;
use super::queues::QueuedTransaction;
use crate::replica::store::LocalStore;

impl LocalStore {
    /// Returns a key that the transaction names and a writer has locked. Even a blind write to that key
    /// would make the whole round wait.
    pub(super) fn locked_key(
        &self,
        partition: PartitionId,
        transaction: &Transaction,
    ) -> Option<Bytes> {
        let gate = self.replica(partition)?.gate;
        let mask = Some(gate.locks().mask()).filter(|mask| !mask.is_empty())?;
        transaction.named_keys(self.context().now_ms).into_iter().find(|key| {
            mask.may_contain(key)
                && self.cached_lock(partition, &gate, key).is_some_and(|it| !it.is_read_only)
        })
    }

    /// Queues a transaction again once `key` is released.
    pub(super) fn requeue_after_release(
        &self,
        partition: PartitionId,
        tag: Bytes,
        key: Bytes,
        mut waiting: QueuedTransaction,
    ) {
        let store = self.clone();
        tokio::spawn(async move {
            waiting.conflicts += 1;
            match serve::wait_for_key(&store, partition, &key, waiting.deadline).await {
                Err(rejection) => waiting.respond(Err(rejection)),
                Ok(()) if waiting.conflicts >= CONFLICTS_MAX => {
                    waiting.respond(Ok(Verdict::Contended))
                }
                Ok(()) => {
                    if store.transactions.requeue(&tag, waiting) {
                        store.drive(partition, tag).await;
                    }
                }
            }
        });
    }
}
