//! The results of a run: latency histograms per operation kind, and error counts.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::plan::Kind;
use super::timeline::Timeline;

/// Latencies are recorded from one microsecond to one minute, with three significant digits.
const LATENCY_MIN_NANOS: u64 = 1_000;
const LATENCY_MAX_NANOS: u64 = 60_000_000_000;

/// The error kind for operations still in flight when the run ends.
pub const UNFINISHED: &str = "unfinished";

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Completion {
    /// The operation succeeded.
    Done,
    /// The key was not found.
    Miss,
    /// Rejected without being applied (429 or 503). Safe to retry.
    Retryable(u16),
    /// The client could not connect.
    Connect,
    /// The connection broke while the request was in flight.
    Broken,
    /// The request timed out.
    Timeout,
    /// The outcome is unknown (504).
    Unknown,
    /// The request was still being redirected when it timed out.
    Redirects,
    /// Any other HTTP status.
    Status(u16),
    /// An error response from a system other than ringkv.
    Rejected,
}

/// The statistics of one thread, or the merged statistics of all threads.
#[derive(Debug)]
pub struct Stats {
    gets: Histogram<u64>,
    puts: Histogram<u64>,
    misses: u64,
    redirects: u64,
    retryable: u64,
    errors: BTreeMap<String, u64>,
    in_flight: u64,
    timeline: Option<Timeline>,
}

/// Latency statistics in microseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Latency {
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

/// Results of one kind of operation.
#[derive(Clone, Debug, Serialize)]
pub struct Series {
    /// Successful operations.
    pub count: u64,
    /// Successful operations per second.
    pub per_second: f64,
    /// Latency of the successful operations.
    pub latency_us: Latency,
}

/// The results of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Time from the start of the run to the last response.
    pub elapsed_seconds: f64,
    /// Successful operations.
    pub operations: u64,
    /// Successful operations per second.
    pub per_second: f64,
    /// `None` if no read succeeded.
    pub gets: Option<Series>,
    /// `None` if no write succeeded.
    pub puts: Option<Series>,
    /// Reads whose key was not found.
    pub misses: u64,
    /// Number of redirects (421 responses).
    pub redirects: u64,
    /// Operations rejected without being applied.
    pub retryable: u64,
    /// All failures by kind, including the retryable ones.
    pub errors: BTreeMap<String, u64>,
    /// Latency over time, if it was recorded.
    #[serde(skip)]
    pub timeline: Option<Timeline>,
}

impl Stats {
    /// Creates empty statistics. Pass the run's start time and a slot width to also record a
    /// timeline.
    pub fn new(timeline: Option<(Instant, Duration)>) -> Self {
        let histogram = || {
            Histogram::new_with_bounds(LATENCY_MIN_NANOS, LATENCY_MAX_NANOS, 3)
                .expect("the bounds are valid")
        };
        Self {
            gets: histogram(),
            puts: histogram(),
            misses: 0,
            redirects: 0,
            retryable: 0,
            errors: BTreeMap::new(),
            in_flight: 0,
            timeline: timeline.map(|(started, width)| Timeline::new(started, width)),
        }
    }

    /// Records the start of an operation.
    pub fn begin(&mut self) {
        self.in_flight += 1;
    }

    /// Counts all in-flight operations as unfinished. Called when the run ends.
    pub fn record_unfinished(&mut self) {
        let unfinished = std::mem::take(&mut self.in_flight);
        self.count_errors(UNFINISHED, unfinished);
    }

    /// Counts operations that were due but never started because no connection was free.
    pub fn record_unstarted(&mut self, count: u64) {
        self.count_errors("not-started", count);
    }

