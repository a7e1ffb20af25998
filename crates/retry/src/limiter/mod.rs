//! The one overload controller of nodes and clients (ADR 68).
//!
//! By Little's law, a new request takes as long as the work in flight divided by the throughput. So
//! every limit here starts from the measured throughput times a target latency, wherever the bottleneck is.
//!
//! A caller that can queue a request starts with a small limit, which grows with the throughput. A caller
//! that must reject it has no limit until a queue is measured, because a burst is no overload.
//!
//! The [`Limiter`] decides. [`LoadShedder`] and [`ConcurrencyWindow`] only count the work in flight.

mod interval;
mod shedder;
mod slow_limit;
#[cfg(test)]
mod tests;
mod window;

use std::time::{Duration, Instant};

use self::interval::{Interval, Throughput};
pub use self::shedder::{InFlight, LoadShedder};
use self::slow_limit::SlowLimit;
pub use self::window::{ConcurrencyWindow, RequestId};

/// This many requests are admitted whatever the throughput, unless they are large.
const IN_FLIGHT_MIN: usize = 64;
/// One request can use the CPUs while another waits for the disks.
const REQUESTS_MIN: usize = 2;
/// A request may spend this share of its spare time in a queue. The rest covers variance.
const QUEUE_SHARE: f64 = 0.4;
/// A server makes requests wait this long in order to batch them, so a shorter wait is no overload.
const BATCHING_TIME: Duration = Duration::from_millis(5);
/// If the median request waits for less than this share, there is no standing queue.
const STANDING_SHARE: f64 = 0.05;
/// A server with a lower latency is not slow, however short a timeout is.
const SLOW_LATENCY_MIN: Duration = Duration::from_millis(500);
/// Requests that take this many times their target disprove the minimum size of a window.
const SLOW_FACTOR: u32 = 3;

/// Measures completions, and derives limits from them. The caller chooses the unit of work.
#[derive(Debug, Default)]
struct Limiter {
    interval: Option<Interval>,
    /// The rejections during `interval`.
    rejections: Rejections,
    /// The result of the previous interval.
    measured: Option<Measurement>,
    /// The mean latency without a queue. Distance and slow disks are no overload.
    base: Duration,
    last_latency: Duration,
    slow_limit: Option<SlowLimit>,
    /// The last result of [`Limiter::units_max`].
    units_limit: usize,
}

/// While requests are rejected, a queue may be short only because of the limit.
#[derive(Clone, Copy, Debug, Default)]
struct Rejections {
    /// The longest timeout that was rejected.
    timeout: Duration,
    /// Whether a request did not fit in [`Limiter::units_max`].
    was_full: bool,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    throughput: Throughput,
    rejections: Rejections,
    /// The mean latency of the interval before.
    previous_latency: Duration,
    /// Under a light load, the throughput does not show the capacity.
    is_loaded: bool,
}

/// The work in flight.
#[derive(Clone, Copy, Debug)]
struct Work {
    requests: usize,
    units: usize,
}

impl Limiter {
    /// Records work that was executed rather than rejected, and how many requests are still in flight.
    fn record(&mut self, units: usize, latency: Duration, in_flight: usize, now: Instant) {
        self.close_interval_if_due(now);
        self.last_latency = latency;

        let began = now.checked_sub(latency).unwrap_or(now);
        let interval = self.interval.get_or_insert_with(|| Interval::new(began));
        interval.add(units, latency, self.base, now);
        interval.note_in_flight(in_flight);
    }

    /// Returns whether to start a request behind `in_flight` others, or else to reject it.
    fn admits(&mut self, in_flight: usize, timeout: Duration, now: Instant) -> bool {
        if in_flight < IN_FLIGHT_MIN {
            return true;
        }
        let Some(measured) = self.measurement(now).filter(|it| it.is_loaded) else { return true };

        // Requests that wait for a lock or an election are in flight, but delay no others.
        let spare = timeout.saturating_sub(self.base);
        let has_queue = measured.rejections.timeout >= timeout / 2
            || measured.throughput.median_wait >= spare.mul_f64(STANDING_SHARE);
        if !has_queue {
            return true;
        }

        let target = self.base.min(timeout) + spare.mul_f64(QUEUE_SHARE).max(BATCHING_TIME);
        let fits = (in_flight as f64) < measured.throughput.requests_within(target);
        if !fits {
            self.rejections.timeout = self.rejections.timeout.max(timeout);
        }
        fits
    }

