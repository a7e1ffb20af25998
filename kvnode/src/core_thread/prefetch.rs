//! Reads rows from the disk for partitions that cannot apply their next entry without them.
//!
//! A cloud disk takes a millisecond for a read but serves many at a time, so the rows of a request are read side by
//! side. Threads are started when they are needed and end when they are idle. The queue needs no bound: the core has
//! at most one request for each partition.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use kvcore::Event;
use kvcore::partition::Need;
use kvcore::storage::{FetchedRow, Prefetch, Unreadable};
use metrics::{Counter, counter};
use storage::{Database, chain};
use tokio::runtime::{Builder, Runtime};

use crate::core_handle::CoreHandle;
use crate::fatal::AbortOnPanic;

/// Reads in progress on a node, and for one request.
const READS_MAX: usize = 64;
const READS_PER_REQUEST_MAX: usize = 16;

/// The threads. Dropping it lets them finish what they have begun.
pub(super) struct Prefetcher {
    /// Only its pool of blocking threads is used.
    threads: Option<Runtime>,
    database: Database,
    core: CoreHandle,
    requests: Counter,
    rows: Counter,
}

/// A request that several threads work on.
struct Job {
    request: Prefetch,
    database: Database,
    core: CoreHandle,
    /// The index of the next row that nobody reads yet.
    next: AtomicUsize,
    /// Bytes read of rows that are needed whole.
    bytes: AtomicUsize,
    /// The rows read, and how many threads have yet to add theirs.
    done: Mutex<(Vec<FetchedRow>, usize)>,
}

impl Prefetcher {
    pub fn new(database: Database, core: CoreHandle) -> std::io::Result<Self> {
        let threads = Builder::new_current_thread()
            .max_blocking_threads(READS_MAX)
            .thread_name("prefetch")
            .build()?;
        Ok(Self {
            threads: Some(threads),
            database,
            core,
            requests: counter!("ringkv_prefetches_total"),
            rows: counter!("ringkv_prefetched_rows_total"),
        })
    }

    pub fn start(&self, request: Prefetch) {
        let Some(threads) = &self.threads else { return };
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
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        // Without waiting: a node that fails to start drops this within an asynchronous task.
        if let Some(threads) = self.threads.take() {
            threads.shutdown_background();
        }
    }
}

impl Job {
    /// Reads rows until none is left. The last thread to finish answers the core.
    fn work(&self) {
        let _abort = AbortOnPanic("a prefetch thread");
        let places = std::iter::repeat_with(|| self.next.fetch_add(1, Ordering::Relaxed));
        let places = places.take_while(|place| *place < self.request.rows.len());
        let fetched: Vec<FetchedRow> = places.filter_map(|place| self.read(place)).collect();
        let mut done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
        let (rows, readers) = &mut *done;
        rows.extend(fetched);
        *readers -= 1;
        if *readers == 0 {
            let (ticket, rows) = (self.request.ticket, std::mem::take(rows));
            self.core.tell(Event::Prefetched { ticket, rows });
        }
    }

    /// One row; none if it is left out for its size.
    fn read(&self, place: usize) -> Option<FetchedRow> {
        let Prefetch { ticket, rows, bytes_max } = &self.request;
        let wanted = &rows[place];
        let is_bounded = wanted.need == Need::Whole && place > 0;
        if is_bounded && self.bytes.load(Ordering::Relaxed) > *bytes_max {
            return None;
        }
        let generation = ticket.generation.of(wanted.kind);
        let row = self.database.get_part(ticket.partition, generation, &wanted.key, wanted.need);
        if let (Need::Whole, Ok(Some(row))) = (wanted.need, &row) {
            let bytes = self.bytes.fetch_add(row.len(), Ordering::Relaxed) + row.len();
            if is_bounded && bytes > *bytes_max {
                return None;
            }
        }
        Some((wanted.clone(), row.map_err(|error| Unreadable { reason: chain(&error) })))
    }
}
