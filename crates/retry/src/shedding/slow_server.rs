//! Limits a server that is so slow that even [`IN_FLIGHT_MIN`] requests miss their deadlines.
//!
//! With so few requests, a queue cannot be told from distance in advance. So the limit begins only
//! when requests have been late, and it grows until it ends once they are in time.

use std::time::{Duration, Instant};

use super::IN_FLIGHT_MIN;

/// This many requests may always be in flight.
pub(super) const LIMIT_MIN: usize = 2;
/// A server with a lower latency is not slow, however short a timeout is.
const LATENCY_MIN: Duration = Duration::from_millis(500);
/// The limit aims at a tail latency of this share of the timeout.
const TARGET_SHARE: f64 = 0.7;
/// A new limit is what the server completes in this share of the timeout.
const INITIAL_SHARE: f64 = 0.6;
/// In requests per window.
const GROWTH_MIN: f64 = 0.5;
/// The same above the target latency, where growth soon makes requests late.
const PROBING_GROWTH: f64 = 0.05;

#[derive(Debug, Default)]
pub(super) struct SlowServer {
    last: Option<Measurement>,
    /// The mean latency of the window before the last.
    previous_mean: Duration,
    /// Since when requests have been in flight without any completing.
    waiting_since: Option<Instant>,
    limit: Option<Limit>,
}

/// The latencies and the throughput of a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measurement {
    pub mean: Duration,
    pub tail: Duration,
    pub per_second: f64,
    pub expires_at: Instant,
}

/// How many requests may be in flight before a request with up to about this timeout.
#[derive(Clone, Copy, Debug)]
struct Limit {
    requests: f64,
    timeout: Duration,
}

impl SlowServer {
    pub fn record(&mut self, window: Measurement) {
        self.previous_mean = self.last.map_or(Duration::ZERO, |last| last.mean);
        self.last = Some(window);

        self.limit = self.limit.and_then(|limit| limit.adjusted_to(window.tail));
    }

    pub fn note_completion(&mut self) {
        self.waiting_since = None;
    }

    pub fn admits(&mut self, in_flight: usize, timeout: Duration, now: Instant) -> bool {
        let Some(last) = self.last.filter(|last| now < last.expires_at) else { return true };

        // A single stall makes only one window late. The wait for the next window counts too,
        // because the backlog multiplies before that window ends.
        let waited = now.saturating_duration_since(*self.waiting_since.get_or_insert(now));
        let sustained_latency = last.mean.min(self.previous_mean.max(waited));

        let late_after = timeout.max(LATENCY_MIN);
        let is_covered = self.limit.is_some_and(|limit| limit.covers(timeout));
        if !is_covered && sustained_latency >= late_after {
            let requests = last.per_second * late_after.as_secs_f64() * INITIAL_SHARE;
            self.limit = Limit::new(requests, late_after);
        }

        let limit = self.limit.filter(|limit| limit.covers(timeout));
        limit.is_none_or(|limit| (in_flight as f64) < limit.requests)
    }
}

impl Limit {
    /// Returns `None` if the ordinary estimate can enforce so high a limit.
    fn new(requests: f64, timeout: Duration) -> Option<Self> {
        let requests = requests.max(LIMIT_MIN as f64);
        (requests < IN_FLIGHT_MIN as f64).then_some(Self { requests, timeout })
    }

    /// A request with a longer timeout has not been late, so it is not limited.
    fn covers(self, timeout: Duration) -> bool {
        timeout <= self.timeout * 5 / 4
    }

    /// Corrects only a part of the error, because the latency lags the limit by a window.
    fn adjusted_to(self, latency: Duration) -> Option<Self> {
        let error = TARGET_SHARE * self.timeout.div_duration_f64(latency);
        let corrected = self.requests * error.sqrt();

        // The latency may not come from a queue, so the limit always grows while no request is late.
        let requests = if error >= 1.0 {
            corrected.max(self.requests + GROWTH_MIN)
        } else if latency < self.timeout {
            self.requests + PROBING_GROWTH
        } else {
            corrected
        };
        Self::new(requests, self.timeout)
    }
}
