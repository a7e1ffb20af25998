//! Manual compactions: those that reclaim garbage in the data, the blob files and the Raft logs,
//! and those that an operator requests.
//!
//! RocksDB compacts only when levels grow. But a small tombstone or value can shadow a large one,
//! and an idle or full node receives no writes. So `survey` and `log` compare file sizes with the
//! live data, regardless of what produced the garbage. `deletions` merely reacts sooner, because
//! tombstones also slow down listings. While a column family has a damaged file, `fenced` runs all of
//! its compactions.

mod blob_gc;
mod compactor;
mod conditions;
mod deletions;
mod fenced;
mod log;
mod rate;
mod survey;
pub(super) mod tombstones;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use kvcore::storage::{WriteBatch, WriteOp};
use librocksdb_sys as ffi;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use rocksdb::perf::{PerfContext, PerfMetric};
use rocksdb::{AsColumnFamilyRef, AsRawPtr, BottommostLevelCompaction};

use super::census::WriteRecorder;
use super::database::Database;
use super::internals::EngineError;
use super::keys::{Family, KeyRange};
use super::options::BLOB_BYTES_MIN;
use deletions::Deletions;
use fenced::Fenced;

pub use compactor::Compactor;
pub use log::LogCompactor;
pub(crate) use rate::WriteRate;

/// RocksDB's default.
const LEVELS: usize = 7;
/// At this many level 0 files, compactions are considered behind and are not paced.
const LEVEL0_BEHIND: u64 = 8;
/// A large compaction runs in about this many slices, each of at least [`SLICE_BYTES_MIN`]. Each
/// slice starts with a flush and a compaction of level 0.
const SLICES: u64 = 16;
const SLICE_BYTES_MIN: u64 = 128 << 20;

/// Progress of the last compaction that an operator requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactionProgress {
    /// Whether the compaction is pending or in progress.
    pub running: bool,
    /// File bytes processed so far.
    pub bytes_done: u64,
    /// File bytes to process; 0 until the compaction has started.
    pub bytes_total: u64,
    /// Size of the store before the compaction.
    pub disk_bytes_before: u64,
    /// Size of the store after the compaction; 0 until it has ended.
    pub disk_bytes_after: u64,
    /// The error that ended the compaction early.
    pub error: Option<String>,
}

/// State shared between writers, operator requests and the [`Compactor`].
#[derive(Debug, Default)]
pub(super) struct Shared {
    work: Mutex<Work>,
    /// For each column family. RocksDB's manual compactions share the lock, and [`fenced`] holds it alone.
    running: [RwLock<()>; Family::ALL.len()],
    is_stopping: AtomicBool,
    is_short: AtomicBool,
    /// The last measurement of the free space above the reserve.
    headroom: AtomicU64,
    /// Whether rounds of blob garbage collection are in progress.
    is_collecting: AtomicBool,
    /// The tombstones that listings have skipped since the compactor's last flush.
    skipped_tombstones: AtomicU64,
}

#[derive(Debug, Default)]
struct Work {
    uncompacted: Deletions,
    unflushed: Deletions,
    written: Written,
    write_recorder: WriteRecorder,
    /// The blob files up to this number are damaged, or hold garbage of which RocksDB has no record.
    rewrite_through: Option<u64>,
    requested: CompactionProgress,
}

/// Totals written to `data` since the store was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Written {
    /// Puts and deletions.
    pub rows: u64,
    pub bytes: u64,
    /// Bytes of records large enough to be stored in blob files.
    large_bytes: u64,
}

impl Database {
    /// Requests a compaction of everything, unless one is in progress. Returns immediately.
    pub fn start_compaction(&self) {
        let mut work = self.compaction_work();
        if !work.requested.running {
            work.requested = CompactionProgress { running: true, ..CompactionProgress::default() };
        }
    }

    /// Returns the progress of the last requested compaction, or the default if none was requested
    /// since startup.
    #[must_use]
    pub fn compaction_progress(&self) -> CompactionProgress {
        self.compaction_work().requested.clone()
    }

