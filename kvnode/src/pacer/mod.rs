//! The pacer: one rate for all background work of a node, which follows the latency of its clients.
//!
//! Transfers, digests, scrubs, backups, long listings and the reclaiming of space report the bytes that they have
//! handled, and wait as long as the pacer says. Without clients they do not wait. [`control`] has the rule.

mod control;
mod latencies;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use metrics::gauge;
use tokio::sync::Notify;
use tokio::time::sleep;

use self::control::{Control, Share, Window};
use self::latencies::Recorder;
use crate::runtime::clock::next_second;

/// How often the rate is adjusted during background work. Otherwise latencies are collected every second.
const WINDOW: Duration = Duration::from_millis(100);
/// Reads from memory wait only for a CPU, which no clock inside the request sees. A timer that fires this late shows it.
const PROBE: Duration = Duration::from_millis(4);
const PROBE_LATE: Duration = Duration::from_millis(4);
/// A thread that waits notices within this time that the node is stopping.
const NAP_MAX: Duration = Duration::from_millis(50);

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
    control: Mutex<Control>,
    work_began: Notify,
}

impl Pacer {
    /// A client's request was served.
    pub fn note_request(&self) {
        // Most requests only read the flag, so that cores do not contend for it.
        if !self.0.has_clients.load(Ordering::Relaxed) {
            self.0.has_clients.store(true, Ordering::Relaxed);
        }
    }

    /// A client's write took so long.
    pub fn note_write(&self, took: Duration) {
        self.note_request();
        self.0.writes.record(took);
    }

    /// A client's read waited so long for the disk.
    pub fn note_disk_read(&self, took: Duration) {
        self.0.disk_reads.record(took);
    }

    /// Background work has handled so many bytes. Returns how long it has to wait before it continues.
    #[must_use]
    pub fn charge(&self, bytes: u64) -> Duration {
        self.control_for_work().charge(bytes, Instant::now())
    }

    /// The rate in bytes per second for work that is limited elsewhere and charged afterwards; none without clients.
    /// It is half of all, so that other work still gets its turn.
    #[must_use]
    pub fn share(&self) -> Option<u64> {
        self.control().limit(Instant::now()).map(|rate| (rate / 2.0) as u64)
    }

    /// Charges bytes, and waits in a task.
    pub async fn pace(&self, bytes: u64) {
        let pause = self.charge(bytes);
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }

    /// The same for a chunk of a snapshot, which is urgent.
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

    /// Charges bytes, and blocks the thread for as long as the work is still `wanted`.
    pub fn pace_thread(&self, bytes: u64, wanted: impl Fn() -> bool) {
        block(self.charge(bytes), wanted);
    }

    /// The same for a digest that a move waits for. It is urgent before the cut-over.
    pub fn pace_digest(&self, bytes: u64, wanted: impl Fn() -> bool) {
        let pause = match self.0.is_moving.load(Ordering::Relaxed) {
            true => self.control_for_work().charge_digest(bytes, Instant::now()),
            false => self.charge(bytes),
        };
        block(pause, wanted);
    }

    /// Adjusts the rate, for ever.
    pub(crate) async fn run(self) {
        let rate = gauge!("ringkv_background_bytes_per_second_limit");
        loop {
            let (is_working, limit) = {
                let control = self.control();
                (control.is_working(), control.limit(Instant::now()))
            };
            rate.set(limit.unwrap_or(f64::INFINITY));
            let mut timers = Share::default();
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
            let window = Window { latencies, timers, has_clients, is_urgent };
            self.control().adjust(&window, Instant::now());
        }
    }

    /// Wakes [`Pacer::run`] if this is the first work for a while.
    fn control_for_work(&self) -> MutexGuard<'_, Control> {
        let control = self.control();
        if !control.is_working() {
            self.0.work_began.notify_one();
        }
        control
    }

    fn control(&self) -> MutexGuard<'_, Control> {
        self.0.control.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn block(mut pause: Duration, wanted: impl Fn() -> bool) {
    while !pause.is_zero() && wanted() {
        std::thread::sleep(pause.min(NAP_MAX));
        pause = pause.saturating_sub(NAP_MAX);
    }
}

/// Counts the timers that fire late during one window.
async fn probe() -> Share {
    let (began, mut timers) = (Instant::now(), Share::default());
    while began.elapsed() < WINDOW {
        let set = Instant::now();
        sleep(PROBE).await;
        timers.all += 1;
        timers.slow += u32::from(set.elapsed() > PROBE + PROBE_LATE);
    }
    timers
}
