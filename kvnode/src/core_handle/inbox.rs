//! The input queue of a shard's thread.
//!
//! Waking a thread costs about as much as handling a write. So the thread drains the queue in
//! batches, is woken only once per sleep, and does not spin before it sleeps. A write wakes it only after
//! the other requests that are ready have been queued too.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::Event;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::task::yield_now;

use super::Input;

/// A bounded queue of inputs for one shard.
#[derive(Debug, Default)]
pub struct Inbox {
    state: Mutex<State>,
    not_empty: Arc<Condvar>,
    not_full: Condvar,
}

#[derive(Debug, Default)]
struct State {
    inputs: VecDeque<Input>,
    thread: Thread,
    /// Whether one of the inputs cannot wait for a wave.
    has_urgent: bool,
    /// Number of producers blocked on a full queue.
    blocked: usize,
    is_closed: bool,
    /// When the shard's thread began its current turn.
    busy_since: Option<Instant>,
    /// Whether the watchdog has found the thread blocked.
    is_stalled: bool,
}

/// Whether the shard's thread needs a notification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Thread {
    /// It runs, or has been notified.
    #[default]
    Awake,
    Asleep,
    /// It sleeps through the writes that wait for a wave, and wakes by a timer.
    Holding,
    /// A task is about to notify it.
    WakingSoon,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Enqueues an input. Returns it instead if the queue holds `inputs_max` inputs or is closed,
    /// or if the input need not wait for a stalled thread.
    pub(super) fn offer(&self, input: Input, inputs_max: usize) -> Option<Input> {
        let state = self.lock();
        if state.is_closed
            || state.inputs.len() >= inputs_max
            || (state.is_stalled && input.can_be_withdrawn())
        {
            return Some(input);
        }
        self.push(state, input);
        None
    }

    /// Blocks until the queue holds fewer than `inputs_max` inputs, then enqueues the input. Drops
    /// it if the queue is closed.
    pub(super) fn put(&self, input: Input, inputs_max: usize) {
        let mut state = self.lock();
        while !state.is_closed && state.inputs.len() >= inputs_max {
            state.blocked += 1;
            self.not_full.wait(&mut state);
            state.blocked -= 1;
        }
        if !state.is_closed {
            self.push(state, input);
        }
    }

    fn push(&self, mut state: MutexGuard<'_, State>, input: Input) {
        let is_write = matches!(input, Input::Event(Event::Write { .. }));
        state.has_urgent |= !input.can_wait();
        state.inputs.push_back(input);
        let needs_wake = match state.thread {
            Thread::Awake => false,
            Thread::Asleep => true,
            Thread::Holding => state.has_urgent,
            Thread::WakingSoon => !is_write,
        };
        if !needs_wake {
            return;
        }

        if is_write && let Ok(runtime) = Handle::try_current() {
            state.thread = Thread::WakingSoon;
            drop(state);
            self.wake_after_ready_tasks(&runtime);
        } else {
            state.thread = Thread::Awake;
            drop(state);
            self.not_empty.notify_one();
        }
    }

    fn wake_after_ready_tasks(&self, runtime: &Handle) {
        let not_empty = Arc::clone(&self.not_empty);
        runtime.spawn(async move {
            yield_now().await;
            not_empty.notify_one();
        });
    }

    pub fn is_empty(&self) -> bool {
        self.lock().inputs.is_empty()
    }

    /// Whether the shard's thread has exited.
    pub(super) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Returns how long the thread's current turn has taken so far.
    pub fn busy_for(&self) -> Option<Duration> {
        self.lock().busy_since.map(|it| it.elapsed())
    }

    /// Records whether the thread is stalled. If so, returns the inputs that need not wait for it.
    pub(super) fn set_stalled(&self, is_stalled: bool) -> VecDeque<Input> {
        let mut state = self.lock();
        state.is_stalled = is_stalled;
        let (withdrawn, kept) =
            state.inputs.drain(..).partition(|it| is_stalled && it.can_be_withdrawn());
        state.inputs = kept;
        withdrawn
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.lock().is_stalled
    }

    /// Waits for an input until `until`, then moves up to `count_max` inputs to `into`. Writes that can wait for a
    /// wave do not end the wait before `holds_until`.
    pub fn take(
        &self,
        holds_until: Instant,
        until: Instant,
        count_max: usize,
        into: &mut Vec<Input>,
    ) {
        let mut state = self.lock();
        state.busy_since = None;
        while !state.has_urgent {
            let now = Instant::now();
            if now < holds_until.min(until) {
                state.thread = Thread::Holding;
                self.not_empty.wait_until(&mut state, holds_until.min(until));
            } else if now < until && state.inputs.is_empty() {
                state.thread = Thread::Asleep;
                self.not_empty.wait_until(&mut state, until);
            } else {
                break;
            }
        }

        let count = state.inputs.len().min(count_max);
        into.extend(state.inputs.drain(..count));
        state.has_urgent = !state.inputs.is_empty();
        state.thread = Thread::Awake;
        state.busy_since = Some(Instant::now());
        if state.blocked > 0 {
            self.not_full.notify_all();
        }
    }

    /// Closes the queue when its thread exits. Drops the queued inputs and rejects further inputs.
    pub fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.busy_since = None;
        let inputs = std::mem::take(&mut state.inputs);
        drop(state);
        self.not_full.notify_all();
        drop(inputs);
    }
}