    /// Records a completed operation.
    pub fn record(
        &mut self,
        kind: Kind,
        completion: Completion,
        latency: Duration,
        redirects: u64,
    ) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.redirects += redirects;
        if let Some(timeline) = &mut self.timeline {
            timeline.record(
                kind,
                latency,
                matches!(completion, Completion::Done | Completion::Miss),
            );
        }
        match completion {
            Completion::Done | Completion::Miss => {
                self.misses += u64::from(completion == Completion::Miss);
                let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
                match kind {
                    Kind::Get => self.gets.saturating_record(nanos),
                    Kind::Put => self.puts.saturating_record(nanos),
                }
            }
            Completion::Retryable(status) => {
                self.retryable += 1;
                self.count_error(format!("retryable-{status}"));
            }
            Completion::Connect => self.count_error("connect".to_owned()),
            Completion::Broken => self.count_error("connection-broken".to_owned()),
            Completion::Timeout => self.count_error("timeout".to_owned()),
            Completion::Unknown => self.count_error("outcome-unknown".to_owned()),
            Completion::Redirects => self.count_error("too-many-redirects".to_owned()),
            Completion::Rejected => self.count_error("refused".to_owned()),
            Completion::Status(status) => self.count_error(format!("status-{status}")),
        }
    }

    /// Adds another thread's results.
    pub fn merge(&mut self, other: &Self) {
        for (merged, added) in [(&mut self.gets, &other.gets), (&mut self.puts, &other.puts)] {
            merged.add(added).expect("all histograms have the same bounds");
        }
        self.misses += other.misses;
        self.redirects += other.redirects;
        self.retryable += other.retryable;
        for (kind, count) in &other.errors {
            *self.errors.entry(kind.clone()).or_default() += count;
        }
        if let (Some(merged), Some(added)) = (&mut self.timeline, &other.timeline) {
            merged.merge(added);
        }
    }

    /// Summarizes the statistics of a run that took `elapsed`.
    pub fn report(&self, elapsed: Duration) -> Report {
        let seconds = elapsed.as_secs_f64().max(1e-9);
        let operations = self.gets.len() + self.puts.len();
        Report {
            elapsed_seconds: seconds,
            operations,
            per_second: operations as f64 / seconds,
            gets: series(&self.gets, seconds),
            puts: series(&self.puts, seconds),
            misses: self.misses,
            redirects: self.redirects,
            retryable: self.retryable,
            errors: self.errors.clone(),
            timeline: self.timeline.clone(),
        }
    }

    fn count_errors(&mut self, kind: &str, count: u64) {
        if count > 0 {
            *self.errors.entry(kind.to_owned()).or_default() += count;
        }
    }

    fn count_error(&mut self, kind: String) {
        *self.errors.entry(kind).or_default() += 1;
    }
}

fn series(histogram: &Histogram<u64>, seconds: f64) -> Option<Series> {
    if histogram.is_empty() {
        return None;
    }
    let micros = |nanos: u64| nanos as f64 / 1e3;
    let at = |quantile: f64| micros(histogram.value_at_quantile(quantile));
    let latency_us = Latency {
        mean: histogram.mean() / 1e3,
        p50: at(0.5),
        p90: at(0.9),
        p99: at(0.99),
        p999: at(0.999),
        max: micros(histogram.max()),
    };
    let count = histogram.len();
    Some(Series { count, per_second: count as f64 / seconds, latency_us })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successes_have_latencies_and_failures_have_kinds() {
        let (mut one, mut two) = (Stats::new(None), Stats::new(None));
        for millis in 1..=100 {
            one.record(Kind::Get, Completion::Done, Duration::from_millis(millis), 0);
        }
        two.record(Kind::Put, Completion::Done, Duration::from_millis(5), 1);
        two.record(Kind::Get, Completion::Miss, Duration::from_millis(5), 0);
        two.record(Kind::Put, Completion::Retryable(503), Duration::ZERO, 0);
        two.record(Kind::Put, Completion::Timeout, Duration::ZERO, 0);
        one.merge(&two);
        let report = one.report(Duration::from_secs(2));
        assert_eq!((report.operations, report.misses, report.redirects), (102, 1, 1));
        assert_eq!(report.retryable, 1);
        assert_eq!(report.errors.keys().collect::<Vec<_>>(), ["retryable-503", "timeout"]);
        let gets = report.gets.clone().expect("there were reads");
        assert_eq!(gets.count, 101);
        assert!((49_000.0..51_000.0).contains(&gets.latency_us.p50), "{gets:?}");
        assert!((99_000.0..101_000.0).contains(&gets.latency_us.max), "{gets:?}");
        assert_eq!(report.errors["timeout"], 1);
    }
}
