//! The thread that makes writes durable.
//!
//! The core writes batches without waiting and asks for syncs; this thread merges whatever waits
//! into one sync of the write-ahead log and reports each shard's highest id. Read in RocksDB 11
//! (`DBImpl::SyncWalImpl`): the log's mutex is held while the files to sync are noted and when they
//! are marked, not during the fsync itself, and a write without `sync` never waits for a sync under
//! way. Every batch is handed to the operating system before `write` returns, since WAL flushing is
//! automatic; so a sync that begins after a request covers all that was written before it.

use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kvcore::{ShardId, Shards, SyncId};

use super::database::Database;
use super::error::StorageError;
use super::fatal::store_failed;
use super::synced::Marker;

/// The longest that a sync waits for shards to join it.
const GATHER_MAX: Duration = Duration::from_millis(2);

/// Handle to the thread. Dropping it finishes what was asked for and joins the thread.
pub struct SyncThread {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    marker: Option<Marker>,
    shards: Shards,
}

struct Shared {
    state: Mutex<State>,
    wake: Condvar,
}

struct Waiting {
    /// One for each shard that has asked.
    highest: Vec<SyncId>,
    since: Instant,
}

#[derive(Default)]
struct State {
    /// Asked for since the last sync began.
    waiting: Option<Waiting>,
    /// When the first of the requests was made that are being synced.
    running: Option<Instant>,
    /// The longest that a sync which is complete took from its request, since somebody last looked.
    longest: Duration,
    /// The shards that the last sync has woken and that have not ended a turn since, a bit for each. They are about to
    /// ask for the next one. If that began with the first request, each would get a sync of its own.
    expected: u64,
    stopping: bool,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

impl SyncThread {
    /// Starts the thread. `report` is called on it with the highest id of each shard that became durable; it must
    /// not block for long, since no sync runs meanwhile. A sync that fails ends the process: what
    /// the disk holds is unknown then, and trying again could report success for lost pages.
    ///
    /// # Errors
    /// When the operating system starts no thread.
    pub fn spawn(
        database: Database,
        shards: Shards,
        report: impl Fn(SyncId) + Send + 'static,
    ) -> std::io::Result<Self> {
        let marker = Marker::spawn(database.clone())?;
        let sync = move || {
            database.sync_or_exit();
            Ok(())
        };
        let mut thread = Self::spawn_with(shards, sync, report)?;
        thread.marker = Some(marker);
        Ok(thread)
    }

    /// Like [`SyncThread::spawn`], with the sync itself as an argument.
    ///
    /// # Errors
    /// When the operating system starts no thread.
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
        Ok(Self { shared, thread: Some(thread), marker: None, shards })
    }

    /// Asks for everything written so far to be made durable. Never waits for the disk.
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

    /// A shard has ended the turn in which it learnt of a sync, and has made its request if it has one.
    pub fn check_in(&self, shard: ShardId) {
        let mut state = self.shared.lock();
        let before = state.expected;
        state.expected &= !(1 << shard);
        if before != 0 && state.expected == 0 {
            drop(state);
            self.shared.wake.notify_one();
        }
    }

    /// A way to see how fast the disk is.
    #[must_use]
    pub fn watch(&self) -> SyncWatch {
        SyncWatch { shared: Arc::clone(&self.shared) }
    }
}

/// Sees how long syncs take.
#[derive(Clone)]
pub struct SyncWatch {
    shared: Arc<Shared>,
}

impl SyncWatch {
    /// The longest that a sync took from its request since this was last called; one that is not
    /// complete counts with its time so far.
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
    while let Some(taken) = take(shared) {
        let began = Instant::now();
        if let Err(error) = sync() {
            store_failed(&error);
        }
        metrics::histogram!("ringkv_disk_sync_seconds").record(began.elapsed().as_secs_f64());
        metrics::counter!("ringkv_disk_syncs_total").increment(1);
        let mut state = shared.lock();
        state.running = None;
        state.longest = state.longest.max(taken.since.elapsed());
        if shards != Shards::ONE {
            state.expected = taken.highest.iter().map(|sync| 1 << shards.of_sync(*sync)).sum();
        }
        drop(state);
        taken.highest.into_iter().for_each(&report);
    }
}

/// Waits for something to sync; `None` when the thread is to end.
fn take(shared: &Shared) -> Option<Waiting> {
    let is_gathering = |state: &mut State| state.expected != 0 && !state.stopping;
    let gathered = shared.wake.wait_timeout_while(shared.lock(), GATHER_MAX, is_gathering);
    let (mut state, _) = gathered.unwrap_or_else(|poisoned| poisoned.into_inner());
    loop {
        if let Some(waiting) = state.waiting.take() {
            state.running = Some(waiting.since);
            return Some(waiting);
        }
        if state.stopping {
            return None;
        }
        state = shared.wake.wait(state).unwrap_or_else(|poisoned| poisoned.into_inner());
    }
}