    /// Sets the rate limit for compactions that reclaim space. Call it several times a second.
    /// Returns the bytes written under a limit since the last call.
    ///
    /// The limit does not apply during a flush, while level 0 is behind or the disk is short of
    /// space, to the Raft logs, or to a compaction that an operator requested.
    pub fn pace_reclaiming(&self, bytes_per_second: Option<u64>) -> u64 {
        let is_urgent = |family| {
            self.property(family, "rocksdb.num-immutable-mem-table") > 0
                || self.property(family, "rocksdb.num-files-at-level0") >= LEVEL0_BEHIND
        };
        let may_wait = |_: &u64| {
            let is_requested = self.compaction_work().requested.running;
            !is_requested
                && !self.is_stopping()
                && !self.is_short_of_space()
                && !Family::ALL.into_iter().any(is_urgent)
        };
        self.inner.write_rate.set_pace(bytes_per_second.filter(may_wait))
    }

    /// Interrupts manual compactions and prevents new ones. Called at shutdown.
    #[expect(unsafe_code, reason = "the wrapper has no call for this")]
    pub fn stop_compactions(&self) {
        self.inner.compactions.is_stopping.store(true, Ordering::Relaxed);
        self.inner.write_rate.remove_limits();
        // SAFETY: the store is open while `self` lives, and the call may come from any thread.
        unsafe { ffi::rocksdb_disable_manual_compaction(self.inner.db.as_raw_ptr()) }
    }

    /// Counts the rows of a written batch, and records deletions of user keys.
    pub(super) fn record_written(&self, batch: &WriteBatch, now: Instant) {
        let mut work = self.compaction_work();
        let mut deleted = 0;
        let (mut puts, mut put_bytes) = (0, 0);
        for op in &batch.ops {
            work.write_recorder.record(op);
            match op {
                WriteOp::PutRecord { generation, key, record, .. } => {
                    let bytes = record.len() as u64;
                    work.written.rows += 1;
                    work.written.bytes += bytes;
                    work.written.large_bytes += if bytes >= BLOB_BYTES_MIN { bytes } else { 0 };
                    if *generation == generation.without_system() {
                        puts += 1;
                        put_bytes += key.len() as u64 + bytes;
                    }
                }
                WriteOp::DeleteRecord { partition, generation, .. } => {
                    work.written.rows += 1;
                    if *generation == generation.without_system() {
                        work.uncompacted.partitions.insert(*partition);
                        deleted += 1;
                    }
                }
                WriteOp::DeleteRange { .. } => work.written.rows += 1,
                _ => {}
            }
        }
        work.uncompacted.record_puts(puts, put_bytes);
        work.unflushed.record_puts(puts, put_bytes);
        if deleted > 0 {
            work.uncompacted.record(deleted, now);
            work.unflushed.record(deleted, now);
        }
    }

    /// Runs a listing, and counts the tombstones that it skips.
    pub(super) fn count_tombstones<T>(&self, listing: impl FnOnce() -> T) -> T {
        let context = PerfContext::default();
        let before = context.metric(PerfMetric::InternalDeleteSkippedCount);
        let result = listing();

        let skipped = context.metric(PerfMetric::InternalDeleteSkippedCount).saturating_sub(before);
        if skipped > 0 {
            self.inner.compactions.skipped_tombstones.fetch_add(skipped, Ordering::Relaxed);
        }
        result
    }

    /// Counts a range deletion in `data`.
    pub(super) fn record_range_deleted(&self) {
        self.compaction_work().written.rows += 1;
    }

    /// Schedules a rewrite of all blob files. Needed after table files that referenced them were
    /// removed without a compaction.
    pub(super) fn rewrite_blobs_later(&self) {
        self.rewrite_blobs_through(u64::MAX);
    }

    /// Schedules a rewrite of the blob files up to a number.
    pub(super) fn rewrite_blobs_through(&self, number: u64) {
        let mut work = self.compaction_work();
        work.rewrite_through = work.rewrite_through.max(Some(number));
    }

