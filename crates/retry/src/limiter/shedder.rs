//! Counts requests for callers on many threads, which reject what the [`Limiter`] does not admit.
//!
//! A request that would miss its deadline wastes the work that is spent on it, and its outcome is unknown.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::{IN_FLIGHT_MIN, Limiter};

/// Predicts whether a request would complete in time. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LoadShedder(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    in_flight: AtomicUsize,
    limiter: Mutex<Limiter>,
}

/// Counts a request until it is dropped.
#[derive(Debug)]
pub struct InFlight {
    shedder: LoadShedder,
    began: Instant,
}

impl LoadShedder {
    /// Returns whether to start a request with this timeout.
    #[must_use]
    pub fn admits(&self, timeout: Duration, now: Instant) -> bool {
        let in_flight = self.0.in_flight.load(Relaxed);
        in_flight < IN_FLIGHT_MIN || self.limiter().admits(in_flight, timeout, now)
    }

    /// A further check for a request that is so large that a few of its kind can saturate the server.
    #[must_use]
    pub fn admits_large(&self, timeout: Duration, now: Instant) -> bool {
        self.limiter().admits_large(self.0.in_flight.load(Relaxed), timeout, now)
    }

    /// Returns how many units complete within `target`. That is at least `initial` and the last
    /// result, unless requests are slow and some [did not fit](Self::note_full).
    #[must_use]
    pub fn units_max(&self, target: Duration, initial: usize, now: Instant) -> usize {
        self.limiter().units_max(target, initial, now)
    }

    /// Records that a request was rejected for its units.
    pub fn note_full(&self) {
        self.limiter().rejections.was_full = true;
    }

    /// Starts a request.
    #[must_use]
    pub fn begin(&self, now: Instant) -> InFlight {
        self.0.in_flight.fetch_add(1, Relaxed);
        InFlight { shedder: self.clone(), began: now }
    }

    fn limiter(&self) -> MutexGuard<'_, Limiter> {
        self.0.limiter.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl InFlight {
    /// Records that a request of this many units was executed rather than rejected, and returns its
    /// latency.
    pub fn complete(&self, units: usize, now: Instant) -> Duration {
        let latency = now.saturating_duration_since(self.began);
        let in_flight = self.shedder.0.in_flight.load(Relaxed);
        self.shedder.limiter().record(units, latency, in_flight, now);
        latency
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.shedder.0.in_flight.fetch_sub(1, Relaxed);
    }
}
