//! Per-tag queues of the transactions and plain writes that wait for the next round, and the memory
//! limits of rounds.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::Command;
use kvcore::read_gate::ReadTicket;
use kvcore::{Overload, Rejection};
use kvredis::multi::tag_of;
use kvredis::transaction::{Transaction, Verdict};
use parking_lot::Mutex;
use placement::PartitionId;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::timeout;

use crate::core_handle::ReplyTo;
use crate::runtime::memory::{Permit, Pool};
use crate::runtime::stall::Arrival;

/// One partition's transactions use at most `1 / PARTITION_SHARE` of the pool.
const PARTITION_SHARE: usize = 4;
/// A transaction of up to this size does not wait for memory held by other partitions.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// One large round may run at a time, plus one more for each multiple of this size in the pool.
const LARGE_ROUND_BYTES: usize = 128 << 20;
/// Maximum concurrent rounds. Each takes a thread.
const THREADS_MAX: usize = 16;

type Held = Vec<(Command, ReplyTo)>;

/// The queues of all tags that have a running task. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct TransactionQueues(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    by_tag: Mutex<HashMap<Bytes, Queue>>,
    /// The number of queues. Plain writes skip the lock while there are none.
    count: AtomicUsize,
    pool: Pool,
    by_partition: Mutex<HashMap<PartitionId, Pool>>,
    threads: Semaphore,
    large_rounds: Semaphore,
}

/// A transaction's memory permits: in its partition's share, and in the node's pool.
pub(super) type MemoryPermits = [Permit; 2];

/// The memory that a round may use. A transaction that needs more runs again in a large round.
#[derive(Debug)]
pub(super) struct Allowance<'a> {
    /// The limit for the values that the round reads.
    pub read_bytes: usize,
    /// The limit for each script.
    pub script_bytes: usize,
    _permit: Option<SemaphorePermit<'a>>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<QueuedTransaction>,
    held: Held,
}

/// A queued transaction.
#[derive(Debug)]
pub(super) struct QueuedTransaction {
    pub transaction: Transaction,
    /// Makes the transaction's reads linearizable.
    pub ticket: ReadTicket,
    pub deadline: Instant,
    pub arrival: Arrival,
    /// When the transaction is stopped, so that the writes held behind it do not time out.
    pub cutoff: Instant,
    /// Whether the transaction has exceeded the allowance of an ordinary round.
    pub is_large: bool,
    /// The keys of each conflict: a locked key, or those of a round whose conditions have failed.
    pub conflicts: Vec<Arc<[Bytes]>>,
    pub reply: oneshot::Sender<Result<Verdict, Rejection>>,
    pub _memory: MemoryPermits,
}

impl QueuedTransaction {
    /// Whether the request has neither timed out nor been canceled.
    pub fn is_awaited(&self) -> bool {
        !self.reply.is_closed() && Instant::now() < self.deadline
    }

    pub fn respond(self, verdict: Result<Verdict, Rejection>) {
        // The client may have timed out.
        let _ = self.reply.send(verdict);
    }
}

impl TransactionQueues {
    pub fn new(pool: Pool) -> Self {
        Self(Arc::new(Shared {
            by_tag: Mutex::default(),
            count: AtomicUsize::new(0),
            by_partition: Mutex::default(),
            threads: Semaphore::new(THREADS_MAX),
            large_rounds: Semaphore::new(1 + pool.limit() / LARGE_ROUND_BYTES),
            pool,
        }))
    }

    /// Returns the memory pool of all transactions.
    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    /// Reserves memory for a transaction. Waits for at most half of the remaining time.
    pub(super) async fn admit(
        &self,
        partition: PartitionId,
        bytes: usize,
        deadline: Instant,
    ) -> Result<MemoryPermits, Rejection> {
        let pool = &self.0.pool;
        let share = self.share_of(partition);
        let admitted = async {
            let of_partition = share.reserve_large(bytes).await;
            match bytes <= SMALL_BYTES_MAX {
                true => [of_partition, pool.charge(bytes)],
                false => [of_partition, pool.reserve_large(bytes).await],
            }
        };
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        timeout(half, admitted)
            .await
            .map_err(|_elapsed| Rejection::Overloaded(Overload::TransactionMemory))
    }

