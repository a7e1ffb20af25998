//! Reads rows from disk for partitions that need them to apply their next entry, and warms the
//! cache for entries that are not committed yet.
//!
//! A cloud disk takes about a millisecond per read but serves many reads at a time, so rows are
//! read in parallel. Threads start on demand and exit when idle. Requests need no bound, because
//! the core has at most one per partition.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kvcore::partition::{Need, RowRead};
use kvcore::storage::{FetchedRow, Prefetch, Unreadable};
use kvcore::{Event, Generation};
use metrics::{Counter, counter};
use parking_lot::Mutex;
use placement::PartitionId;
use storage::{Database, StoreHandle, WarmRead, chain};
use tokio::runtime::{Builder, Runtime};

use crate::core_handle::CoreHandle;
use crate::runtime::fatal::AbortOnPanic;
use crate::runtime::threads::never_preempt;

/// Limits on concurrent reads: for all prefetch requests of the node, for one request, and for
/// cache warming.
const READS_MAX: usize = 64;
const READS_PER_REQUEST_MAX: usize = 16;
const WARMERS_MAX: usize = 32;
/// Queued rows per warming thread before another thread is woken. Waking a thread costs as much as
/// a read.
const ROWS_PER_WARMER: usize = 8;
/// Rows beyond this queue length are not warmed, because their entries would commit before the rows
/// are read.
const WARM_ROWS_MAX: usize = 512;

/// A shard's handle to the prefetch threads. Reads in progress still finish after the last clone is
/// dropped.
#[derive(Clone)]
pub(super) struct Prefetcher {
    threads: Arc<Pool>,
    database: Database,
    core: CoreHandle,
    warming: Arc<Mutex<Warming>>,
    /// Whether the current turn has queued rows to warm.
    has_new_rows: bool,
    requests: Counter,
    rows: Counter,
}

/// Only the runtime's pool of blocking threads is used.
struct Pool(Option<Runtime>);

/// The rows queued for cache warming, and the number of threads reading them.
#[derive(Default)]
struct Warming {
    rows: VecDeque<WarmRead>,
    threads: usize,
}

/// A prefetch request shared by several threads.
struct Job {
    request: Prefetch,
    database: Database,
    core: CoreHandle,
    /// Index of the next unclaimed row.
    next: AtomicUsize,
    /// Bytes read so far for rows that are needed in full.
    bytes: AtomicUsize,
    /// The rows read so far, and the number of threads still reading.
    done: Mutex<(Vec<FetchedRow>, usize)>,
}

impl Prefetcher {
    pub fn new(database: Database, core: CoreHandle) -> std::io::Result<Self> {
        let threads = Builder::new_current_thread()
            .max_blocking_threads(READS_MAX + WARMERS_MAX)
            .thread_name("prefetch")
            .on_thread_start(never_preempt)
            .build()?;
        Ok(Self {
            threads: Arc::new(Pool(Some(threads))),
            database,
            core,
            warming: Arc::default(),
            has_new_rows: false,
            requests: counter!("ringkv_prefetches_total"),
            rows: counter!("ringkv_prefetched_rows_total"),
        })
    }

    pub fn start(&self, request: Prefetch) {
        let Some(threads) = &self.threads.0 else { return };
        self.requests.increment(1);
        self.rows.increment(request.rows.len() as u64);
        let readers = request.rows.len().clamp(1, READS_PER_REQUEST_MAX);
        let job = Arc::new(Job {
            request,
            database: self.database.clone(),
            core: self.core.clone(),
            next: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            done: Mutex::new((Vec::new(), readers)),
        });
        for _ in 0..readers {
            let job = Arc::clone(&job);
            threads.spawn_blocking(move || job.work());
        }
    }

    /// Queues rows to be read into the cache. [`Prefetcher::end_turn`] starts the reads.
    pub fn warm(
        &mut self,
        store: &mut StoreHandle,
        partition: PartitionId,
        generation: Generation,
        rows: Vec<RowRead>,
    ) {
        let mut warming = self.warming.lock();
        if warming.rows.len() < WARM_ROWS_MAX {
            self.rows.increment(rows.len() as u64);
            let read = |it: RowRead| store.warm(partition, generation.of(it.kind), it.key, it.need);
            warming.rows.extend(rows.into_iter().map(read));
            self.has_new_rows = true;
        }
    }

    /// Wakes as many warming threads as the queued rows need.
    pub fn end_turn(&mut self) {
        let (true, Some(threads)) = (std::mem::take(&mut self.has_new_rows), &self.threads.0)
        else {
            return;
        };
        let mut warming = self.warming.lock();
        let wanted = warming.rows.len().div_ceil(ROWS_PER_WARMER).min(WARMERS_MAX);
        let more = wanted.saturating_sub(warming.threads);
        warming.threads += more;
        drop(warming);
        for _ in 0..more {
            let warming = Arc::clone(&self.warming);
            let database = self.database.clone();
            threads.spawn_blocking(move || warm(&warming, &database));
        }
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        self.warming.lock().rows.clear();
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // Do not block: if the node fails to start, this is dropped inside an async task.
        if let Some(threads) = self.0.take() {
            threads.shutdown_background();
        }
    }
}

/// How long a read is retried after an error that says nothing about the data. The replica then stops
/// serving, because it would otherwise block its partition's writes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Job {
    /// Reads rows until none is left. The last thread to finish sends the result to the core.
    fn work(&self) {
        let _abort = AbortOnPanic("a prefetch thread");
        let began = Instant::now();
        let indexes = std::iter::repeat_with(|| self.next.fetch_add(1, Ordering::Relaxed));
        let indexes = indexes.take_while(|index| *index < self.request.rows.len());
        let fetched: Vec<FetchedRow> =
            indexes.filter_map(|index| self.read(index, began)).collect();
        let mut done = self.done.lock();
        let (rows, readers) = &mut *done;
        rows.extend(fetched);
        *readers -= 1;
        if *readers == 0 {
            let ticket = self.request.ticket;
            let rows = std::mem::take(rows);
            self.core.deliver_blocking(Event::Prefetched { ticket, rows });
        }
    }

    /// Reads one row. Returns `None` if it would exceed the request's byte limit.
    fn read(&self, index: usize, began: Instant) -> Option<FetchedRow> {
        let Prefetch { ticket, rows, bytes_max } = &self.request;
        let wanted = &rows[index];
        let is_bounded = wanted.need == Need::Whole && index > 0;
        if is_bounded && self.bytes.load(Ordering::Relaxed) > *bytes_max {
            return None;
        }
        let generation = ticket.generation.of(wanted.kind);
        let row = loop {
            match self.database.get_part(ticket.partition, generation, &wanted.key, wanted.need) {
                Err(error) if error.is_inconclusive() && began.elapsed() < RETRY_TIMEOUT => {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                row => break row,
            }
        };
        if let (Need::Whole, Ok(Some(row))) = (wanted.need, &row) {
            let bytes = self.bytes.fetch_add(row.len(), Ordering::Relaxed) + row.len();
            if is_bounded && bytes > *bytes_max {
                return None;
            }
        }
        Some((wanted.clone(), row.map_err(|error| Unreadable { reason: chain(&error) })))
    }
}

/// Reads queued rows into the cache until the queue is empty.
fn warm(warming: &Mutex<Warming>, database: &Database) {
    let _abort = AbortOnPanic("a prefetch thread");
    loop {
        let mut queue = warming.lock();
        let Some(read) = queue.rows.pop_front() else {
            queue.threads -= 1;
            return;
        };
        drop(queue);
        read.run(database);
    }
}
