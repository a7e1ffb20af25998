//! Measures the disk's latency, including that of operations that never return.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::database::Database;

/// The store's disk activity. Reading it never waits for the disk, and does not keep the store open.
#[derive(Debug, Default)]
pub struct DiskMeters {
    pub syncs: LatencyMeter,
    /// Point reads that missed the block cache.
    pub reads: LatencyMeter,
    /// Whether the last write or probe has failed for lack of space.
    pub(super) is_out_of_space: AtomicBool,
}

impl DiskMeters {
    /// Whether writes are waiting because the disk has no free space at all.
    pub fn is_waiting_for_space(&self) -> bool {
        self.is_out_of_space.load(Ordering::Relaxed)
    }
}

impl Database {
    #[must_use]
    pub fn meters(&self) -> &Arc<DiskMeters> {
        &self.inner.meters
    }
}

/// Times one kind of operation, on any number of threads.
#[derive(Debug, Default)]
pub struct LatencyMeter(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The start times of the running operations.
    running: Vec<Instant>,
    completed: u32,
    total: Duration,
}

impl LatencyMeter {
    pub(super) fn time<T>(&self, operation: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.0.lock().running.push(began);
        let result = operation();
        let elapsed = began.elapsed();
        let mut state = self.0.lock();
        let index = state.running.iter().position(|it| *it == began).expect("it was added above");
        state.running.swap_remove(index);
        state.completed = state.completed.saturating_add(1);
        state.total += elapsed;
        result
    }

    /// Returns for how long the oldest operation has been running.
    pub fn oldest(&self) -> Option<Duration> {
        self.0.lock().running.iter().min().map(Instant::elapsed)
    }

    /// Returns the number of operations that completed since the last call, and their mean latency. If
    /// there were none, the latency is that of the oldest running operation.
    pub fn take(&self) -> (u32, Option<Duration>) {
        let oldest = self.oldest();
        let mut state = self.0.lock();
        let completed = std::mem::take(&mut state.completed);
        (completed, std::mem::take(&mut state.total).checked_div(completed).or(oldest))
    }
}

/// Returns the bytes that the process has read from and written to disks, including by compactions and
/// snapshots.
#[must_use]
#[expect(unsafe_code, reason = "rustix has no getrusage")]
pub fn disk_traffic() -> u64 {
    // SAFETY: `rusage` consists of integers, and the call only fills it in.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    u64::try_from(usage.ru_inblock + usage.ru_oublock).unwrap_or(0) * 512
}
