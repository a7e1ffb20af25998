//! Rates, latencies and errors of the current phase.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::measure::Times;

/// Collects the clients' measurements.
#[derive(Default)]
pub struct Meter(Mutex<Option<Phase>>);

struct Phase {
    name: &'static str,
    started: Instant,
    /// Latencies of successful requests, by kind.
    latencies: BTreeMap<&'static str, Vec<Duration>>,
    keys: u64,
    bytes: u64,
    errors: BTreeMap<String, u64>,
}

impl Meter {
    /// Measures a phase, and prints its results when it ends.
    pub async fn phase<T>(&self, name: &'static str, work: impl Future<Output = T>) -> T {
        println!("== {name}");
        let (latencies, errors) = Default::default();
        *self.current() =
            Some(Phase { name, started: Instant::now(), latencies, keys: 0, bytes: 0, errors });
        let result = Box::pin(work).await;
        self.end_phase();
        result
    }

    /// Counts a successful request with its keys and the bytes of their values.
    pub fn record(&self, kind: &'static str, started: Instant, keys: usize, bytes: usize) {
        if let Some(phase) = &mut *self.current() {
            phase.latencies.entry(kind).or_default().push(started.elapsed());
            phase.keys += keys as u64;
            phase.bytes += bytes as u64;
        }
    }

    pub fn record_error(&self, error: String) {
        if let Some(phase) = &mut *self.current() {
            *phase.errors.entry(error).or_default() += 1;
        }
    }

    /// Returns the totals of the current phase so far.
    pub fn progress(&self) -> Option<String> {
        self.current().as_ref().map(Phase::totals)
    }

    /// Prints the results of the current phase, if there is one.
    pub fn end_phase(&self) {
        let Some(phase) = self.current().take() else { return };
        println!("{}", phase.totals());
        let seconds = phase.started.elapsed().as_secs_f64();
        for (kind, latencies) in phase.latencies {
            let times = Times::of(latencies);
            let [p50, p99, max] = [0.5, 0.99, 1.0].map(|it| times.quantile(it).as_secs_f64() * 1e3);
            let rate = times.count() as f64 / seconds;
            println!(
                "  {kind:<16} {rate:>8.1}/s  p50 {p50:>7.1} ms  p99 {p99:>7.1} ms  max {max:>7.1} ms"
            );
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<Phase>> {
        self.0.lock()
    }
}

impl Phase {
    fn totals(&self) -> String {
        let Self { name, keys, errors, .. } = self;
        let (seconds, mebibytes) =
            (self.started.elapsed().as_secs_f64(), self.bytes as f64 / f64::from(1 << 20));
        format!(
            "{name}: {seconds:.0} s, {keys} keys ({:.0}/s), {mebibytes:.0} MiB ({:.1}/s), errors {errors:?}",
            *keys as f64 / seconds,
            mebibytes / seconds,
        )
    }
}
