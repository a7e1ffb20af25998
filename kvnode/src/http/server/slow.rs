//! The slow request log: the operation, its location, size and duration, but never the key or
//! value.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::response::Response;
use http::Method;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use hyper::body::Body;
use kvapi::headers::{KV_PARTITION, KV_SERVED_BY};

use crate::rpc::timings::WriteTimings;

/// Maximum number of log lines per second. More logging would itself slow requests down.
const LINES_PER_SECOND_MAX: u32 = 10;

/// The rate-limited log of slow requests.
#[derive(Debug, Default)]
pub struct SlowRequests {
    second: Mutex<Option<Second>>,
}

#[derive(Clone, Copy, Debug)]
struct Second {
    started_at: Instant,
    requests: u32,
}

impl SlowRequests {
    /// Logs a slow request, subject to the rate limit. `took` is measured from when the request was
    /// fully received.
    pub fn log(&self, head: &Parts, response: &Response, took: Duration) {
        let Some(untold) = self.admit(Instant::now()) else { return };
        let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
        tracing::info!(
            partition = header(KV_PARTITION).map(tracing::field::display),
            node = header(KV_SERVED_BY).map(tracing::field::display),
            status = response.status().as_u16(),
            bytes = value_bytes(head, response),
            untold = (untold > 0).then_some(untold),
            "slow request: {} took {:.3} s{}",
            head.method,
            took.as_secs_f64(),
            response.extensions().get().map(|timings| breakdown(timings, took)).unwrap_or_default(),
        );
    }

    /// Applies the rate limit. Returns `None` to suppress the line, otherwise the number of
    /// suppressed lines to report. Only the first line of a second reports those of the previous
    /// second that had slow requests.
    fn admit(&self, now: Instant) -> Option<u32> {
        let mut second = self.second.lock().unwrap_or_else(PoisonError::into_inner);
        match second.as_mut() {
            Some(current) if now.duration_since(current.started_at) < Duration::from_secs(1) => {
                current.requests = current.requests.saturating_add(1);
                (current.requests <= LINES_PER_SECOND_MAX).then_some(0)
            }
            last => {
                let requests = last.map_or(0, |last| last.requests);
                *second = Some(Second { started_at: now, requests: 1 });
                Some(requests.saturating_sub(LINES_PER_SECOND_MAX))
            }
        }
    }
}

/// Formats the breakdown of a write's latency. Time that the leader did not measure is reported as
/// queueing.
fn breakdown(timings: &WriteTimings, took: Duration) -> String {
    let seconds = |millis: u32| f64::from(millis) / 1000.0;
    format!(
        " (queueing {:.3}, syncing {:.3}, replicating {:.3}, applying {:.3})",
        took.saturating_sub(timings.total()).as_secs_f64(),
        seconds(timings.syncing_ms),
        seconds(timings.replicating_ms),
        seconds(timings.applying_ms),
    )
}

/// Returns the size of the value that was written or read.
fn value_bytes(head: &Parts, response: &Response) -> Option<u64> {
    match head.method {
        Method::PUT => head.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok(),
        _ => response.body().size_hint().exact(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_breakdown_of_a_slow_write_adds_up_to_its_latency() {
        let timings = WriteTimings { syncing_ms: 500, replicating_ms: 1250, applying_ms: 50 };
        let text = breakdown(&timings, Duration::from_millis(2000));
        assert_eq!(text, " (queueing 0.200, syncing 0.500, replicating 1.250, applying 0.050)");
    }

    #[test]
    fn ten_slow_requests_per_second_are_logged_and_the_rest_counted() {
        let slow = SlowRequests::default();
        let start = Instant::now();
        let admitted = |millis| slow.admit(start + Duration::from_millis(millis));
        assert_eq!((0..35).filter_map(|number| admitted(number * 10)).count(), 10);
        assert_eq!(admitted(999), None);
        assert_eq!(admitted(1000), Some(26));
        assert_eq!(admitted(1001), Some(0));
        assert_eq!(admitted(5000), Some(0));
    }
}