    fn share_of(&self, partition: PartitionId) -> Pool {
        let mut shares = self.0.by_partition.lock();
        let new = || Pool::new(self.0.pool.limit() / PARTITION_SHARE);
        shares.entry(partition).or_insert_with(new).clone()
    }

    /// Returns the allowance of a round. A large round waits for a permit, and is then subject only
    /// to the per-transaction limits.
    pub(super) async fn allowance(&self, is_large: bool) -> Allowance<'_> {
        if is_large {
            let _permit = self.0.large_rounds.acquire().await.ok();
            return Allowance { read_bytes: usize::MAX, script_bytes: usize::MAX, _permit };
        }
        let limit = self.0.pool.limit();
        Allowance { read_bytes: limit / THREADS_MAX, script_bytes: limit / 8, _permit: None }
    }

    /// Queues a transaction. Returns `true` if the caller must start the tag's task.
    pub(super) fn push(&self, tag: &Bytes, waiting: QueuedTransaction) -> bool {
        let mut queues = self.0.by_tag.lock();
        let before = queues.len();
        queues.entry(tag.clone()).or_default().waiting.push_back(waiting);
        self.0.count.store(queues.len(), Ordering::Relaxed);
        queues.len() > before
    }

    /// Holds back a plain write if its tag has a queue. Otherwise returns the write.
    pub(super) fn hold(&self, command: Command, reply: ReplyTo) -> Option<(Command, ReplyTo)> {
        // A round may be waiting for a lock, so nothing that leads to its release may be held.
        if self.0.count.load(Ordering::Relaxed) > 0
            && !matches!(&command, Command::Transaction(step) if step.spans_partitions() || step.replaces().is_some())
            && let Some(tag) = command.key().map(tag_of)
            && let Some(queue) = self.0.by_tag.lock().get_mut(&tag)
        {
            queue.held.push((command, reply));
            return None;
        }
        Some((command, reply))
    }

    pub(super) fn take_held(&self, tag: &Bytes) -> Held {
        let mut queues = self.0.by_tag.lock();
        queues.get_mut(tag).map(|queue| mem::take(&mut queue.held)).unwrap_or_default()
    }

    /// Returns the transactions for the next round, starting with those in `retries`.
    ///
    /// # Errors
    /// Returns the held writes if no transaction is left. The queue is then removed, and its task
    /// must exit.
    pub(super) fn next_round(
        &self,
        tag: &Bytes,
        mut retries: VecDeque<QueuedTransaction>,
    ) -> Result<VecDeque<QueuedTransaction>, Held> {
        let mut queues = self.0.by_tag.lock();
        retries.extend(queues.get_mut(tag).into_iter().flat_map(|queue| queue.waiting.drain(..)));
        retries.retain(QueuedTransaction::is_awaited);
        if !retries.is_empty() {
            return Ok(retries);
        }
        let held = queues.remove(tag).map(|queue| queue.held).unwrap_or_default();
        self.0.count.store(queues.len(), Ordering::Relaxed);
        Err(held)
    }

    /// Waits until a round may take a thread.
    pub(super) async fn thread(&self) -> SemaphorePermit<'_> {
        self.0.threads.acquire().await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn one_partition_cannot_take_the_whole_pool() {
        const MIB: usize = 1 << 20;
        let queues = TransactionQueues::new(Pool::new(32 * MIB));
        let deadline = Instant::now() + Duration::from_secs(60);
        let admit = |partition, bytes| {
            queues.admit(PartitionId::new(partition), bytes, deadline).now_or_never()
        };
        let held: Vec<_> = std::iter::from_fn(|| admit(0, MIB)).collect();
        assert_eq!(held.len(), 32 / PARTITION_SHARE);
        assert!(admit(1, 16 * MIB).is_some_and(|admitted| admitted.is_ok()));
    }
}
