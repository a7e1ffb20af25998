//! Watches the process for [stalls](kvcore::stall), and tells each layer whether its request has
//! waited through one.
//!
//! A request's [`Arrival`] is local to its task. Whoever checks an arrival also reads the clock, so no
//! request can run ahead of the detection.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use kvcore::Time;
pub use kvcore::stall::Arrival;
use kvcore::stall::StallDetector;
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;

use super::clock;

/// The detector's lock is taken at most this often.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(50);

static DETECTOR: Mutex<StallDetector> = Mutex::new(StallDetector::NEW);
/// What requests need from the detector, without its lock. Nothing is observed at [`Time::NEVER`].
static OBSERVED_AT: AtomicU64 = AtomicU64::new(Time::NEVER.as_nanos());
static CURRENT: AtomicU64 = AtomicU64::new(0);
static PAUSE_MATTERS_UNTIL: AtomicU64 = AtomicU64::new(0);
/// The wakers of all [`Subscription`]s, by address.
static SUBSCRIBERS: Mutex<BTreeMap<usize, Arc<AtomicWaker>>> = Mutex::new(BTreeMap::new());

tokio::task_local! {
    static REQUEST: Arrival;
}

/// Detects stalls while it exists. Its owner must call [`Heartbeat::beat`] several times a second.
#[derive(Debug)]
pub struct Heartbeat(());

/// Wakes a task after each stall.
#[derive(Debug)]
pub(super) struct Subscription(Arc<AtomicWaker>);

impl Heartbeat {
    #[must_use]
    pub fn start() -> Self {
        observe();
        Self(())
    }

    pub fn beat(&self) {
        observe();
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        let mut detector = DETECTOR.lock();
        detector.stop();
        OBSERVED_AT.store(Time::NEVER.as_nanos(), Release);
    }
}

impl Subscription {
    pub fn new() -> Self {
        let waker = Arc::<AtomicWaker>::default();
        SUBSCRIBERS.lock().insert(Arc::as_ptr(&waker).addr(), Arc::clone(&waker));
        Self(waker)
    }

    pub fn register(&self, waker: &Waker) {
        self.0.register(waker);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        SUBSCRIBERS.lock().remove(&Arc::as_ptr(&self.0).addr());
    }
}

/// Returns the arrival of a request that arrives now.
#[must_use]
pub fn current() -> Arrival {
    let observed_at = Time::from_nanos(OBSERVED_AT.load(Acquire));
    if clock::now().since(observed_at) >= OBSERVATION_INTERVAL {
        observe();
    }
    last_observed()
}

/// Like [`current`], but reads no clock, so it can miss a stall that has just ended.
pub(super) fn last_observed() -> Arrival {
    Arrival(CURRENT.load(Acquire))
}

/// Returns whether a stall has ended since an arrival.
#[must_use]
pub fn is_stale(arrival: Arrival) -> bool {
    arrival < current()
}

/// Runs a request.
pub fn scope<F: Future>(arrival: Arrival, request: F) -> TaskLocalFuture<Arrival, F> {
    REQUEST.scope(arrival, request)
}

/// Like [`scope`], for a request that only starts here.
pub fn sync_scope<T>(arrival: Arrival, start: impl FnOnce() -> T) -> T {
    REQUEST.sync_scope(arrival, start)
}

/// Makes a new task a part of the current request.
pub fn propagate<F: Future>(task: F) -> TaskLocalFuture<Arrival, F> {
    scope(of_request(), task)
}

/// Returns the arrival of the current request. The node's own work arrives now.
#[must_use]
pub fn of_request() -> Arrival {
    REQUEST.try_get().unwrap_or_else(|_| current())
}

/// Returns whether the current request has waited through a stall.
#[must_use]
pub fn is_request_stale() -> bool {
    REQUEST.try_get().is_ok_and(is_stale)
}

/// Runs `work` until a stall has ended since `arrival`. Returns `None` in that case.
pub async fn until_stale<T>(arrival: Arrival, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    poll_fn(|context| match is_stale(arrival) {
        true => Poll::Ready(None),
        false => work.as_mut().poll(context).map(Some),
    })
    .await
}

/// Returns how long a request that was just read may have waited for a pause that was no stall.
#[must_use]
pub fn recent_pause() -> Duration {
    let until = PAUSE_MATTERS_UNTIL.load(Relaxed);
    if OBSERVED_AT.load(Acquire) >= until {
        return Duration::ZERO;
    }
    DETECTOR.lock().recent_pause(clock::now())
}

/// See [`StallDetector::retransmissions_until`].
pub(super) fn retransmissions_until() -> Time {
    DETECTOR.lock().retransmissions_until()
}

#[cold]
fn observe() {
    let mut detector = DETECTOR.lock();
    let suspended = clock::suspended_time();
    let now = clock::now();
    let stall = detector.observe(now, suspended);

    // The time comes last, because other threads trust the rest while it is recent.
    CURRENT.store(detector.current().0, Release);
    PAUSE_MATTERS_UNTIL.store(detector.pause_matters_until().as_nanos(), Relaxed);
    OBSERVED_AT.store(now.as_nanos(), Release);
    drop(detector);

    if let Some(length) = stall {
        let subscribers: Vec<_> = SUBSCRIBERS.lock().values().cloned().collect();
        subscribers.iter().for_each(|subscriber| subscriber.wake());
        tracing::warn!(
            "this process was stalled for {:.1} s: rejecting the writes that have waited",
            length.as_secs_f64()
        );
    }
}
