//! The transactions and plain writes that wait for the next round of their tag.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::Command;
use kvredis::multi::tag_of;
use kvredis::transaction::{Transaction, Verdict};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, oneshot};

use crate::core_handle::ReplyTo;
use crate::rpc::messages::PeerRefusal;

/// Bytes of all waiting transactions on a node.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Rounds that run at a time. Each takes a thread.
const THREADS_MAX: usize = 16;

type Answer = oneshot::Sender<Result<Verdict, PeerRefusal>>;
type Held = Vec<(Command, ReplyTo)>;

/// The queues of all tags that have a running task. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct TransactionQueues(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    by_tag: Mutex<HashMap<Bytes, Queue>>,
    /// The number of queues. Plain writes skip the lock while there are none.
    count: AtomicUsize,
    memory: Arc<Semaphore>,
    threads: Semaphore,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    held: Held,
}

/// A transaction whose client waits.
#[derive(Debug)]
pub(super) struct Waiting {
    pub transaction: Transaction,
    pub deadline: Instant,
    reply: Answer,
    _memory: OwnedSemaphorePermit,
}

impl Waiting {
    pub fn answer(self, verdict: Result<Verdict, PeerRefusal>) {
        // The client may have timed out.
        let _ = self.reply.send(verdict);
    }
}

impl Default for TransactionQueues {
    fn default() -> Self {
        let (memory, threads) =
            (Arc::new(Semaphore::new(WAITING_BYTES_MAX)), Semaphore::new(THREADS_MAX));
        Self(Arc::new(Shared {
            by_tag: Mutex::default(),
            count: AtomicUsize::new(0),
            memory,
            threads,
        }))
    }
}

impl TransactionQueues {
    /// Queues a transaction. Returns true if the caller must start the tag's task.
    pub(super) fn push(
        &self,
        tag: &Bytes,
        transaction: Transaction,
        deadline: Instant,
        reply: Answer,
    ) -> Result<bool, PeerRefusal> {
        let bytes = u32::try_from(transaction.size()).unwrap_or(u32::MAX);
        let taken = Arc::clone(&self.0.memory).try_acquire_many_owned(bytes);
        let _memory = taken.map_err(|_| PeerRefusal::Overloaded)?;
        let mut queues = self.lock();
        let before = queues.len();
        let waiting = Waiting { transaction, deadline, reply, _memory };
        queues.entry(tag.clone()).or_default().waiting.push_back(waiting);
        self.0.count.store(queues.len(), Ordering::Relaxed);
        Ok(queues.len() > before)
    }

    /// Holds a plain write back if its tag has a queue, and returns it otherwise.
    pub(super) fn hold(&self, command: Command, reply: ReplyTo) -> Option<(Command, ReplyTo)> {
        if self.0.count.load(Ordering::Relaxed) > 0
            && let Some(tag) = command.key().map(tag_of)
            && let Some(queue) = self.lock().get_mut(&tag)
        {
            queue.held.push((command, reply));
            return None;
        }
        Some((command, reply))
    }

    pub(super) fn take_held(&self, tag: &Bytes) -> Held {
        self.lock().get_mut(tag).map(|queue| mem::take(&mut queue.held)).unwrap_or_default()
    }

    /// The transactions of the next round, beginning with those that run `again`.
    ///
    /// # Errors
    /// The held writes, if no transaction is left. The queue is then removed, and its task must end.
    pub(super) fn next_round(
        &self,
        tag: &Bytes,
        mut again: VecDeque<Waiting>,
    ) -> Result<VecDeque<Waiting>, Held> {
        let (mut queues, now) = (self.lock(), Instant::now());
        again.extend(queues.get_mut(tag).into_iter().flat_map(|queue| queue.waiting.drain(..)));
        again.retain(|waiting| waiting.deadline > now);
        if !again.is_empty() {
            return Ok(again);
        }
        let held = queues.remove(tag).map(|queue| queue.held).unwrap_or_default();
        self.0.count.store(queues.len(), Ordering::Relaxed);
        Err(held)
    }

    /// Waits until a round may take a thread.
    pub(super) async fn thread(&self) -> SemaphorePermit<'_> {
        self.0.threads.acquire().await.expect("it is never closed")
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Bytes, Queue>> {
        self.0.by_tag.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