    /// Compacts a range down to the bottommost level. Blocks until done. `blob_share` is the
    /// fraction of blob files, oldest first, whose live values are relocated to new files. A fenced
    /// column family is compacted as far as its damaged files allow, and relocates nothing.
    pub(super) fn compact(&self, family: Family, range: &KeyRange, blob_share: Option<f64>) {
        self.compact_with(family, range, blob_share, BottommostLevelCompaction::ForceOptimized);
    }

    /// Like [`Database::compact`], but `bottommost` selects which files of the bottommost level are
    /// rewritten.
    #[expect(unsafe_code, reason = "the wrapper has no setter for blob garbage collection")]
    fn compact_with(
        &self,
        family: Family,
        range: &KeyRange,
        blob_share: Option<f64>,
        bottommost: BottommostLevelCompaction,
    ) {
        /// `BlobGarbageCollectionPolicy::kForce`.
        const FORCE: i32 = 0;

        let KeyRange { from, to } = range;
        let _reclaiming = self.inner.write_rate.reclaiming(family == Family::Log);

        let running = self.inner.compactions.running[family as usize].read();
        if self.is_fenced(family) {
            drop(running);
            if let Err(error) = Fenced::lock(self, family).compact(range) {
                tracing::debug!(%family, %error, "cannot compact around a damaged file");
            }
            return;
        }

        // SAFETY: the options live from here to the end of the block. The store and its column
        // family are open while `self` lives, and each key is passed with its length.
        unsafe {
            let options = ffi::rocksdb_compactoptions_create();
            // Does not block automatic compactions.
            ffi::rocksdb_compactoptions_set_exclusive_manual_compaction(options, 0);
            // Without this, deleted records would stay in the bottommost level.
            ffi::rocksdb_compactoptions_set_bottommost_level_compaction(options, bottommost as u8);
            if let Some(share) = blob_share {
                ffi::rocksdb_compactoptions_set_blob_garbage_collection_policy(options, FORCE);
                ffi::rocksdb_compactoptions_set_blob_garbage_collection_age_cutoff(options, share);
            }

            ffi::rocksdb_compact_range_cf_opt(
                self.inner.db.as_raw_ptr(),
                self.family(family).inner(),
                options,
                from.as_ptr().cast(),
                from.len(),
                to.as_ptr().cast(),
                to.len(),
            );
            ffi::rocksdb_compactoptions_destroy(options);
        }
    }

    /// Deletes files that were still referenced by a get or a size estimate when they became
    /// obsolete. RocksDB notices such files only after its next flush or compaction, and a quiet
    /// node runs neither.
    pub(super) fn delete_obsolete_files(&self) {
        let db = &self.inner.db;
        if let Err(error) = db.disable_file_deletions().and_then(|()| db.enable_file_deletions()) {
            tracing::warn!(%error, "cannot delete obsolete files");
        }
    }

    /// Returns the size of all records written since the store was opened.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written().bytes
    }

    pub(crate) fn written(&self) -> Written {
        self.compaction_work().written
    }

    pub(crate) fn write_recorder(&self) -> MappedMutexGuard<'_, WriteRecorder> {
        MutexGuard::map(self.compaction_work(), |work| &mut work.write_recorder)
    }

    fn is_stopping(&self) -> bool {
        self.inner.compactions.is_stopping.load(Ordering::Relaxed)
    }

    fn compaction_work(&self) -> MutexGuard<'_, Work> {
        self.inner.compactions.work.lock()
    }
}

/// Returns the table file bytes per slice.
fn slice_bytes(database: &Database) -> u64 {
    SLICE_BYTES_MIN.max(database.all_table_bytes(Family::Data) / SLICES)
}

/// Why a compaction cannot start or continue.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("the node is stopping")]
    Stopping,
    #[error("a table file is damaged; try again when the affected replicas have been replaced")]
    DamagedTable,
    #[error("a blob file is damaged; try again when the affected replicas have been replaced")]
    DamagedBlob,
    #[error("the disk has too little free space to rewrite a file; free some and try again")]
    NoSpace,
    #[error("a backup, scrub or transfer still reads old blob files; try again when it has ended")]
    InUse,
    #[error("cannot compact around a damaged file: {0}")]
    Engine(#[from] EngineError),
    #[error("cannot read the data directory: {0}")]
    Io(#[from] std::io::Error),
}
