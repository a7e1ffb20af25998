//! The pacer: one rate limit for all background work of a node, which adapts to client latency.
//!
//! Transfers, digests, scrubs, backups, long listings and space reclamation charge the bytes that
//! they have processed, and wait for the delay that the pacer returns. Without clients they do not
//! wait. [`control`] has the algorithm.

mod control;
mod latencies;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use metrics::gauge;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::sleep;

use self::control::{Controller, MeasurementWindow, SlowCount};
use self::latencies::Recorder;
use crate::runtime::clock::next_second;

/// How often the rate is adjusted during background work. Otherwise latencies are collected every
/// second.
const WINDOW: Duration = Duration::from_millis(100);
/// Reads from memory wait only for a CPU, which cannot be measured inside the request. The pacer
/// detects it with a timer of `PROBE` that fires more than `PROBE_LATE` late.
const PROBE: Duration = Duration::from_millis(4);
const PROBE_LATE: Duration = Duration::from_millis(4);
/// The longest single sleep of a paced thread, so that it notices when the node stops.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// Paces background work. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Pacer(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    writes: Recorder,
    disk_reads: Recorder,
    has_clients: AtomicBool,
    has_transfers: AtomicBool,
    is_moving: AtomicBool,
    control: Mutex<Controller>,
    work_began: Notify,
}

impl Pacer {
    /// Records that a client request was served.
    pub fn note_request(&self) {
        // Most requests only read the flag, so that CPUs do not contend for it.
        if !self.0.has_clients.load(Ordering::Relaxed) {
            self.0.has_clients.store(true, Ordering::Relaxed);
        }
    }

    /// Records the latency of a client write.
    pub fn note_write(&self, took: Duration) {
        self.note_request();
        self.0.writes.record(took);
    }

    /// Records how long a client read waited for the disk.
    pub fn note_disk_read(&self, took: Duration) {
        self.0.disk_reads.record(took);
    }

    /// Charges bytes of background work. Returns how long the work must wait before it continues.
    #[must_use]
    pub fn charge(&self, bytes: u64) -> Duration {
        self.control_for_work().charge(bytes, Instant::now())
    }

    /// Returns the rate in bytes per second for work that throttles itself and is charged
    /// afterward, or `None` without clients. It is half of the total rate, so that other work still
    /// progresses.
    #[must_use]
    pub fn share(&self) -> Option<u64> {
        self.0.control.lock().limit(Instant::now()).map(|rate| (rate / 2.0) as u64)
    }

    /// Charges bytes, and waits asynchronously.
    pub async fn pace(&self, bytes: u64) {
        let pause = self.charge(bytes);
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }

    /// Like `pace`, for a snapshot chunk, which is urgent.
    pub async fn pace_transfer(&self, bytes: u64) {
        self.0.has_transfers.store(true, Ordering::Relaxed);
        let pause = self.control_for_work().charge_transfer(bytes, Instant::now());
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }

    /// Sets whether a plan is before its cut-over, which makes its digests urgent.
    pub fn set_moving(&self, is_moving: bool) {
        self.0.is_moving.store(is_moving, Ordering::Relaxed);
    }

    /// Charges bytes, and blocks the thread for the delay, or until `wanted` returns `false`.
    pub fn pace_thread(&self, bytes: u64, wanted: impl Fn() -> bool) {
        block(self.charge(bytes), wanted);
    }

    /// Like `pace_thread`, for a digest that a move waits for. The digest is urgent before the
    /// cut-over.
    pub fn pace_digest(&self, bytes: u64, wanted: impl Fn() -> bool) {
        let pause = match self.0.is_moving.load(Ordering::Relaxed) {
            true => self.control_for_work().charge_digest(bytes, Instant::now()),
            false => self.charge(bytes),
        };
        block(pause, wanted);
    }

    /// Adjusts the rate until the node stops.
    pub(crate) async fn run(self) {
        let rate = gauge!("ringkv_background_bytes_per_second_limit");
        loop {
            let (is_working, limit) = {
                let control = self.0.control.lock();
                (control.is_working(), control.limit(Instant::now()))
            };
            rate.set(limit.unwrap_or(f64::INFINITY));
            let mut timers = SlowCount::default();
            match (is_working, limit) {
                (true, Some(_)) => timers = probe().await,
                (true, None) => sleep(WINDOW).await,
                (false, _) => tokio::select! {
                    () = next_second() => {}
                    () = self.0.work_began.notified() => {}
                },
            }
            let latencies = [self.0.writes.take(), self.0.disk_reads.take()];
            let has_clients = self.0.has_clients.swap(false, Ordering::Relaxed);
            let is_urgent = self.0.has_transfers.swap(false, Ordering::Relaxed)
                || self.0.is_moving.load(Ordering::Relaxed);
            let window = MeasurementWindow { latencies, timers, has_clients, is_urgent };
            self.0.control.lock().adjust(&window, Instant::now());
        }
    }

    /// Locks the controller, and wakes [`Pacer::run`] if background work was idle.
    fn control_for_work(&self) -> MutexGuard<'_, Controller> {
        let control = self.0.control.lock();
        if !control.is_working() {
            self.0.work_began.notify_one();
        }
        control
    }
}

fn block(mut pause: Duration, wanted: impl Fn() -> bool) {
    while !pause.is_zero() && wanted() {
        std::thread::sleep(pause.min(SLEEP_MAX));
        pause = pause.saturating_sub(SLEEP_MAX);
    }
}

/// Counts the timers that fire late during one window.
async fn probe() -> SlowCount {
    let began = Instant::now();
    let mut timers = SlowCount::default();
    while began.elapsed() < WINDOW {
        let set = Instant::now();
        sleep(PROBE).await;
        timers.all += 1;
        timers.slow += u32::from(set.elapsed() > PROBE + PROBE_LATE);
    }
    timers
}
