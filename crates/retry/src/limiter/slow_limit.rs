//! The limit on large requests of a server that has been late.
//!
//! It cannot simply follow the throughput: if the latency is high without a queue, a lower limit lowers
//! the throughput, which would lower the limit again.

use std::time::Duration;

use super::interval::Throughput;
use super::{IN_FLIGHT_MIN, REQUESTS_MIN};

/// A new limit is what the server completes in this share of the timeout.
const INITIAL_SHARE: f64 = 0.6;
/// The limit aims at a mean latency of this share of the timeout.
const TARGET_SHARE: f64 = 0.5;
/// In requests per interval.
const GROWTH_MIN: f64 = 0.5;
/// The same above the target latency, where growth may soon make requests late.
const PROBING_GROWTH: f64 = 0.05;

/// How many requests may be in flight before a request with up to about this timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlowLimit {
    requests: f64,
    timeout: Duration,
}

impl SlowLimit {
    /// Returns `None` if the ordinary limit on requests can enforce so high a limit.
    pub fn new(throughput: Throughput, timeout: Duration) -> Option<Self> {
        Self::bounded(throughput.requests_within(timeout) * INITIAL_SHARE, timeout)
    }

    /// A request with a longer timeout has not been late, so it is not limited.
    pub fn covers(self, timeout: Duration) -> bool {
        timeout <= self.timeout * 5 / 4
    }

    pub fn admits(self, in_flight: usize) -> bool {
        (in_flight as f64) < self.requests
    }

    /// Returns the limit after an interval, or `None` if it has ended.
    pub fn adjusted_to(self, throughput: Throughput) -> Option<Self> {
        // Corrects only a part of the error, because the latency lags the limit by an interval.
        let error = TARGET_SHARE * self.timeout.div_duration_f64(throughput.latency);
        let corrected = self.requests * error.sqrt();

        let requests = if error >= 1.0 {
            corrected.max(self.requests + GROWTH_MIN)
        } else if throughput.latency_max <= self.timeout {
            self.requests + PROBING_GROWTH
        } else {
            corrected
        };
        Self::bounded(requests, self.timeout)
    }

    fn bounded(requests: f64, timeout: Duration) -> Option<Self> {
        let requests = requests.max(REQUESTS_MIN as f64);
        (requests < IN_FLIGHT_MIN as f64).then_some(Self { requests, timeout })
    }
}
