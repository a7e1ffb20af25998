//! Keeps the files of the Raft logs close to the size of the entries that have not been truncated.
//!
//! The truncation points are in the replica records, and the table file indexes give the bytes
//! after them. The rest is garbage. No state needs to survive a restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::LogIndex;

use super::conditions::{Load, LoadMeter, Space};
use crate::database::Database;
use crate::guard::DiskGuard;
use crate::keys::{self, Family};
use crate::options::COMPACTION_BYTES_MAX;
use crate::read_point::Mark;
use crate::stats::FLUSH_BYTES_MIN;

/// Garbage that is always tolerated: on an idle node, on a disk that is short of space, and
/// otherwise. Each compaction flushes entries that would soon have been truncated while still in
/// the memtable, so a busy node tolerates more.
const IDLE_GARBAGE_BYTES: u64 = 4 << 20;
const SHORT_GARBAGE_BYTES: u64 = 16 << 20;
const BUSY_GARBAGE_BYTES: u64 = 64 << 20;
/// The pause after a measurement is a multiple of its duration, clamped to `PAUSE_MIN..=PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_FACTOR: u32 = 400;
const SHORT_PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Compacts the Raft logs after truncations, and monitors free space. Needs a dedicated thread,
/// because a step of the [`Compactor`](super::Compactor) can take minutes.
#[derive(Debug)]
pub struct LogCompactor {
    database: Database,
    disk: Arc<DiskGuard>,
    meter: LoadMeter,
    not_before: Instant,
    /// The store's sequence number when nothing was left to do.
    settled_at: Option<u64>,
    pinned: Option<PinnedGarbage>,
}

/// Garbage that the last compaction kept because read points older than `mark` can still see it, or
/// because it lies below a damaged file.
#[derive(Clone, Copy, Debug)]
struct PinnedGarbage {
    mark: Mark,
    bytes: u64,
}

/// Bytes in the table files of the logs.
#[derive(Clone, Copy, Debug)]
struct Usage {
    live: u64,
    garbage: u64,
}

impl LogCompactor {
    #[must_use]
    pub fn new(database: Database, disk: Arc<DiskGuard>) -> Self {
        let now = Instant::now();
        let meter = LoadMeter::new(now);
        Self { database, disk, meter, not_before: now, settled_at: None, pinned: None }
    }

    /// Runs the work that is due at `now`. Call it a few times a second.
    pub fn step(&mut self, now: Instant) {
        let database = &self.database;
        self.meter.update(database, now);
        // The disk guard reports errors.
        let Ok(space) = database.check_space(&self.disk) else { return };

        let is_fenced = database.is_fenced(Family::Log);
        let is_released =
            self.pinned.is_some_and(|pinned| !database.inner.readers.any_before(pinned.mark));
        if is_released && !is_fenced {
            self.pinned = None;
            self.settled_at = None;
        }

        let sequence = database.inner.db.latest_sequence_number();
        if now < self.not_before
            || self.settled_at == Some(sequence)
            || database.all_table_bytes(Family::Log) < IDLE_GARBAGE_BYTES
            || database.is_stopping()
        {
            return;
        }

        let started = Instant::now();
        let mut usage = measure(database);
        let factor = if space.is_short { SHORT_PAUSE_FACTOR } else { PAUSE_FACTOR };
        self.not_before = now + (started.elapsed() * factor).clamp(PAUSE_MIN, PAUSE_MAX);

        let pinned_bytes = self.pinned.map_or(0, |pinned| pinned.bytes);
        usage.garbage = usage.garbage.saturating_sub(pinned_bytes);
        if usage.garbage < tolerated(usage.live, Load::Idle, space) {
            self.settled_at = Some(sequence);
        } else if usage.garbage >= tolerated(usage.live, self.meter.load(), space)
            && space.available >= usage.live.min(COMPACTION_BYTES_MAX) + FLUSH_BYTES_MIN
        {
            let readers = &database.inner.readers;
            let mark = readers.mark();
            let is_pinned = is_fenced || readers.any_before(mark);
            database.compact(Family::Log, &keys::everything(), None);
            self.pinned =
                is_pinned.then(|| PinnedGarbage { mark, bytes: measure(database).garbage });
            self.settled_at = Some(sequence);
        }
    }
}

/// Returns the amount of garbage at which the logs are compacted. A compaction rewrites only the
/// `live` bytes.
fn tolerated(live: u64, load: Load, space: Space) -> u64 {
    match (load, space.is_short) {
        (Load::Idle, _) => (live / 4).max(IDLE_GARBAGE_BYTES),
        (Load::Quiet | Load::Busy, true) => (live / 4).max(SHORT_GARBAGE_BYTES),
        (Load::Quiet | Load::Busy, false) => live.max(BUSY_GARBAGE_BYTES),
    }
}

fn measure(database: &Database) -> Usage {
    let total = database.all_table_bytes(Family::Log);
    let mut live = 0;
    for (group, record) in database.replica_records() {
        let range = keys::log_range(group, record.truncated.index.next(), LogIndex(u64::MAX));
        live += database.table_bytes(Family::Log, &range);
    }
    Usage { live, garbage: total.saturating_sub(live) }
}
