//! The slow requests of both frontends: a rate-limited log without keys, and a buffer for `kvctl slow`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::trace::Trace;
use crate::runtime::clock;

/// More logging would itself slow requests down.
const LINES_PER_SECOND_MAX: u32 = 10;
pub const KEPT_MAX: usize = 128;
/// Only the start of a longer key is kept.
const KEY_BYTES_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct SlowLog {
    second: Mutex<Option<Second>>,
    recent: Mutex<VecDeque<SlowEntry>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowEntry {
    pub at_ms: u64,
    /// Such as `PUT`, `txn` or `redis SET`. It never has a client's text.
    pub operation: String,
    pub took: Duration,
    pub phases: Vec<(String, Duration)>,
    pub key: Option<Bytes>,
    pub operations: Option<usize>,
    pub token: Option<String>,
    pub client: Option<String>,
    pub trace_id: Option<String>,
    pub status: Option<u16>,
    pub bytes: Option<u64>,
    pub partition: Option<u32>,
    pub served_by: Option<String>,
    /// The slow requests after this one that the rate limit has left out.
    pub omitted: u64,
}

#[derive(Clone, Copy, Debug)]
struct Second {
    started_at: Instant,
    requests: u32,
}

impl SlowEntry {
    /// An upper bound for an entry's encoded size.
    pub const BYTES_MAX: usize = KEY_BYTES_MAX + 768;

    #[must_use]
    pub fn new(operation: String, took: Duration, trace: &Trace) -> Self {
        let phases = trace.breakdown(took).into_iter().map(|(name, time)| (name.to_owned(), time));
        let key = trace
            .key
            .as_ref()
            .map(|key| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]));

        Self {
            at_ms: clock::wall_ms(),
            operation,
            took,
            phases: phases.collect(),
            key,
            operations: trace.operations,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn sent_by(self, token: Option<&str>, address: Option<SocketAddr>) -> Self {
        let client = address.map(|address| {
            SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()
        });
        Self { token: token.map(str::to_owned), client, ..self }
    }
}

impl SlowLog {
    /// Logs and keeps a slow request, unless the rate limit is reached.
    pub fn record(&self, describe: impl FnOnce() -> SlowEntry) {
        let Some(suppressed) = self.admit(Instant::now()) else {
            if let Some(newest) = self.recent.lock().front_mut() {
                newest.omitted += 1;
            }
            return;
        };

        let entry = describe();
        log(&entry, suppressed);

        let mut recent = self.recent.lock();
        recent.truncate(KEPT_MAX - 1);
        recent.push_front(entry);
    }

    /// Returns the latest requests, newest first.
    #[must_use]
    pub fn recent(&self, limit: usize) -> Vec<SlowEntry> {
        self.recent.lock().iter().take(limit).cloned().collect()
    }

    /// Applies the rate limit. Returns `None` to suppress the line, otherwise the number of
    /// suppressed lines to report. Only the first line of a second reports those of the previous
    /// second that had slow requests.
    fn admit(&self, now: Instant) -> Option<u32> {
        let mut second = self.second.lock();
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

fn log(entry: &SlowEntry, suppressed: u32) {
    let phases =
        entry.phases.iter().map(|(name, time)| format!("{name} {:.3}", time.as_secs_f64()));

    tracing::info!(
        // Operators' log filters name this target.
        target: "kvnode::http::server::slow",
        partition = entry.partition.map(display),
        node = entry.served_by.as_ref().map(display),
        status = entry.status,
        bytes = entry.bytes,
        operations = entry.operations,
        token = entry.token.as_ref().map(display),
        client = entry.client.as_ref().map(display),
        trace_id = entry.trace_id.as_ref().map(display),
        untold = (suppressed > 0).then_some(suppressed),
        "slow request: {} took {:.3} s ({})",
        entry.operation,
        entry.took.as_secs_f64(),
        phases.collect::<Vec<_>>().join(", "),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_slow_requests_per_second_are_logged_and_the_rest_counted() {
        let slow = SlowLog::default();
        let start = Instant::now();
        let admitted = |millis| slow.admit(start + Duration::from_millis(millis));
        assert_eq!((0..35).filter_map(|number| admitted(number * 10)).count(), 10);
        assert_eq!(admitted(999), None);
        assert_eq!(admitted(1000), Some(26));
        assert_eq!(admitted(1001), Some(0));
        assert_eq!(admitted(5000), Some(0));
    }

    #[test]
    fn each_slow_request_is_either_kept_or_counted() {
        let slow = SlowLog::default();
        for _ in 0..25 {
            slow.record(SlowEntry::default);
        }

        let requests: u64 = slow.recent(KEPT_MAX).iter().map(|entry| 1 + entry.omitted).sum();
        assert_eq!(requests, 25);
    }
}
