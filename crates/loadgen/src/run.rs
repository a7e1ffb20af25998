//! Runs a load: starts the threads and their workers, and paces an open loop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::plan::Plan;
use super::ringkv::RingkvClient;
use super::stats::{Report, Stats};
use super::worker::{Client, Load, Pace, Worker};
use crate::Error;

/// Interval for checking whether the run has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum sleep of the open loop's pacing thread. Operations that become due during a sleep are
/// released together.
const TICK_MIN: Duration = Duration::from_micros(100);
/// How long in-flight operations may take to complete after the run ends. The rest are counted as
/// unfinished, so a run ends on time even if nodes hang.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The concurrency and controls of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Maximum number of requests in flight.
    pub connections: usize,
    /// Number of load generator threads.
    pub threads: usize,
    /// Slot width of the latency timeline. `None` disables the timeline.
    pub slot_width: Option<Duration>,
    /// Set to stop starting operations.
    pub should_stop: Arc<AtomicBool>,
}

/// When operations start.
#[derive(Clone, Copy, Debug)]
pub enum Schedule {
    /// Closed loop for this duration: each worker starts an operation when its previous operation
    /// completes.
    Closed(Duration),
    /// Open loop at this rate per second, for this duration.
    Open(f64, Duration),
    /// Write each key once.
    Preload,
}

/// [`run`] for ringkv clients. This function is not generic, so the load generator is compiled in
/// this crate with full optimization, regardless of the caller's profile.
#[inline(never)]
pub fn run_ringkv(
    plan: &Arc<Plan>,
    schedule: Schedule,
    options: &RunOptions,
    client: &(dyn Fn(usize) -> RingkvClient + Sync),
) -> Result<Report, Error> {
    run(plan, schedule, options, client)
}

/// Runs a load and returns its report. `client` is called with each worker's number, inside that
/// worker's runtime.
pub fn run<C: Client>(
    plan: &Arc<Plan>,
    schedule: Schedule,
    options: &RunOptions,
    client: impl Fn(usize) -> C + Sync,
) -> Result<Report, Error> {
    let started = Instant::now();
    let ends_at = match schedule {
        Schedule::Closed(duration) | Schedule::Open(_, duration) => Some(started + duration),
        Schedule::Preload => None,
    };
    let pace = match schedule {
        Schedule::Closed(duration) => Pace::Closed(started + duration),
        Schedule::Open(rate, _) => {
            Pace::Open { due: Semaphore::new(0), started, interval_nanos: 1e9 / rate }
        }
        Schedule::Preload => Pace::Preload,
    };
    let load = Arc::new(Load {
        plan: Arc::clone(plan),
        pace,
        next: AtomicU64::new(0),
        should_stop: Arc::clone(&options.should_stop),
        is_aborted: AtomicBool::new(false),
    });
    let (thread_stats, unstarted) = std::thread::scope(|scope| {
        let threads = options.threads.min(options.connections).max(1);
        let workers: Vec<_> = (0..threads)
            .map(|thread| {
                let numbers = (thread..options.connections).step_by(threads);
                let stats = Stats::new(options.slot_width.map(|width| (started, width)));
                let (load, client) = (&load, &client);
                scope.spawn(move || run_thread(load, stats, numbers.map(client), ends_at))
            })
            .collect();
        let unstarted = match schedule {
            Schedule::Open(_, duration) => release_on_schedule(&load, duration),
            Schedule::Closed(_) | Schedule::Preload => 0,
        };
        let thread_stats = workers
            .into_iter()
            .map(|thread| thread.join().unwrap_or(Err(Error::Panicked)))
            .collect::<Vec<_>>();
        (thread_stats, unstarted)
    });
    let elapsed = started.elapsed();
    let mut total = Stats::new(options.slot_width.map(|width| (started, width)));
    total.record_unstarted(unstarted);
    for stats in thread_stats {
        total.merge(&stats?);
    }
    Ok(total.report(elapsed))
}

fn run_thread<C: Client>(
    load: &Arc<Load>,
    stats: Stats,
    clients: impl Iterator<Item = C>,
    ends_at: Option<Instant>,
) -> Result<Stats, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Error::Runtime)?;
    let stats = Arc::new(Mutex::new(stats));
    runtime.block_on(async {
        let mut workers = JoinSet::new();
        for client in clients {
            workers.spawn(Worker::new(Arc::clone(load), Arc::clone(&stats), client).run());
        }
        let all_finished = async { while workers.join_next().await.is_some() {} };
        tokio::select! {
            () = all_finished => {}
            () = wait_for_drain(load, ends_at) => {}
        }
    });
    let mut stats = stats.lock();
    let mut stats = std::mem::replace(&mut *stats, Stats::new(None));
    stats.record_unfinished();
    Ok(stats)
}

/// Waits until the run reaches its deadline or is stopped, then for `DRAIN_TIMEOUT`.
async fn wait_for_drain(load: &Load, ends_at: Option<Instant>) {
    let is_expired = || ends_at.is_some_and(|end| Instant::now() >= end);
    while !is_expired() && !load.should_stop.load(Ordering::Relaxed) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tokio::time::sleep(DRAIN_TIMEOUT).await;
}

/// Releases each operation of an open loop when it is due. A sleeping thread is twenty times more
/// precise than the runtime's timer, which has millisecond resolution. Returns the number of
/// operations that never started because no worker was free.
fn release_on_schedule(load: &Load, duration: Duration) -> u64 {
    let Pace::Open { due, started, interval_nanos } = &load.pace else {
        return 0;
    };
    let total = (duration.as_nanos() as f64 / interval_nanos).ceil() as u64;
    let mut released = 0;
    while released < total && !load.should_stop.load(Ordering::Relaxed) {
        let elapsed_nanos = started.elapsed().as_nanos() as f64;
        let arrived = ((elapsed_nanos / interval_nanos) as u64 + 1).min(total);
        if arrived > released {
            due.add_permits(usize::try_from(arrived - released).unwrap_or(usize::MAX));
            released = arrived;
        }
        let next = Duration::from_nanos((released as f64 * interval_nanos) as u64);
        let pause = next.saturating_sub(started.elapsed());
        std::thread::sleep(pause.max(TICK_MIN));
    }
    // Let the workers take the released permits before closing the semaphore.
    let is_taken = || load.next.load(Ordering::Relaxed) >= released;
    let until = started.elapsed() + DRAIN_TIMEOUT;
    while !is_taken() && started.elapsed() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
    due.close();
    released.saturating_sub(load.next.load(Ordering::Relaxed))
}
