//! Paces the compactions that reclaim space, with RocksDB's rate limiter.
//!
//! One such compaction can rewrite hundreds of MiB, so pauses between them do not protect clients.
//! The limiter applies to all flushes and compactions, so it is lowered only while one of these
//! runs and the store has no urgent work.

#![expect(unsafe_code, reason = "the wrapper has only a rate limiter that never changes")]

use std::ops::RangeInclusive;

use librocksdb_sys as ffi;
use parking_lot::{Mutex, MutexGuard};
use rocksdb::{AsRawPtr, Options};

/// The limiter grants bytes for one period at a time, and a grant stays valid when the rate is
/// lowered. So the period is short enough that a grant at the highest rate is at most this large.
const GRANT_BYTES_MAX: u64 = 8 << 20;
const PERIOD_MICROSECONDS: RangeInclusive<u64> = 1_000..=20_000;
/// Compactions take priority over flushes once in this many requests.
const FAIRNESS: i32 = 10;
/// The default ceiling: more bytes per second than RocksDB's threads can produce.
const UNLIMITED: u64 = 4 << 30;

unsafe extern "C" {
    fn ringkv_ratelimiter_set_rate(limiter: *mut ffi::rocksdb_ratelimiter_t, bytes_per_second: i64);
    fn ringkv_ratelimiter_bytes(limiter: *mut ffi::rocksdb_ratelimiter_t) -> i64;
}

/// The write rate limit of flushes and compactions.
#[derive(Debug)]
pub(crate) struct WriteRate(Mutex<State>);

#[derive(Debug)]
struct State {
    limiter: *mut ffi::rocksdb_ratelimiter_t,
    /// The operator's limit.
    ceiling: u64,
    /// The limit for reclaiming space, if any.
    pace: Option<u64>,
    /// The number of running compactions that reclaim space, and how many of them must not be
    /// paced.
    running: usize,
    urgent: usize,
    /// The limiter's byte count at the last change, and the bytes paced since the last `set_pace`.
    counted: u64,
    paced: u64,
}

// SAFETY: RocksDB's rate limiter may be used from any thread.
unsafe impl Send for State {}

/// Guard that is held while a compaction reclaims space.
pub(super) struct Reclaiming<'a> {
    rate: &'a WriteRate,
    is_urgent: bool,
}

impl WriteRate {
    /// Creates a limit of `ceiling` bytes per second; 0 means unlimited.
    pub fn new(ceiling: u64) -> Self {
        let ceiling = if ceiling == 0 { UNLIMITED } else { ceiling };
        let period = (GRANT_BYTES_MAX * 1_000_000 / ceiling)
            .clamp(*PERIOD_MICROSECONDS.start(), *PERIOD_MICROSECONDS.end());
        // SAFETY: the arguments are positive, and `drop` destroys the result.
        let limiter =
            unsafe { ffi::rocksdb_ratelimiter_create(ceiling as i64, period as i64, FAIRNESS) };
        Self(Mutex::new(State {
            limiter,
            ceiling,
            pace: None,
            running: 0,
            urgent: 0,
            counted: 0,
            paced: 0,
        }))
    }

    /// Installs the rate limiter in `options`.
    pub fn install(&self, options: &mut Options) {
        // SAFETY: both pointers are valid, and the options hold their own reference to the limiter.
        unsafe { ffi::rocksdb_options_set_ratelimiter(options.as_raw_ptr(), self.state().limiter) }
    }

    /// Sets the limit for reclaiming. Returns the bytes that were paced since the last call.
    pub(super) fn set_pace(&self, pace: Option<u64>) -> u64 {
        let mut state = self.state();
        state.change(|state| state.pace = pace);
        std::mem::take(&mut state.paced)
    }

    /// Removes all limits, so that the store can close without waiting for a slow flush.
    pub fn remove_limits(&self) {
        self.state().change(|state| (state.ceiling, state.pace) = (UNLIMITED, None));
    }

    /// Registers a running compaction. An urgent compaction suspends the limit for reclaiming.
    pub(super) fn reclaiming(&self, is_urgent: bool) -> Reclaiming<'_> {
        self.state().change(|state| {
            state.running += 1;
            state.urgent += usize::from(is_urgent);
        });
        Reclaiming { rate: self, is_urgent }
    }

    pub(super) fn is_reclaiming(&self) -> bool {
        self.state().running > 0
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    fn current_pace(&self) -> Option<u64> {
        self.pace.filter(|_| self.running > 0 && self.urgent == 0)
    }

    fn rate(&self) -> u64 {
        self.current_pace().unwrap_or(self.ceiling).clamp(1, self.ceiling)
    }

    fn change(&mut self, change: impl FnOnce(&mut Self)) {
        let before = self.rate();
        // SAFETY: the limiter lives as long as `self`.
        let count = unsafe { ringkv_ratelimiter_bytes(self.limiter) } as u64;
        let new = count.saturating_sub(std::mem::replace(&mut self.counted, count));
        self.paced += self.current_pace().map_or(0, |_| new);
        change(self);
        let rate = self.rate();
        if rate != before {
            // SAFETY: as above, and the rate is positive.
            unsafe { ringkv_ratelimiter_set_rate(self.limiter, rate as i64) }
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // SAFETY: the pointer is not used again. An open store keeps the limiter itself alive.
        unsafe { ffi::rocksdb_ratelimiter_destroy(self.limiter) }
    }
}

impl Drop for Reclaiming<'_> {
    fn drop(&mut self) {
        self.rate.state().change(|state| {
            state.running -= 1;
            state.urgent -= usize::from(self.is_urgent);
        });
    }
}
