//! Load shedding by waiting time.
//!
//! By Little's law, a new request takes as long as the requests in flight divided by the throughput. A
//! request that would miss its deadline wastes the work that is spent on it, and its outcome is unknown.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// This many requests may always be in flight.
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
    window: Option<Window>,
    /// The mean latency without a queue. Distance and slow disks are no overload.
    base: Duration,
    /// The maximum of the previous window.
    in_flight_max: usize,
    /// The longest timeout of the requests that were rejected in the current window.
    shed_timeout: Option<Duration>,
    estimate: Option<Estimate>,
}

#[derive(Debug)]
struct Window {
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

        let began = now.checked_sub(latency).unwrap_or(now);
        let window = self.window.get_or_insert_with(|| Window::new(began, in_flight));
        window.add(latency, self.base, now);
        window.in_flight_max = window.in_flight_max.max(in_flight);
    }

    /// Replaces the estimate, and starts the next window.
    fn close_window_if_due(&mut self, in_flight: usize, now: Instant) {
        let Some(window) = self.window.as_mut().filter(|window| window.is_due(now)) else { return };
        let window = std::mem::replace(window, Window::new(window.last_completed, in_flight));
        let length = window.length;

        // The base may rise only while the queue is as short as shedding can make it. A window's
        // requests may have queued during the previous window.
        let previous = std::mem::replace(&mut self.in_flight_max, window.in_flight_max);
        let is_short = previous.max(window.in_flight_max) <= IN_FLIGHT_MIN * 5 / 4;
        self.base = if is_short { window.mean() } else { self.base.min(window.mean()) };

        // Under a light load, the throughput does not show the capacity.
        let is_loaded = window.total.div_duration_f64(length) as usize >= IN_FLIGHT_MIN / 4;
        let shed_timeout = self.shed_timeout.take();
        self.estimate = (is_loaded && (shed_timeout.is_some() || !is_short)).then(|| Estimate {
            per_second: f64::from(window.count) / length.as_secs_f64(),
            median: window.median(),
            expires_at: window.last_completed + window.estimate_lifetime(),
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
}

impl Window {
    fn new(began: Instant, in_flight_max: usize) -> Self {
        Self {
            length: Duration::ZERO,
            last_completed: began,
            gap_max: Duration::ZERO,
            closes_at: None,
            count: 0,
            in_flight_max,
            total: Duration::ZERO,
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

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const TIMEOUT_MS: u64 = 250;

    /// Offers requests for ten seconds to a server that completes ten per millisecond. Returns the
    /// percentages of its capacity that were in time, late and rejected in the second half.
    fn offer(per_milli: usize, base_ms: u64, stuck: usize) -> [usize; 3] {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let mut shedder = Estimator::default();
        let mut queue = VecDeque::new();
        let mut counts = [0; 3];
        for now in 0..10_000 {
            // A light load comes first.
            let (per_milli, stuck) =
                if now < 1000 { (usize::from(now % 10 == 0), 0) } else { (per_milli, stuck) };
            counts = if now == 5000 { [0; 3] } else { counts };
            for _ in 0..10 {
                let Some(sent) = queue.pop_front_if(|it| *it + base_ms <= now) else { break };
                shedder.record(ms(now - sent), stuck + queue.len(), start + ms(now));
                counts[usize::from(now - sent > TIMEOUT_MS)] += 1;
            }
            for _ in 0..per_milli {
                match shedder.admits(stuck + queue.len(), ms(TIMEOUT_MS), start + ms(now)) {
                    true => queue.push_back(now),
                    false => counts[2] += 1,
                }
            }
        }
        counts.map(|it: usize| (it + 250) / 500)
    }

    #[test]
    fn an_overloaded_server_keeps_its_throughput() {
        assert_eq!(offer(30, 2, 0), [100, 0, 200]);
        assert_eq!(offer(100, 2, 0), [100, 0, 900]);
        assert_eq!(offer(30, 150, 0), [100, 0, 200]);
    }

    /// Offers `per_second` writes for a minute to a disk that writes 300 per second. All waiting writes
    /// share the next sync. Returns the percentage of the admitted writes that were late.
    fn percent_late_with_shared_syncs(per_second: u64, timeout: Duration) -> usize {
        let start = Instant::now();
        let mut shedder = Estimator::default();
        let mut waiting = VecDeque::new();
        let mut syncing: VecDeque<Instant> = VecDeque::new();
        let mut synced_at = start;
        let mut latencies = Vec::new();

        for number in 0..60 * per_second {
            // The client stalls at the start of every second, and then catches up.
            let due = Duration::from_micros(number * 1_000_000 / per_second);
            let now = start + due.max(Duration::from_secs(due.as_secs()) + timeout / 8);

            if now >= synced_at {
                while let Some(began) = syncing.pop_front() {
                    latencies.push(now - began);
                    shedder.record(now - began, syncing.len() + waiting.len(), now);
                }
                syncing = std::mem::take(&mut waiting);
                synced_at = now + Duration::from_secs(syncing.len() as u64) / 300;
            }

            if shedder.admits(syncing.len() + waiting.len(), timeout, now) {
                waiting.push_back(now);
            }
        }

        let late = latencies.iter().filter(|latency| **latency > timeout).count();
        100 * late / latencies.len()
    }

    #[test]
    fn shedding_continues_during_long_syncs() {
        for per_second in (600..=900).step_by(50) {
            for timeout in [2, 3, 5].map(Duration::from_secs) {
                let late = percent_late_with_shared_syncs(per_second, timeout);
                assert!(late <= 15, "{late}% are late at {per_second}/s and {timeout:?}");
            }
        }
    }

    #[test]
    fn idle_time_does_not_lower_the_estimated_capacity() {
        let start = Instant::now();
        let latency = Duration::from_secs(1);
        let mut shedder = Estimator::default();
        shedder.record(Duration::from_millis(1), 0, start);

        let completed = start + 10 * latency;
        for in_flight in (0..1000).rev() {
            shedder.record(latency, in_flight, completed);
        }

        let now = completed + WINDOW_MIN;
        assert!(shedder.admits(1500, 5 * latency, now));
        assert!(!shedder.admits(2500, 5 * latency, now));
    }

    #[test]
    fn a_few_fast_requests_do_not_make_the_others_look_queued() {
        let (mut shedder, start, ms) =
            (Estimator::default(), Instant::now(), Duration::from_millis);
        for now in 121..5000 {
            let in_flight = if now < 1000 { 50 } else { 120 };
            shedder.record(ms(if now % 10 == 0 { 0 } else { 120 }), in_flight, start + ms(now));
            assert!(shedder.admits(in_flight, ms(TIMEOUT_MS), start + ms(now)), "{now}");
        }
    }

    #[test]
    fn the_latency_of_an_initial_burst_is_not_taken_for_distance() {
        let (mut shedder, start, timeout) =
            (Estimator::default(), Instant::now(), Duration::from_millis(TIMEOUT_MS));
        for round in 1..=2 {
            (0..1000)
                .rev()
                .for_each(|in_flight| shedder.record(timeout, in_flight, start + timeout * round));
        }
        assert!(!shedder.admits(500, timeout, start + timeout * 2 + WINDOW_MIN));
    }

    #[test]
    fn rejecting_a_short_timeout_does_not_make_stuck_requests_a_queue() {
        let (mut shedder, start, ms) =
            (Estimator::default(), Instant::now(), Duration::from_millis);
        for now in 0..1000 {
            shedder.record(ms(20), 5000, start + ms(now));
            assert!(
                !shedder.admits(5000, ms(10), start + ms(now))
                    || now < 2 * WINDOW_MIN.as_millis() as u64
            );
            assert!(shedder.admits(5000, ms(5000), start + ms(now)), "{now}");
        }
    }

    #[test]
    fn distance_and_stuck_requests_are_no_overload() {
        assert_eq!(offer(9, 200, 0), [90, 0, 0]);
        assert_eq!(offer(9, 60, 5000), [90, 0, 0]);
    }
}
