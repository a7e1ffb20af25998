//! Queues for the clients that wait to create a key, which is how they take a lock (ADR 47).
//!
//! A queue only decides who tries next. The conditional write still decides who holds the lock, so the
//! queues are neither stored nor replicated.

mod pollers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::Rejection;
use kvcore::partition::{Action, Command, Condition, Write};
use kvcore::transaction::serve;
use parking_lot::Mutex;
use placement::PartitionId;
use retry::Backoff;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use self::pollers::{POLL_INTERVAL_MAX, Pollers};
use super::store::LocalStore;
use crate::rpc::lock_queue::{LockWait, Turn};
use crate::runtime::clock::halfway_to;

/// How long a waiter has to take the lock, before the next waiter's turn.
const TURN_LENGTH: Duration = Duration::from_millis(250);
/// The first waiter also reads the key, which may expire or be deleted by a batch.
const READ_INTERVAL: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

/// The queues of all keys that this node leads. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockQueues(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    queues: HashMap<Bytes, Queue>,
    last_id: u64,
    /// The number of queues at which the unused queues are removed.
    sweep_at: usize,
}

#[derive(Debug, Default)]
struct Queue {
    waiters: BTreeMap<Position, oneshot::Sender<()>>,
    pollers: Pollers,
    turn_ends_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    waiting_since: Instant,
    id: u64,
}

/// Leaves its queue when it is dropped.
struct Waiter<'a> {
    queues: &'a LockQueues,
    key: Bytes,
    position: Position,
    turn: oneshot::Receiver<()>,
}

impl LocalStore {
    /// Waits until the caller should try to create a key, in a partition that this node leads.
    pub async fn wait_for_lock(
        &self,
        partition: PartitionId,
        wait: &LockWait,
        deadline: Instant,
    ) -> Result<Turn, Rejection> {
        self.replica_to_read(partition, &wait.key)?;
        let is_free = async || {
            let record =
                serve::read_key(self, (partition, None), &wait.key, Instant::now(), deadline);
            match record.await {
                Ok(record) => Ok(record.is_none()),
                Err(Rejection::Locked { .. }) => Ok(false),
                Err(rejection) => Err(rejection),
            }
        };

        let now = Instant::now();
        let length = Duration::from_millis(wait.length_ms.min(LockWait::LENGTH_MS_MAX).into());
        let ends_at = halfway_to(deadline).min(now + length);
        let waiting_since = now.checked_sub(Duration::from_millis(wait.waited_ms)).unwrap_or(now);
        let mut waiter = self.lock_queues.join(&wait.key, waiting_since, now);

        // This read also rejects the request on a follower.
        if is_free().await? && waiter.take_turn(Instant::now()) {
            return Ok(Turn::Immediate);
        }

        let mut interval = READ_INTERVAL;
        while Instant::now() < ends_at {
            let is_next = waiter.is_next(Instant::now());
            let pause = if is_next { interval.next_delay() } else { TURN_LENGTH / 2 };
            if timeout_at(ends_at.min(Instant::now() + pause).into(), &mut waiter.turn)
                .await
                .is_ok()
            {
                return Ok(Turn::AfterWaiting);
            }

            if waiter.is_next(Instant::now()) && is_free().await? {
                waiter.take_turn(Instant::now());
            }
        }

        Ok(if waiter.leave() { Turn::AfterWaiting } else { Turn::NotYet })
    }
}

impl LockQueues {
    /// Records a command that tries to take a lock with a queue.
    pub fn note_attempt(&self, command: &Command) {
        if let Command::Put { key, value, condition: Condition::Absent, .. }
        | Command::Write(Write {
            key,
            action: Action::Put { value, .. },
            condition: Condition::Absent,
            ..
        }) = command
            && let Some(queue) = self.0.lock().queues.get_mut(key)
        {
            queue.pollers.note_attempt(value, Instant::now());
        }
    }

    /// Returns the key that a command deletes, if it has a queue.
    pub fn released_by(&self, command: &Command) -> Option<Bytes> {
        let (Command::Delete { key, .. }
        | Command::Write(Write { key, action: Action::Delete, .. })) = command
        else {
            return None;
        };
        self.0.lock().queues.contains_key(key).then(|| key.clone())
    }

    pub fn wake_next(&self, key: &[u8]) {
        let mut state = self.0.lock();
        let Some(queue) = state.queues.get_mut(key) else { return };

        let now = Instant::now();
        let first_since = queue.waiters.keys().next().map_or(now, |first| first.waiting_since);
        if queue.pollers.note_release(first_since, now) {
            queue.turn_ends_at = Some(now + POLL_INTERVAL_MAX);
        } else {
            queue.start_next_turn(now);
        }
    }

    fn join(&self, key: &[u8], waiting_since: Instant, now: Instant) -> Waiter<'_> {
        let mut state = self.0.lock();
        if state.queues.len() >= state.sweep_at {
            state.queues.retain(|_, queue| !queue.waiters.is_empty() || queue.has_turn(now));
            state.sweep_at = 2 * state.queues.len();
        }

        state.last_id += 1;
        let position = Position { waiting_since, id: state.last_id };

        // Copied, so that the queue does not keep the request's buffer.
        let key = Bytes::copy_from_slice(key);
        let (sender, turn) = oneshot::channel();
        state.queues.entry(key.clone()).or_default().waiters.insert(position, sender);
        Waiter { queues: self, key, position, turn }
    }
}

impl Queue {
    fn has_turn(&self, now: Instant) -> bool {
        self.turn_ends_at.is_some_and(|end| now < end)
    }

    fn is_next(&self, position: Position, now: Instant) -> bool {
        !self.has_turn(now) && self.waiters.keys().next() == Some(&position)
    }

    fn start_next_turn(&mut self, now: Instant) {
        self.turn_ends_at = None;

        while let Some((_, waiter)) = self.waiters.pop_first() {
            if waiter.send(()).is_ok() {
                self.turn_ends_at = Some(now + TURN_LENGTH);
                return;
            }
        }
    }
}

impl Waiter<'_> {
    fn is_next(&self, now: Instant) -> bool {
        let state = self.queues.0.lock();
        state.queues.get(&self.key).is_some_and(|queue| queue.is_next(self.position, now))
    }

    /// Starts this waiter's turn. Returns `false` if it is not the next.
    fn take_turn(&self, now: Instant) -> bool {
        let mut state = self.queues.0.lock();
        let Some(queue) = state.queues.get_mut(&self.key) else { return false };

        let is_next = queue.is_next(self.position, now);
        if is_next {
            queue.start_next_turn(now);
        }
        is_next
    }

    /// Returns whether the waiter has got its turn.
    fn leave(mut self) -> bool {
        self.turn.close();
        self.turn.try_recv().is_ok()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.queues.0.lock().queues.get_mut(&self.key) {
            queue.waiters.remove(&self.position);
        }
    }
}
