//! The worker loop, which starts each operation when it is due.
//!
//! A [`Client`] performs the operations, so the same loop measures every system.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::plan::{Operation, Plan};
use super::stats::{Completion, Stats};

/// Pause after a failed request in a closed loop, to avoid a retry storm during an outage.
pub const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Timeout for preloading one key, across all attempts. Exceeding it aborts the preload.
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of a system under load.
pub trait Client: Send + 'static {
    /// Performs the operation at `index` of the plan. Returns the outcome and the number of
    /// redirects.
    fn perform(
        &mut self,
        index: u64,
        operation: Operation,
    ) -> impl Future<Output = (Completion, u64)> + Send;
}

/// When operations start.
#[derive(Debug)]
pub enum Pace {
    /// Closed loop until this deadline: an operation starts whenever a worker is free.
    Closed(Instant),
    /// Open loop: operations start on schedule, whether or not earlier operations have completed.
    Open {
        /// Holds one permit per operation that is due. Closed when the run ends.
        due: Semaphore,
        /// Scheduled start of the first operation.
        started: Instant,
        interval_nanos: f64,
    },
    /// Each key is written once.
    Preload,
}

/// The state shared by all workers of a run.
#[derive(Debug)]
pub struct Load {
    pub plan: Arc<Plan>,
    pub pace: Pace,
    /// Index of the next operation.
    pub next: AtomicU64,
    /// Set to stop starting operations.
    pub should_stop: Arc<AtomicBool>,
    /// Set when the preload fails to write a key.
    pub is_aborted: AtomicBool,
}

/// Performs one operation at a time through its own client.
pub struct Worker<C> {
    load: Arc<Load>,
    stats: Arc<Mutex<Stats>>,
    client: C,
}

impl Load {
    /// Returns the next operation's index and the instant from which its latency is measured.
    async fn next(&self) -> Option<(u64, Instant)> {
        let should_stop =
            self.should_stop.load(Ordering::Relaxed) || self.is_aborted.load(Ordering::Relaxed);
        match &self.pace {
            // An open loop still runs the operations that it has already released.
            Pace::Closed(_) | Pace::Preload if should_stop => None,
            Pace::Closed(end) => {
                let now = Instant::now();
                (now < *end).then(|| (self.next.fetch_add(1, Ordering::Relaxed), now))
            }
            Pace::Open { due, started, interval_nanos } => {
                due.acquire().await.ok()?.forget();
                let index = self.next.fetch_add(1, Ordering::Relaxed);
                let offset = Duration::from_nanos((index as f64 * interval_nanos) as u64);
                Some((index, *started + offset))
            }
            Pace::Preload => {
                let index = self.next.fetch_add(1, Ordering::Relaxed);
                (index < self.plan.keys()).then(|| (index, Instant::now()))
            }
        }
    }
}

impl<C: Client> Worker<C> {
    pub fn new(load: Arc<Load>, stats: Arc<Mutex<Stats>>, client: C) -> Self {
        Self { load, stats, client }
    }

    /// Performs operations until the load ends.
    pub async fn run(mut self) {
        let load = Arc::clone(&self.load);
        while let Some((index, started)) = load.next().await {
            let is_preload = matches!(load.pace, Pace::Preload);
            let operation = match is_preload {
                true => load.plan.preload_operation(index),
                false => load.plan.operation(index),
            };
            self.stats().begin();
            loop {
                let (end, redirects) = self.client.perform(index, operation).await;
                let succeeded = matches!(end, Completion::Done | Completion::Miss);
                // A preloaded key is counted once, regardless of the number of attempts.
                let is_aborted = is_preload && !succeeded && started.elapsed() >= PRELOAD_TIMEOUT;
                if is_aborted {
                    load.is_aborted.store(true, Ordering::Relaxed);
                }
                let is_last = succeeded || !is_preload || load.is_aborted.load(Ordering::Relaxed);
                if is_last {
                    self.stats().record(operation.kind, end, started.elapsed(), redirects);
                }
                if !succeeded && !matches!(load.pace, Pace::Open { .. }) {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                if is_last {
                    break;
                }
            }
        }
    }

    fn stats(&self) -> MutexGuard<'_, Stats> {
        self.stats.lock()
    }
}
