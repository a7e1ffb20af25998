//! Keeps a task's wake-ups of itself from the scheduler.
//!
//! The parts of one task wake each other, as when a request's response is queued for the socket. tokio
//! takes that for a yield: it queues the task again, and wakes another thread to steal it. That costs a system call
//! and two context switches, which is more than a small request.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::AcqRel;
use std::task::{Context, Poll, Wake, Waker};

use pin_project_lite::pin_project;

/// A future that keeps waking itself wants to yield, so it gets no more polls in a row.
const POLLS_MAX: usize = 2;

const POLLING: u8 = 1;
const WOKEN: u8 = 2;

pin_project! {
    /// The future of [`absorb`].
    pub struct Absorbing<F> {
        #[pin]
        work: F,
        // The relay, and the waker that calls it.
        relay: Option<(Arc<Relay>, Waker)>,
    }
}

/// Passes wake-ups on to the task, unless the task is being polled.
struct Relay {
    task: Waker,
    state: AtomicU8,
}

/// Runs a future, and polls it again immediately if it was woken while it ran.
pub fn absorb<F: Future>(work: F) -> Absorbing<F> {
    Absorbing { work, relay: None }
}

impl<F: Future> Future for Absorbing<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        let task = context.waker();
        this.relay.take_if(|(relay, _)| !relay.task.will_wake(task));
        let (relay, waker) = this.relay.get_or_insert_with(|| {
            let relay = Arc::new(Relay { task: task.clone(), state: AtomicU8::new(0) });
            (Arc::clone(&relay), Waker::from(relay))
        });

        for _ in 0..POLLS_MAX {
            relay.state.swap(POLLING, AcqRel);
            let polled = this.work.as_mut().poll(&mut Context::from_waker(waker));
            let was_woken = relay.state.swap(0, AcqRel) & WOKEN != 0;
            if polled.is_ready() || !was_woken {
                return polled;
            }
        }

        task.wake_by_ref();
        Poll::Pending
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.fetch_or(WOKEN, AcqRel) & POLLING == 0 {
            self.task.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Task {
        wakes: AtomicUsize,
    }

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.wakes.fetch_add(1, Relaxed);
        }
    }

    fn poll_on<F: Future>(task: &Arc<Task>, future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(&Waker::from(Arc::clone(task))))
    }

    /// Wakes itself this many times before it completes.
    fn yielding(mut count: usize) -> impl Future<Output = ()> {
        poll_fn(move |context| {
            if count == 0 {
                return Poll::Ready(());
            }
            count -= 1;
            context.waker().wake_by_ref();
            Poll::Pending
        })
    }

    #[test]
    fn one_wake_up_during_a_poll_does_not_reach_the_task() {
        let task = Arc::<Task>::default();
        assert!(poll_on(&task, pin!(absorb(yielding(1)))).is_ready());
        assert_eq!(task.wakes.load(Relaxed), 0);
    }

    #[test]
    fn a_future_that_keeps_waking_itself_yields() {
        let task = Arc::<Task>::default();
        assert!(poll_on(&task, pin!(absorb(yielding(usize::MAX)))).is_pending());
        assert_eq!(task.wakes.load(Relaxed), 1);
    }

    #[test]
    fn a_wake_up_between_polls_reaches_the_task_that_has_polled_last() {
        let tasks = [Arc::<Task>::default(), Arc::default()];
        let (sender, receiver) = oneshot::channel();
        let mut received = pin!(absorb(receiver));
        for task in &tasks {
            assert!(poll_on(task, received.as_mut()).is_pending());
        }

        sender.send(()).unwrap();
        assert_eq!(tasks.map(|task| task.wakes.load(Relaxed)), [0, 1]);
    }
}
