//! The clock, the timers and the metrics that a node lends to [`super::driver`] and [`super::serve`].

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use pin_project_lite::pin_project;

use super::Setback;
use crate::faults::Faults;
use crate::level::Level;

/// A node, real or simulated.
pub trait Runtime: Send + Sync + 'static {
    fn now(&self) -> Instant;

    fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send;

    /// Scales a timeout with the cluster's election timeout.
    fn scaled(&self, time: Duration) -> Duration;

    /// Returns the feature level in the node's view.
    fn level(&self) -> Level;

    fn faults(&self) -> Faults;

    fn observe(&self, observation: Observation);
}

/// An event for metrics, or for the simulator's coverage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// An attempt of a transaction has ended without effect.
    Retry(Setback),
    /// A transaction has its home at a popular key.
    HomeMoved,
    /// A wounded attempt is aborted.
    Wound,
    /// Two passes of a read-only transaction were compared.
    PassesCompared { are_equal: bool },
    /// A read-only transaction starts to delay writes.
    DelayingRead,
    /// A read-only transaction takes locks.
    LockingRead,
    /// A cut has to recover a partition's intents.
    CutDrains,
    /// Read-only mode has to recover a partition's intents.
    ReadOnlyDrains,
    /// A leader has read keys under its lease, or after a majority has confirmed it.
    Read { keys: usize, is_leased: bool },
    /// A read has passed the locks of uncommitted transactions.
    LockPassed,
    /// A read has found a value that has expired only by the leader's clock.
    ExpiryMet,
    /// A read waits for a lock.
    LockWait,
}

/// Returns the time at which a request stops waiting. This is shortly before its deadline, so that
/// the client learns that nothing was changed.
#[must_use]
pub fn cutoff(now: Instant, deadline: Instant) -> Instant {
    const REPLY_TIME_MAX: Duration = Duration::from_millis(250);
    deadline - (deadline.saturating_duration_since(now) / 10).min(REPLY_TIME_MAX)
}

/// Runs a future. Returns `None` if it is still pending at `at`.
pub fn timeout_at<F: Future>(
    runtime: &impl Runtime,
    at: Instant,
    future: F,
) -> Timeout<F, impl Future<Output = ()> + Send> {
    Timeout::new(future, runtime.sleep_until(at))
}

pin_project! {
    /// A future with a time limit. An `async fn` would store its future twice, at every level of nesting.
    #[must_use = "futures do nothing unless they are awaited"]
    pub struct Timeout<F, S> {
        #[pin]
        future: F,
        #[pin]
        sleep: S,
    }
}

impl<F, S> Timeout<F, S> {
    /// Runs `future` until `sleep` ends.
    pub fn new(future: F, sleep: S) -> Self {
        Self { future, sleep }
    }
}

impl<F: Future, S: Future<Output = ()>> Future for Timeout<F, S> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.future.poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => this.sleep.poll(context).map(|()| None),
        }
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
