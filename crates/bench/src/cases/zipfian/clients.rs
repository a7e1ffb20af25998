//! Blocking clients that log every request.
//!
//! `loadgen` abandons requests soon after a load ends, and measures only successes. Under
//! contention, that would hide the requests that wait until they time out.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cases::Run;
use crate::cases::writes::Errors;

/// How long a load runs before it is measured.
pub const WARM_UP: Duration = Duration::from_secs(1);
/// The pause of a paced client after each request, and of any client after a failure.
const PAUSE: Duration = Duration::from_millis(10);

/// A number of clients, each with one request in flight.
#[derive(Clone, Copy)]
pub enum Clients {
    Unpaced(usize),
    Paced(usize),
}

/// A period of time.
pub type TimeRange = Range<Instant>;

/// Completed requests.
#[derive(Default)]
pub struct Log(Vec<Request>);

struct Request {
    time: TimeRange,
    error: Option<String>,
}

impl Clients {
    /// Sends requests until `work` returns, and waits for those in flight. `client` gets a client's
    /// number, and returns a function that sends the request with a given index.
    pub fn during<T, F: FnMut(u64) -> Result<()> + Send>(
        self,
        client: impl Fn(usize) -> F,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<(Log, T)> {
        let (Self::Unpaced(count) | Self::Paced(count)) = self;
        let should_stop = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let spawn = |number: usize| {
                let (mut send, mut log) = (client(number), Log::default());
                scope.spawn(move || {
                    let indexes = (number as u64..).step_by(count);
                    for index in indexes.take_while(|_| !should_stop.load(Ordering::Relaxed)) {
                        if !log.record(|| send(index)) || matches!(self, Self::Paced(_)) {
                            std::thread::sleep(PAUSE);
                        }
                    }
                    log
                })
            };
            let threads: Vec<_> = (0..count).map(spawn).collect();
            let output = work();
            should_stop.store(true, Ordering::Relaxed);
            let logs = threads.into_iter().map(|it| it.join().expect("clients do not panic"));
            Ok((Log(logs.flat_map(|log| log.0).collect()), output?))
        })
    }
}

impl Log {
    /// Sends a request, and returns whether it succeeded.
    pub fn record(&mut self, send: impl FnOnce() -> Result<()>) -> bool {
        let started = Instant::now();
        let error = send().err().map(|error| error.to_string());
        let is_success = error.is_none();
        self.0.push(Request { time: started..Instant::now(), error });
        is_success
    }

    /// Returns the successful requests per second that ended in the window.
    pub fn rate(&self, window: &TimeRange) -> f64 {
        let successes =
            self.0.iter().filter(|it| it.error.is_none() && window.contains(&it.time.end));
        successes.count() as f64 / (window.end - window.start).as_secs_f64()
    }

    /// Returns a latency percentile of all requests that overlap the window, including failures.
    pub fn percentile_ms(&self, percent: usize, window: &TimeRange) -> f64 {
        let times = self.0.iter().map(|it| &it.time);
        let times = times.filter(|it| it.start < window.end && window.start <= it.end);
        let mut latencies: Vec<_> = times.map(|it| it.end - it.start).collect();
        latencies.sort_unstable();
        latencies.get(latencies.len() * percent / 100).map_or(f64::NAN, |it| it.as_secs_f64() * 1e3)
    }
}

/// Waits for `skipped`, then for `measured`, and returns the second period.
pub fn window(run: &Run, skipped: Duration, measured: Duration) -> Result<TimeRange> {
    run.sleep(skipped)?;
    let started = Instant::now();
    run.sleep(measured)?;
    Ok(started..Instant::now())
}

/// Records how many requests failed, and the most frequent error.
pub fn record_failures<'a>(run: &mut Run, name: &str, logs: impl IntoIterator<Item = &'a Log>) {
    let (failed, text) = describe_failures(logs);
    run.record_with_target(&format!("{name}: failed"), text, "none", failed == 0);
}

/// Returns the number of failed requests, and a summary with the most frequent error.
pub fn describe_failures<'a>(logs: impl IntoIterator<Item = &'a Log>) -> (u64, String) {
    let mut errors = Errors::default();
    let mut total = 0;
    for request in logs.into_iter().flat_map(|log| &log.0) {
        total += 1;
        if let Some(error) = &request.error {
            errors.count(error.clone());
        }
    }
    let failed: u64 = errors.0.values().sum();
    let example = errors.0.iter().max_by_key(|(_, count)| **count);
    let example = example.map_or(String::new(), |(error, _)| format!(", such as: {error}"));
    (failed, format!("{failed} of {total}{example}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_and_late_responses_count_for_latency_but_not_for_the_rate() {
        let now = Instant::now();
        let span = |from, to| now + Duration::from_secs(from)..now + Duration::from_secs(to);
        let request = |time, error: Option<&str>| Request { time, error: error.map(str::to_owned) };
        let log = Log(vec![
            request(span(0, 9), None),
            request(span(10, 11), None),
            request(span(10, 12), Some("timeout")),
            request(span(13, 18), None),
        ]);
        assert_eq!(log.rate(&span(10, 14)), 0.25);
        assert_eq!([50, 99].map(|it| log.percentile_ms(it, &span(10, 14))), [2000.0, 5000.0]);
    }
}