    /// Like [`Limiter::admits`], for a request that is so large that a few can saturate the server. With
    /// so few requests, a queue cannot be told from distance, so the limit begins when they are late.
    fn admits_large(&mut self, in_flight: usize, timeout: Duration, now: Instant) -> bool {
        if in_flight < REQUESTS_MIN {
            return true;
        }
        let Some(measured) = self.measurement(now) else { return true };

        // A single stall makes only one interval late. The wait for the next completion counts too,
        // because the backlog multiplies before the next interval ends.
        let waited = self.interval.as_ref().map_or(Duration::ZERO, |it| it.silence(now));
        let sustained = measured.throughput.latency.min(measured.previous_latency.max(waited));

        let late_after = timeout.max(SLOW_LATENCY_MIN);
        let is_covered = self.slow_limit.is_some_and(|limit| limit.covers(late_after));
        if !is_covered {
            if sustained < late_after {
                return true;
            }
            self.slow_limit = SlowLimit::new(measured.throughput, late_after);
        }

        let fits = self.slow_limit.is_none_or(|limit| limit.admits(in_flight));
        if !fits {
            self.rejections.timeout = self.rejections.timeout.max(timeout);
        }
        fits
    }

    /// Returns how many units complete within `target`, for a caller that rejects the rest. The limit
    /// falls only while requests are both slow and rejected, and is otherwise at least `initial`.
    fn units_max(&mut self, target: Duration, initial: usize, now: Instant) -> usize {
        let measured = self.measurement(now);
        let units = measured.map_or(0, |it| it.throughput.units_within(target) as usize);
        let is_saturated = measured
            .is_some_and(|it| it.rejections.was_full && it.throughput.latency >= target / 2);

        // Stuck requests that were admitted under a high limit would fill a lower limit.
        let highest = self.units_limit.max(units).max(initial);
        self.units_limit = if is_saturated { units } else { highest };
        self.units_limit
    }

    /// Returns whether to start a request, or else to queue it, so that it takes at most about `target`.
    /// There is space for `units_min`, unless even that has proved far too slow.
    fn has_space(&self, work: Work, target: Duration, units_min: usize, now: Instant) -> bool {
        let share_of_min = (SLOW_FACTOR * target).div_duration_f64(self.last_latency).min(1.0);
        let requests_min = if share_of_min < 1.0 { 1 } else { REQUESTS_MIN };
        if work.requests < requests_min || (work.units as f64) < units_min as f64 * share_of_min {
            return true;
        }

        // A completion starts the next requests, so they cannot wait for the interval to close.
        let interval = self.interval.as_ref();
        let current = interval.filter(|it| it.is_long_enough()).map(Interval::throughput);
        let is_replaced = interval.is_some_and(|it| it.is_due(now));
        let previous = self.measured.filter(|_| !is_replaced).map(|it| it.throughput);

        // Idle time counts, because a few cheap requests say little about a burst of others.
        let mut recent = current.into_iter().chain(previous).filter(|it| now < it.expires_at);
        recent.any(|it| (work.units as f64) < it.units_within(target) * it.busy_share)
    }

    /// Returns how long a request takes now. The last request alone may have been lucky.
    fn latency(&self, now: Instant) -> Duration {
        let recent = self.measured.map(|it| it.throughput).filter(|it| now < it.expires_at);
        recent.map_or(self.last_latency, |it| it.latency.max(self.last_latency))
    }

    /// Returns the last measurement, unless it has expired.
    fn measurement(&mut self, now: Instant) -> Option<Measurement> {
        self.close_interval_if_due(now);
        self.measured.filter(|measured| now < measured.throughput.expires_at)
    }

    fn close_interval_if_due(&mut self, now: Instant) {
        let Some(interval) = self.interval.as_mut().filter(|it| it.is_due(now)) else { return };
        let throughput = interval.restart();
        let rejections = std::mem::take(&mut self.rejections);
        let previous = self.measured.map(|measured| measured.throughput);
        self.slow_limit = self.slow_limit.and_then(|limit| limit.adjusted_to(throughput));

        // The base may rise only while the queue is as short as shedding can make it. An interval's
        // requests may have queued during the previous interval.
        let in_flight_max = throughput.in_flight_max.max(previous.map_or(0, |it| it.in_flight_max));
        let is_short = in_flight_max <= IN_FLIGHT_MIN * 5 / 4;
        self.base = if is_short { throughput.latency } else { self.base.min(throughput.latency) };

        let in_flight_mean = throughput.requests_within(throughput.latency);
        let has_shed = !rejections.timeout.is_zero();
        self.measured = Some(Measurement {
            throughput,
            rejections,
            previous_latency: previous.map_or(Duration::ZERO, |it| it.latency),
            is_loaded: in_flight_mean as usize >= IN_FLIGHT_MIN / 4 && (has_shed || !is_short),
        });
    }
}
