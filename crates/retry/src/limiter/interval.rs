//! Measures the throughput and the latency of the requests that complete in an interval.

use std::time::{Duration, Instant};

/// An interval lasts this long, or as long as its mean request.
pub(super) const LENGTH_MIN: Duration = Duration::from_millis(50);
/// Writes that share a sync complete in a burst. An interval stays open for this share of its length, so
/// that the whole burst is counted in the interval in which the disk did the work.
const BURST_SHARE: f64 = 0.05;
/// A result is used for at least this long.
const LIFETIME_MIN: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Interval {
    /// Excludes the time during which the server was idle.
    length: Duration,
    /// That time. Each pause counts for at most [`LENGTH_MIN`].
    idle: Duration,
    last_completed: Instant,
    /// The longest wait for a completion.
    gap_max: Duration,
    /// Set when the interval is long enough.
    closes_at: Option<Instant>,
    requests: u32,
    units: usize,
    in_flight_max: usize,
    total_latency: Duration,
    latency_max: Duration,
    /// A histogram of the time beyond the base latency, by powers of two of microseconds.
    waits: [u32; 32],
}

/// The result of an interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Throughput {
    requests_per_second: f64,
    units_per_second: f64,
    /// The rates apply to this share of the time.
    pub busy_share: f64,
    /// The mean latency.
    pub latency: Duration,
    pub latency_max: Duration,
    /// The median time beyond the base latency, rounded down to a power of two.
    pub median_wait: Duration,
    pub in_flight_max: usize,
    pub expires_at: Instant,
}

impl Interval {
    pub fn new(began: Instant) -> Self {
        Self {
            length: Duration::ZERO,
            idle: Duration::ZERO,
            last_completed: began,
            gap_max: Duration::ZERO,
            closes_at: None,
            requests: 0,
            units: 0,
            in_flight_max: 0,
            total_latency: Duration::ZERO,
            latency_max: Duration::ZERO,
            waits: [0; 32],
        }
    }

    /// Counts a completion.
    pub fn add(&mut self, units: usize, latency: Duration, base: Duration, now: Instant) {
        let silence = self.silence(now);
        let gap = silence.min(latency);
        self.length += gap;
        self.idle += (silence - gap).min(LENGTH_MIN);
        self.gap_max = self.gap_max.max(gap);
        self.last_completed = self.last_completed.max(now);

        self.requests += 1;
        self.units += units;
        self.total_latency += latency;
        self.latency_max = self.latency_max.max(latency);
        self.waits[latency.saturating_sub(base).as_micros().max(1).ilog2().min(31) as usize] += 1;

        if self.closes_at.is_none() && self.length >= LENGTH_MIN && self.length >= self.latency() {
            self.closes_at = Some(now + self.length.mul_f64(BURST_SHARE).min(LENGTH_MIN));
        }
    }

    pub fn note_in_flight(&mut self, requests: usize) {
        self.in_flight_max = self.in_flight_max.max(requests);
    }

    /// Returns the time since the last completion.
    pub fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_completed)
    }

    pub fn is_long_enough(&self) -> bool {
        self.closes_at.is_some()
    }

    pub fn is_due(&self, now: Instant) -> bool {
        self.closes_at.is_some_and(|closes_at| now >= closes_at)
    }

    /// Returns the result, and starts the next interval.
    pub fn restart(&mut self) -> Throughput {
        let throughput = self.throughput();
        *self = Self::new(self.last_completed);
        throughput
    }

    /// The interval must be long enough.
    pub fn throughput(&self) -> Throughput {
        // Under overload, each sync takes several times as long as the previous sync, and the limit
        // must not end before the sync does.
        let lifetime = LIFETIME_MIN + 2 * self.length + 3 * self.gap_max;

        let seconds = self.length.as_secs_f64();
        Throughput {
            requests_per_second: f64::from(self.requests) / seconds,
            units_per_second: self.units as f64 / seconds,
            busy_share: self.length.div_duration_f64(self.length + self.idle),
            latency: self.latency(),
            latency_max: self.latency_max,
            median_wait: self.median_wait(),
            in_flight_max: self.in_flight_max,
            expires_at: self.last_completed + lifetime,
        }
    }

    fn latency(&self) -> Duration {
        self.total_latency / self.requests
    }

    fn median_wait(&self) -> Duration {
        let mut below = 0;
        let bucket = self.waits.iter().position(|count| {
            below += count;
            below > self.requests / 2
        });
        Duration::from_micros(1 << bucket.unwrap_or(0))
    }
}

impl Throughput {
    pub fn requests_within(self, time: Duration) -> f64 {
        self.requests_per_second * time.as_secs_f64()
    }

    pub fn units_within(self, time: Duration) -> f64 {
        self.units_per_second * time.as_secs_f64()
    }
}
