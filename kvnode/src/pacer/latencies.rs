//! Lock-free latency histograms.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Buckets per power of two of microseconds. The range is about a minute.
const PER_OCTAVE: usize = 4;
const BUCKETS: usize = 26 * PER_OCTAVE;

/// A histogram that any thread can record to.
#[derive(Debug)]
pub(super) struct Recorder([AtomicU32; BUCKETS]);

/// The latency histogram of one interval.
#[derive(Clone, Debug)]
pub(super) struct Latencies([u32; BUCKETS]);

impl Default for Recorder {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU32::new(0)))
    }
}

impl Default for Latencies {
    fn default() -> Self {
        Self([0; BUCKETS])
    }
}

impl Recorder {
    pub fn record(&self, took: Duration) {
        self.0[bucket_of(took)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the latencies recorded since the last call.
    pub fn take(&self) -> Latencies {
        Latencies(std::array::from_fn(|bucket| self.0[bucket].swap(0, Ordering::Relaxed)))
    }
}

impl Latencies {
    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum = sum.saturating_add(count));
    }

    pub fn count(&self) -> u32 {
        self.0.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Counts the samples in the buckets above `limit`.
    pub fn above(&self, limit: Duration) -> u32 {
        self.0[bucket_of(limit) + 1..].iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns the lower bound of the bucket that contains the 99th percentile.
    pub fn p99(&self) -> Option<Duration> {
        let slowest = self.count() / 100;
        let mut seen = 0_u32;
        let bucket = self.0.iter().rposition(|count| {
            seen = seen.saturating_add(*count);
            seen > slowest
        })?;
        let octave = bucket / PER_OCTAVE;
        let step = bucket % PER_OCTAVE;
        Some(Duration::from_micros((((PER_OCTAVE + step) << octave) / PER_OCTAVE) as u64))
    }
}

fn bucket_of(took: Duration) -> usize {
    let micros = usize::try_from(took.as_micros()).unwrap_or(usize::MAX);
    let micros = micros.clamp(1, (1 << (BUCKETS / PER_OCTAVE)) - 1);
    let octave = micros.ilog2() as usize;
    octave * PER_OCTAVE + ((micros * PER_OCTAVE) >> octave) - PER_OCTAVE
}
