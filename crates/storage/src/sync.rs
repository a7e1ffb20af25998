//! The thread that makes writes durable (group commit).
//!
//! The core writes batches without waiting, and requests syncs. This thread merges all pending
//! requests into one WAL sync, and reports each shard's highest sync ID.
//!
//! In RocksDB 11 (`DBImpl::SyncWalImpl`), the WAL mutex is held while the files to sync are
//! collected and when they are marked as synced, but not during the fsync. A write without `sync`
//! never waits for a sync in progress. WAL flushing is automatic, so every batch reaches the OS
//! before `write` returns. A sync that starts after a request therefore covers everything written
//! before that request.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kvcore::{ShardId, Shards, SyncId};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::database::Database;
use super::error::StorageError;
use super::fatal::store_failed;
use super::periodic::PeriodicThread;

/// The maximum time that a sync waits for other shards' requests.
const GATHER_MAX: Duration = Duration::from_millis(2);

/// Handle to the sync thread. Dropping it completes the pending requests and joins the thread.
pub struct SyncThread {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    periodic: Vec<PeriodicThread>,
    shards: Shards,
}

struct Shared {
    state: Mutex<State>,
    wake: Condvar,
}

struct Waiting {
    /// The highest requested sync ID of each shard that has a request.
    highest: Vec<SyncId>,
    since: Instant,
}

#[derive(Default)]
struct State {
    /// Requests made since the last sync started.
    waiting: Option<Waiting>,
    /// The time of the oldest request in the running sync.
    running: Option<Instant>,
    /// The maximum latency from request to completion since the last `take_longest`.
    longest: Duration,
    /// Bitmask of the shards that the last sync woke and that have not finished a turn since. They
    /// are about to request the next sync. If it started on the first request, each shard would get
    /// a separate sync.
    expected: u64,
    stopping: bool,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl SyncThread {
    /// Starts the thread. `report` is called on it with each shard's highest durable sync ID, and
    /// must not block for long, since no sync runs meanwhile. A failed sync exits the process: the
    /// state of the disk is then unknown, and a retry could report success for lost pages.
    pub fn spawn(
        database: Database,
        shards: Shards,
        report: impl Fn(SyncId) + Send + 'static,
    ) -> std::io::Result<Self> {
        let periodic = vec![
            PeriodicThread::marking(database.clone())?,
            PeriodicThread::probing_reads(database.clone())?,
        ];
        let sync = move || {
            database.sync_or_exit();
            Ok(())
        };
        let mut thread = Self::spawn_with(shards, sync, report)?;
        thread.periodic = periodic;
        Ok(thread)
    }

    /// Like [`SyncThread::spawn`], with a custom sync function.
    pub fn spawn_with(
        shards: Shards,
        sync: impl FnMut() -> Result<(), StorageError> + Send + 'static,
        report: impl Fn(SyncId) + Send + 'static,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared { state: Mutex::new(State::default()), wake: Condvar::new() });
        let thread = std::thread::Builder::new().name("sync".to_owned()).spawn({
            let shared = shared.clone();
            move || run(&shared, shards, sync, report)
        })?;
        Ok(Self { shared, thread: Some(thread), periodic: Vec::new(), shards })
    }

    /// Requests that everything written so far be made durable. Never waits for the disk.
    pub fn request(&self, sync: SyncId) {
        let mut state = self.shared.lock();
        match &mut state.waiting {
            Some(Waiting { highest, .. }) => {
                let shard = self.shards.of_sync(sync);
                match highest.iter_mut().find(|it| self.shards.of_sync(**it) == shard) {
                    Some(highest) => *highest = sync.max(*highest),
                    None => highest.push(sync),
                }
            }
            None => {
                state.waiting = Some(Waiting { highest: vec![sync], since: Instant::now() });
                drop(state);
                self.shared.wake.notify_one();
            }
        }
    }

    /// Signals that a shard has finished the turn that handled a completed sync, and has made its
    /// next request, if any.
    pub fn check_in(&self, shard: ShardId) {
        let mut state = self.shared.lock();
        let before = state.expected;
        state.expected &= !(1 << shard);
        if before != 0 && state.expected == 0 {
            drop(state);
            self.shared.wake.notify_one();
        }
    }

    /// Returns a handle for observing sync latency.
    #[must_use]
    pub fn watch(&self) -> SyncWatch {
        SyncWatch { shared: Arc::clone(&self.shared) }
    }
}

/// Observes sync latency.
#[derive(Clone)]
pub struct SyncWatch {
    shared: Arc<Shared>,
}

impl SyncWatch {
    /// Returns the maximum latency from request to completion since the last call. An unfinished
    /// sync counts with its elapsed time.
    #[must_use]
    pub fn take_longest(&self) -> Duration {
        let mut state = self.shared.lock();
        let so_far = state
            .running
            .or(state.waiting.as_ref().map(|it| it.since))
            .map(|since| since.elapsed());
        std::mem::take(&mut state.longest).max(so_far.unwrap_or_default())
    }
}

impl Drop for SyncThread {
    fn drop(&mut self) {
        self.shared.lock().stopping = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the sync thread panicked");
        }
    }
}

fn run(
    shared: &Shared,
    shards: Shards,
    mut sync: impl FnMut() -> Result<(), StorageError>,
    report: impl Fn(SyncId),
) {
    while let Some(requests) = next_requests(shared) {
        let started = Instant::now();
        if let Err(error) = sync() {
            store_failed(&error);
        }
        metrics::histogram!("ringkv_disk_sync_seconds").record(started.elapsed().as_secs_f64());
        metrics::counter!("ringkv_disk_syncs_total").increment(1);
        let mut state = shared.lock();
        state.running = None;
        state.longest = state.longest.max(requests.since.elapsed());
        if shards != Shards::ONE {
            state.expected = requests.highest.iter().map(|sync| 1 << shards.of_sync(*sync)).sum();
        }
        drop(state);
        requests.highest.into_iter().for_each(&report);
    }
}

/// Waits for the next batch of requests. Returns `None` when the thread should stop.
fn next_requests(shared: &Shared) -> Option<Waiting> {
    let is_gathering = |state: &mut State| state.expected != 0 && !state.stopping;
    let mut state = shared.lock();
    shared.wake.wait_while_for(&mut state, is_gathering, GATHER_MAX);

    loop {
        if let Some(waiting) = state.waiting.take() {
            state.running = Some(waiting.since);
            return Some(waiting);
        }
        if state.stopping {
            return None;
        }
        shared.wake.wait(&mut state);
    }
}
