//! Load shedding by waiting time.
//!
//! By Little's law, a new request takes as long as the requests in flight divided by the throughput. A
//! request that would miss its deadline wastes the work that is spent on it, and its outcome is unknown.

mod slow_server;
#[cfg(test)]
mod tests;

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use slow_server::{Measurement, SlowServer};

/// This many requests may be in flight whatever the throughput, except on a [`SlowServer`].
const IN_FLIGHT_MIN: usize = 64;
/// A measurement lasts this long, or as long as its mean request.
const WINDOW_MIN: Duration = Duration::from_millis(50);
/// Writes that share a sync complete in a burst. A window stays open for this share of its length, so
/// that the whole burst is counted in the window in which the disk did the work.
const BURST_SHARE: f64 = 0.05;
/// An estimate is used for at least this long.
const ESTIMATE_LIFETIME_MIN: Duration = Duration::from_millis(500);
/// A request may spend this share of its spare time in a queue. The rest covers variance.
const QUEUE_SHARE: f64 = 0.4;
/// If the median request waits for less than this share, there is no standing queue.
const STANDING_SHARE: f64 = 0.05;

/// Predicts whether a request would complete in time. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LoadShedder(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    in_flight: AtomicUsize,
    estimator: Mutex<Estimator>,
}

/// Counts a request until it is dropped.
#[derive(Debug)]
pub struct InFlight {
    shedder: LoadShedder,
    began: Instant,
}

impl LoadShedder {
    /// Returns whether to start a request with this timeout.
    #[must_use]
    pub fn admits(&self, timeout: Duration, now: Instant) -> bool {
        let in_flight = self.0.in_flight.load(Relaxed);
        in_flight < IN_FLIGHT_MIN || self.estimator().admits(in_flight, timeout, now)
    }

    /// A further check for a request that is so large that a few of its kind can saturate the server.
    #[must_use]
    pub fn admits_large(&self, timeout: Duration, now: Instant) -> bool {
        let in_flight = self.0.in_flight.load(Relaxed);
        in_flight < slow_server::LIMIT_MIN || self.estimator().admits_large(in_flight, timeout, now)
    }

    /// Starts a request.
    #[must_use]
    pub fn begin(&self, now: Instant) -> InFlight {
        self.0.in_flight.fetch_add(1, Relaxed);
        InFlight { shedder: self.clone(), began: now }
    }

    fn estimator(&self) -> MutexGuard<'_, Estimator> {
        self.0.estimator.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl InFlight {
    /// Records that the request was executed rather than rejected, and returns its latency.
    pub fn complete(&self, now: Instant) -> Duration {
        let latency = now.saturating_duration_since(self.began);
        self.shedder.estimator().record(latency, self.shedder.0.in_flight.load(Relaxed), now);
        latency
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.shedder.0.in_flight.fetch_sub(1, Relaxed);
    }
}

#[derive(Debug, Default)]
struct Estimator {
    window: Option<CompletionWindow>,
    /// The mean latency without a queue. Distance and slow disks are no overload.
    base: Duration,
    /// The maximum of the previous window.
    in_flight_max: usize,
    /// The longest timeout of the requests that were rejected in the current window.
    shed_timeout: Option<Duration>,
    estimate: Option<Estimate>,
    slow_server: SlowServer,
}

#[derive(Debug)]
struct CompletionWindow {
    /// Excludes the time during which the server was idle.
    length: Duration,
    last_completed: Instant,
    /// The longest wait for a completion.
    gap_max: Duration,
    /// Set when the window is long enough.
    closes_at: Option<Instant>,
    count: u32,
    in_flight_max: usize,
    total: Duration,
    latency_max: Duration,
    /// A histogram of the time beyond the base latency, by powers of two of microseconds.
    buckets: [u32; 32],
}

#[derive(Clone, Copy, Debug)]
struct Estimate {
    per_second: f64,
    /// The median waiting time, rounded down to its bucket.
    median: Duration,
    expires_at: Instant,
    /// For about this timeout, the queue may have been short only because of shedding.
    shed_timeout: Option<Duration>,
}

impl Estimator {
    /// Records a request that was executed rather than rejected, and how many are still in flight.
    fn record(&mut self, latency: Duration, in_flight: usize, now: Instant) {
        self.close_window_if_due(in_flight, now);
        self.slow_server.note_completion();

        let began = now.checked_sub(latency).unwrap_or(now);
        let window = self.window.get_or_insert_with(|| CompletionWindow::new(began, in_flight));
        window.add(latency, self.base, now);
        window.in_flight_max = window.in_flight_max.max(in_flight);
    }

