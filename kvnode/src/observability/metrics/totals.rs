//! Counts and latencies of client requests since the process started. They are summed on demand
//! from the existing metrics, so they add no cost per request.

use serde::{Deserialize, Serialize};

use super::{BUCKETS, Metrics, Operation, RedisOperation, STATUSES, Series};

/// Request counts per latency bucket, plus an overflow bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latencies([u64; BUCKETS.len() + 1]);

/// Key requests since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub reads: Latencies,
    /// Requests that may modify keys. A batch counts as one request.
    pub writes: Latencies,
    /// Number of reads and writes that were rejected or failed.
    pub failed: u64,
}

impl Metrics {
    /// Returns the totals since the process started.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let Totals { mut reads, mut writes, mut failed } = Totals::default();

        for (series, operation) in self.http.series.chunks(STATUSES.len()).zip(Operation::ALL) {
            let latencies = match operation {
                Operation::Get | Operation::Scan => &mut reads,
                Operation::Put
                | Operation::Delete
                | Operation::Increment
                | Operation::Append
                | Operation::Touch
                | Operation::Batch
                | Operation::Transaction => &mut writes,
                Operation::Watch | Operation::Ring | Operation::Admin | Operation::Other => {
                    continue;
                }
            };
            for (series, status) in series.iter().zip(STATUSES) {
                match is_success(status) {
                    true => latencies.add(series),
                    false => failed += series.count(),
                }
            }
        }

        for (series, operation) in self.redis.series.iter().zip(RedisOperation::ALL) {
            match operation {
                RedisOperation::Read | RedisOperation::Scan => reads.add(series),
                RedisOperation::Write => writes.add(series),
                RedisOperation::Other => {}
            }
        }

        Totals { reads, writes, failed }
    }
}

/// A missing key or a failed condition counts as a success.
fn is_success(status: u16) -> bool {
    matches!(status, 200..400 | 404 | 412)
}

impl Totals {
    /// Returns the difference from earlier totals.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let since = |now: &Latencies, then: &Latencies| {
            Latencies(std::array::from_fn(|index| now.0[index].saturating_sub(then.0[index])))
        };
        Self {
            reads: since(&self.reads, &earlier.reads),
            writes: since(&self.writes, &earlier.writes),
            failed: self.failed.saturating_sub(earlier.failed),
        }
    }

    /// Adds the totals of another node.
    pub fn add(&mut self, other: &Self) {
        let add = |sum: &mut Latencies, more: &Latencies| {
            sum.0.iter_mut().zip(more.0).for_each(|(sum, more)| *sum = sum.saturating_add(more));
        };
        add(&mut self.reads, &other.reads);
        add(&mut self.writes, &other.writes);
        self.failed = self.failed.saturating_add(other.failed);
    }
}

impl Latencies {
    fn add(&mut self, series: &Series) {
        for (sum, more) in self.0.iter_mut().zip(&series.buckets) {
            *sum += more.load(std::sync::atomic::Ordering::Relaxed);
        }
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns a latency quantile in milliseconds, or `None` if there were no requests. Like
    /// Prometheus' `histogram_quantile`, it interpolates linearly within a bucket and clamps the
    /// overflow bucket to the last bound.
    #[must_use]
    pub fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let all = self.count();
        if all == 0 {
            return None;
        }
        let wanted = all as f64 * quantile;
        let mut below = 0.0;
        let mut from = 0.0;
        for (count, (bound, _)) in self.0.iter().zip(BUCKETS) {
            let count = *count as f64;
            let bound = bound.as_secs_f64() * 1000.0;
            if count > 0.0 && below + count >= wanted {
                return Some(from + (bound - from) * (wanted - below) / count);
            }
            (below, from) = (below + count, bound);
        }
        Some(from)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::StatusCode;

    use super::*;

    #[test]
    fn totals_classify_key_requests_and_exclude_all_others() {
        let metrics = Metrics::new();
        let note = |operation, status| metrics.http.note(operation, status, Duration::ZERO);
        note(Operation::Get, StatusCode::OK);
        note(Operation::Get, StatusCode::NOT_FOUND);
        let earlier = metrics.totals();
        note(Operation::Scan, StatusCode::OK);
        note(Operation::Put, StatusCode::PRECONDITION_FAILED);
        note(Operation::Put, StatusCode::SERVICE_UNAVAILABLE);
        note(Operation::Get, StatusCode::TOO_MANY_REQUESTS);
        note(Operation::Admin, StatusCode::OK);
        metrics.redis.note(RedisOperation::Write, 3, Duration::ZERO);
        let Totals { reads, writes, failed } = metrics.totals().since(&earlier);
        assert_eq!((reads.count(), writes.count(), failed), (1, 4, 2));
        assert_eq!(metrics.totals().reads.count(), 3);
    }

    #[test]
    fn quantiles_are_interpolated_within_buckets() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.quantile_ms(0.5), None);
        latencies.0[4] = 98;
        latencies.0[16] = 2;
        let median = latencies.quantile_ms(0.49).unwrap();
        assert!((median - 1.75).abs() < 0.01, "half of the way from 1 ms to 2.5 ms: {median}");
        assert_eq!(latencies.quantile_ms(0.99), Some(10_000.0));
    }
}
