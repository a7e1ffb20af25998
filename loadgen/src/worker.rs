//! The worker loop, which starts each operation when it is due.
//!
//! A [`Client`] performs the operations, so the same loop measures every system.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::plan::{Kind, Operation, Plan};
use super::tally::{End, Tally};

/// Pause after a refusal or a lost node, so that an outage is not answered with a storm.
pub const COOL_DOWN: Duration = Duration::from_millis(5);
/// Time for one key of the preload, over all attempts. A key that cannot be written ends the preload.
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of a system under load.
pub trait Client: Send + 'static {
    /// Performs the operation at an index of the plan; how it ended, and how often it was sent on to
    /// another node.
    fn perform(
        &mut self,
        index: u64,
        operation: Operation,
    ) -> impl Future<Output = (End, u64)> + Send;
}

/// When operations start.
#[derive(Debug)]
pub enum Pace {
    /// The next one when a worker is free, until this time.
    Closed(Instant),
    /// Each at its time, whether or not the ones before have ended.
    Open {
        /// Holds a permit for each operation whose time has come; closed at the end.
        due: Semaphore,
        /// Time of the first operation.
        started: Instant,
        /// Time between two operations.
        interval_nanos: f64,
    },
    /// Each key is written once.
    Preload,
}

/// What all workers of a run share.
#[derive(Debug)]
pub struct Load {
    /// The operations.
    pub plan: Arc<Plan>,
    /// When they start.
    pub pace: Pace,
    /// Index of the next one.
    pub next: AtomicU64,
    /// No more operations are to start.
    pub is_ended: Arc<AtomicBool>,
    /// A key of the preload could not be written.
    pub is_aborted: AtomicBool,
}

/// One worker.
pub struct Worker<C> {
    load: Arc<Load>,
    tally: Arc<Mutex<Tally>>,
    client: C,
}

impl Load {
    /// The next operation and the time from which its latency counts.
    async fn next(&self) -> Option<(u64, Instant)> {
        let is_ended =
            self.is_ended.load(Ordering::Relaxed) || self.is_aborted.load(Ordering::Relaxed);
        match &self.pace {
            // What an open loop has released is still carried out.
            Pace::Closed(_) | Pace::Preload if is_ended => None,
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
    /// A worker with a client of its own.
    pub fn new(load: Arc<Load>, tally: Arc<Mutex<Tally>>, client: C) -> Self {
        Self { load, tally, client }
    }

    /// Performs operations until there are no more.
    pub async fn run(mut self) {
        let load = Arc::clone(&self.load);
        while let Some((index, started)) = load.next().await {
            let is_preload = matches!(load.pace, Pace::Preload);
            let operation = match is_preload {
                true => Operation { kind: Kind::Put, key: index },
                false => load.plan.operation(index),
            };
            self.tally().begin();
            loop {
                let (end, redirects) = self.client.perform(index, operation).await;
                let succeeded = matches!(end, End::Done | End::Miss);
                // A key is counted once, however many attempts it took.
                let is_aborted = is_preload && !succeeded && started.elapsed() >= PRELOAD_TIMEOUT;
                if is_aborted {
                    load.is_aborted.store(true, Ordering::Relaxed);
                }
                let is_last = succeeded || !is_preload || load.is_aborted.load(Ordering::Relaxed);
                if is_last {
                    self.tally().record(operation.kind, end, started.elapsed(), redirects);
                }
                if !succeeded {
                    tokio::time::sleep(COOL_DOWN).await;
                }
                if is_last {
                    break;
                }
            }
        }
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
