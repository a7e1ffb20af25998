//! A transaction that needs a locked key leaves its round, and waits without an interpreter or a
//! thread. The other transactions, also those on its tag, continue.
//!
//! After repeated conflicts, a round first takes a [reservation](kvcore::transaction::Reservation).
//! If each transaction took its own, it would cause the conflicts of the next, and they would never
//! share a round again.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::transaction::{
    self, Commit, Prepare, Priority, TransactionCommand, TransactionId,
};
use kvcore::partition::{Action, Command, Limits, Write};
use kvcore::transaction::recovery::LOCK_TTL;
use kvcore::transaction::serve;
use kvredis::transaction::{Transaction, Verdict};
use placement::PartitionId;

use super::queues::QueuedTransaction;
use crate::core_handle::ReplyTo;
use crate::replica::store::LocalStore;

/// A transaction's round reserves keys after this many conflicts.
const RESERVE_AFTER: usize = 2;
/// The further conflicts after which the leader stops trying.
const RESERVED_ROUNDS_MAX: usize = 5;

/// Returns the command that commits a round.
pub(super) fn command_for(writes: Vec<Write>, reservation: Option<TransactionId>) -> Command {
    let Some(id) = reservation else { return Command::Batch(writes) };
    Command::Transaction(TransactionCommand::Commit(Box::new(Commit {
        id,
        positions: (0..).take(writes.len()).collect(),
        writes,
        read_bytes_max: u32::MAX,
        tickets: Vec::new(),
        failure: None,
        idempotency: None,
        replaces: reservation,
        priority: None,
        valid_until_ms: None,
        starts_ttls: false,
    })))
}

impl QueuedTransaction {
    /// Returns whether the transaction must return to its node, which runs it with locks.
    pub(super) fn is_contended(&self) -> bool {
        self.conflicts.len() > RESERVE_AFTER + RESERVED_ROUNDS_MAX
    }
}

impl LocalStore {
    /// Tries to reserve the keys of repeated conflicts. Returns the ID that must be replaced or released.
    pub(super) async fn reserve_contended(
        &self,
        partition: PartitionId,
        waiting: &VecDeque<QueuedTransaction>,
        deadline: Instant,
    ) -> Option<TransactionId> {
        let contended = waiting.iter().filter(|it| it.conflicts.len() >= RESERVE_AFTER);
        let mut conflicts: Vec<_> = contended.flat_map(|it| &it.conflicts).collect();
        // The transactions of a round share its list of keys.
        conflicts.sort_by_key(|keys| keys.as_ptr());
        conflicts.dedup_by(|one, other| Arc::ptr_eq(one, other));
        let keys: BTreeSet<Bytes> = conflicts.into_iter().flat_map(|keys| keys.to_vec()).collect();
        if keys.is_empty() {
            return None;
        }

        let check = |key| Write::unconditional(key, Action::Check);
        let timestamp_ms = self.context().now_ms;
        let id = TransactionId { timestamp_ms, random: rand::random() };
        let prepare = Prepare {
            id,
            home: partition,
            writes: keys.into_iter().take(Limits::BATCH_MAX).map(check).collect(),
            read_bytes_max: 0,
            ttl_ms: u64::try_from(self.view.scaled(LOCK_TTL).as_millis()).unwrap_or(u64::MAX),
            is_ordered: true,
            replaces: None,
            priority: Some(Priority { timestamp_ms, coordinator: self.node, sequence: 0 }),
        };

        // The round's conditions keep it safe if this fails.
        let command = Command::Transaction(TransactionCommand::Prepare(Box::new(prepare)));
        let _ = self.write(partition, command, None, deadline).await;
        Some(id)
    }

    pub(super) fn release_reservation(&self, partition: PartitionId, id: TransactionId) {
        let release = transaction::Verdict::Aborted.resolve(id, partition);
        self.core.write(partition, release, ReplyTo::task(None).0);
    }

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
            waiting.conflicts.push([key.clone()].into());
            match serve::wait_for_key(&store, partition, &key, waiting.deadline).await {
                Err(rejection) => waiting.respond(Err(rejection)),
                Ok(()) if waiting.is_contended() => waiting.respond(Ok(Verdict::Contended)),
                Ok(()) => {
                    if store.transactions.push(&tag, waiting) {
                        store.drive(partition, tag).await;
                    }
                }
            }
        });
    }
}