#[cfg(test)]
mod tests {
    use kvcore::Time;
    use kvcore::partition::{Command, Condition};
    use placement::PartitionId;

    use super::*;
    use crate::core_handle::ReplyTo;

    fn taken(inbox: &Inbox, count_max: usize) -> usize {
        let mut inputs = Vec::new();
        inbox.take(
            Instant::now(),
            Instant::now() + Duration::from_secs(60),
            count_max,
            &mut inputs,
        );
        inputs.len()
    }

    #[test]
    fn a_full_inbox_rejects_offer_and_blocks_put() {
        let inbox = Inbox::default();
        assert_eq!([(); 3].map(|()| inbox.offer(Input::Stop, 2).is_some()), [false, false, true]);
        std::thread::scope(|scope| {
            scope.spawn(|| inbox.put(Input::Stop, 2));
            while inbox.lock().blocked == 0 {
                std::thread::yield_now();
            }
            assert_eq!(taken(&inbox, 5), 2);
            assert_eq!(taken(&inbox, 5), 1);
        });
    }

    #[tokio::test]
    async fn the_writes_of_one_poll_share_a_wake_up() {
        let inbox = Arc::new(Inbox::default());
        let core = Arc::clone(&inbox);
        let turn = tokio::task::spawn_blocking(move || taken(&core, 5));
        while inbox.lock().thread != Thread::Asleep {
            std::thread::yield_now();
        }

        for _ in 0..3 {
            let (reply, _) = ReplyTo::task(None);
            let write = Event::Write {
                partition: PartitionId::new(0),
                command: Command::Tick,
                reply,
                wait_until: Time::NEVER,
                stamp: None,
            };
            assert!(inbox.offer(Input::Event(write), 5).is_none());
            assert_eq!(inbox.lock().thread, Thread::WakingSoon);
        }
        assert_eq!(turn.await.unwrap(), 3);
    }

    #[test]
    fn a_holding_thread_sleeps_through_small_writes_but_not_through_other_inputs() {
        let inbox = Inbox::default();
        std::thread::scope(|scope| {
            let turn = scope.spawn(|| {
                let later = Instant::now() + Duration::from_secs(60);
                let mut inputs = Vec::new();
                inbox.take(later, later, 5, &mut inputs);
                inputs.len()
            });
            while inbox.lock().thread != Thread::Holding {
                std::thread::yield_now();
            }

            let command = Command::Delete { key: "k".into(), condition: Condition::Always };
            let write = Event::write(PartitionId::new(0), command, ReplyTo::task(None).0);
            assert!(inbox.offer(Input::Event(write), 5).is_none());
            assert_eq!(inbox.lock().thread, Thread::Holding);

            inbox.put(Input::Stop, 5);
            assert_eq!(turn.join().unwrap(), 2);
        });
    }

    #[test]
    fn closing_the_inbox_unblocks_producers() {
        let inbox = Inbox::default();
        inbox.put(Input::Stop, 1);
        std::thread::scope(|scope| {
            scope.spawn(|| inbox.put(Input::Stop, 1));
            inbox.close();
        });
        assert!(inbox.offer(Input::Stop, 1).is_some() && inbox.lock().inputs.is_empty());
    }
}