    /// Replaces the estimate, and starts the next window.
    fn close_window_if_due(&mut self, in_flight: usize, now: Instant) {
        let Some(window) = self.window.as_mut().filter(|window| window.is_due(now)) else { return };
        let window =
            std::mem::replace(window, CompletionWindow::new(window.last_completed, in_flight));
        let length = window.length;
        let per_second = f64::from(window.count) / length.as_secs_f64();
        let expires_at = window.last_completed + window.estimate_lifetime();
        self.slow_server.record(Measurement {
            mean: window.mean(),
            tail: window.tail(),
            per_second,
            expires_at,
        });

        // The base may rise only while the queue is as short as shedding can make it. A window's
        // requests may have queued during the previous window.
        let previous = std::mem::replace(&mut self.in_flight_max, window.in_flight_max);
        let is_short = previous.max(window.in_flight_max) <= IN_FLIGHT_MIN * 5 / 4;
        self.base = if is_short { window.mean() } else { self.base.min(window.mean()) };

        // Under a light load, the throughput does not show the capacity.
        let is_loaded = window.total.div_duration_f64(length) as usize >= IN_FLIGHT_MIN / 4;
        let shed_timeout = self.shed_timeout.take();
        self.estimate = (is_loaded && (shed_timeout.is_some() || !is_short)).then(|| Estimate {
            per_second,
            median: window.median(),
            expires_at,
            shed_timeout,
        });
    }

    /// Returns whether to start a request behind `in_flight` others.
    fn admits(&mut self, in_flight: usize, timeout: Duration, now: Instant) -> bool {
        self.close_window_if_due(in_flight, now);

        let estimate = self.estimate.filter(|estimate| now < estimate.expires_at);
        let Some(estimate) = estimate.filter(|_| in_flight >= IN_FLIGHT_MIN) else { return true };
        let base = self.base.min(timeout).as_secs_f64();
        let spare = timeout.saturating_sub(self.base).as_secs_f64();

        // Requests that wait for a lock or an election are in flight, but delay no others.
        let has_queue = estimate.shed_timeout >= Some(timeout / 2)
            || estimate.median.as_secs_f64() >= spare * STANDING_SHARE;
        let sheds =
            has_queue && in_flight as f64 >= estimate.per_second * (base + spare * QUEUE_SHARE);

        self.shed_timeout = self.shed_timeout.max(sheds.then_some(timeout));
        !sheds
    }

    fn admits_large(&mut self, in_flight: usize, timeout: Duration, now: Instant) -> bool {
        self.close_window_if_due(in_flight, now);

        let sheds = !self.slow_server.admits(in_flight, timeout, now);
        self.shed_timeout = self.shed_timeout.max(sheds.then_some(timeout));
        !sheds
    }
}

impl CompletionWindow {
    fn new(began: Instant, in_flight_max: usize) -> Self {
        Self {
            length: Duration::ZERO,
            last_completed: began,
            gap_max: Duration::ZERO,
            closes_at: None,
            count: 0,
            in_flight_max,
            total: Duration::ZERO,
            latency_max: Duration::ZERO,
            buckets: [0; 32],
        }
    }

    fn add(&mut self, latency: Duration, base: Duration, now: Instant) {
        let gap = now.saturating_duration_since(self.last_completed).min(latency);
        self.length += gap;
        self.gap_max = self.gap_max.max(gap);
        self.last_completed = self.last_completed.max(now);

        self.count += 1;
        self.total += latency;
        self.latency_max = self.latency_max.max(latency);
        self.buckets[latency.saturating_sub(base).as_micros().max(1).ilog2().min(31) as usize] += 1;

        if self.closes_at.is_none() && self.length >= WINDOW_MIN.max(self.mean()) {
            self.closes_at = Some(now + self.length.mul_f64(BURST_SHARE).min(WINDOW_MIN));
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.closes_at.is_some_and(|closes_at| now >= closes_at)
    }

    fn mean(&self) -> Duration {
        self.total / self.count
    }

    /// Returns the latency of the slowest requests, but not that of a few stuck requests.
    fn tail(&self) -> Duration {
        self.latency_max.min(self.mean() * 3 / 2)
    }

    /// Returns how long to use this window's estimate. Under overload, each sync takes several times
    /// as long as the previous sync, and shedding must not stop before it ends.
    fn estimate_lifetime(&self) -> Duration {
        ESTIMATE_LIFETIME_MIN + 2 * self.length + 3 * self.gap_max
    }

    fn median(&self) -> Duration {
        let mut below = 0;
        let bucket = self.buckets.iter().position(|count| {
            below += count;
            below > self.count / 2
        });
        Duration::from_micros(1 << bucket.unwrap_or(0))
    }
}
