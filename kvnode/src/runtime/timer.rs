//! Timeouts that share one runtime timer.
//!
//! A request has up to four nested timeouts, and nearly none of them expires. tokio takes a runtime-wide
//! lock to start each, and again to cancel it, and a short timeout also wakes the thread that waits for I/O.
//!
//! Inside [`share`], a [`Sleep`] only notes its deadline each time that it is polled. The one timer follows the
//! earliest deadline, and moving it to a later time takes no lock. Anywhere else, and behind a combinator with
//! wakers of its own, a [`Sleep`] starts its own timer.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kvcore::transaction::runtime::Timeout;
use pin_project_lite::pin_project;
use tokio::task::coop::unconstrained;

tokio::task_local! {
    static SCOPE: Scope;
}

/// One poll of a [`Sharing`] future.
struct Scope {
    waker: WakerAddress,
    expired_at: Option<Instant>,
    earliest: Cell<Option<Instant>>,
}

/// Identifies a waker without cloning it.
#[derive(PartialEq, Eq)]
struct WakerAddress {
    data: usize,
    vtable: usize,
}

pin_project! {
    /// The future of [`share`].
    pub struct Sharing<F> {
        #[pin]
        work: F,
        #[pin]
        timer: tokio::time::Sleep,
        // When the timer last expired.
        expired_at: Option<Instant>,
    }
}

/// The future of [`sleep_until`].
#[derive(Debug)]
pub struct Sleep {
    until: Instant,
    own_timer: Option<Pin<Box<tokio::time::Sleep>>>,
}

/// Runs a long-lived future, such as a connection, with one timer for all its timeouts.
pub fn share<F: Future>(work: F) -> Sharing<F> {
    Sharing { work, timer: tokio::time::sleep(Duration::ZERO), expired_at: None }
}

pub fn sleep_until(until: Instant) -> Sleep {
    Sleep { until, own_timer: None }
}

/// Runs a future. Returns `None` if it is still pending at the deadline.
pub fn timeout_at<F: Future>(deadline: Instant, future: F) -> Timeout<F, Sleep> {
    Timeout::new(future, sleep_until(deadline))
}

impl<F: Future> Future for Sharing<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        loop {
            let scope = Scope {
                waker: WakerAddress::of(context.waker()),
                expired_at: *this.expired_at,
                earliest: Cell::new(None),
            };
            let (polled, earliest) = SCOPE.sync_scope(scope, || {
                let polled = this.work.as_mut().poll(context);
                (polled, SCOPE.with(|scope| scope.earliest.get()))
            });

            // The timer keeps running between two requests, so that the next one only has to move it.
            let Some(earliest) = earliest.filter(|_| polled.is_pending()) else { return polled };
            if this.timer.deadline().into_std() != earliest {
                this.timer.as_mut().reset(earliest.into());
            }

            // Work that always uses up the task's budget must still time out.
            ready!(unconstrained(this.timer.as_mut()).poll_unpin(context));
            *this.expired_at = Some(Instant::now().max(earliest));
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let until = self.until;
        if let Ok(Some(polled)) = SCOPE.try_with(|scope| scope.poll(until, context.waker())) {
            return polled;
        }

        let start = || Box::pin(tokio::time::sleep_until(until.into()));
        self.own_timer.get_or_insert_with(start).poll_unpin(context)
    }
}

impl Scope {
    /// Returns `None` if the shared timer would not wake this waker.
    fn poll(&self, until: Instant, waker: &Waker) -> Option<Poll<()>> {
        if self.waker != WakerAddress::of(waker) {
            return None;
        }
        if self.expired_at >= Some(until) {
            return Some(Poll::Ready(()));
        }

        let earliest = self.earliest.get().map_or(until, |earliest| earliest.min(until));
        self.earliest.set(Some(earliest));
        Some(Poll::Pending)
    }
}

impl WakerAddress {
    fn of(waker: &Waker) -> Self {
        Self { data: waker.data().addr(), vtable: std::ptr::from_ref(waker.vtable()).addr() }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use futures_util::stream::{FuturesUnordered, StreamExt};
    use test_clock::TestClock;
    use tokio::task::coop::consume_budget;

    use super::*;

    fn after(seconds: u64) -> Instant {
        Instant::now() + Duration::from_secs(seconds)
    }

    /// Runs a future with a shared timer, and returns how many seconds it has taken on the test's clock.
    async fn seconds_of(work: impl Future) -> u64 {
        let began = Instant::now();
        share(work).await;
        began.elapsed().as_secs()
    }

    #[tokio::test]
    async fn nested_timeouts_expire_in_order_without_timers_of_their_own() {
        let _clock = TestClock::fast_forward();
        let work = async {
            let mut outer = sleep_until(after(30));
            for _ in 0..2 {
                let inner = timeout_at(after(10), &mut outer);
                assert_eq!(inner.await, None);
            }

            assert_eq!(timeout_at(after(60), &mut outer).await, Some(()));
            assert!(outer.own_timer.is_none());
        };
        assert_eq!(seconds_of(work).await, 30);
    }

    #[tokio::test]
    async fn the_deadline_of_a_finished_wait_neither_delays_nor_ends_the_next_wait() {
        let _clock = TestClock::fast_forward();
        for (first, second) in [(100, 10), (5, 10)] {
            let work = async {
                let short = tokio::time::sleep(Duration::from_secs(1));
                assert_eq!(timeout_at(after(first), short).await, Some(()));
                assert_eq!(timeout_at(after(second), pending::<()>()).await, None);
            };
            assert_eq!(seconds_of(work).await, 1 + second);
        }
    }

    #[tokio::test]
    async fn a_sleep_behind_another_waker_starts_its_own_timer() {
        let _clock = TestClock::fast_forward();
        let sleeps = FuturesUnordered::from_iter([after(10), after(20)].map(sleep_until));
        assert_eq!(seconds_of(sleeps.count()).await, 20);
    }

    #[tokio::test]
    async fn work_that_uses_up_the_budget_times_out() {
        let busy = poll_fn(|context| {
            while Box::pin(consume_budget()).poll_unpin(context).is_ready() {}
            Poll::<()>::Pending
        });
        assert_eq!(share(timeout_at(Instant::now(), busy)).await, None);
    }
}
