//! Compactions that RocksDB never starts on its own: for garbage in the data, the blob files and the Raft logs, and on
//! request.
//!
//! RocksDB compacts when levels grow. A tombstone or a new value can be small whatever it hides, and a node that is idle
//! or full takes no writes. So `survey` and `log` compare the files with what is live, whatever made the garbage.
//! `deletions` only reacts sooner, because tombstones also slow listings down.

mod blob_gc;
mod compactor;
mod conditions;
mod deletions;
mod inspect;
mod log;
mod rate;
mod survey;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use kvcore::storage::{WriteBatch, WriteOp};
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, BottommostLevelCompaction};

use super::database::Database;
use super::keys::{Family, KeyRange};
use super::options::BLOB_BYTES_MIN;
use deletions::Deletions;

pub use compactor::Compactor;
pub use log::LogCompactor;
pub(crate) use rate::WriteRate;

/// With so many files in level 0, compactions are behind and are not paced.
const LEVEL0_BEHIND: u64 = 8;
/// A compaction of much data runs in about so many slices, each of at least [`SLICE_BYTES_MIN`]. Each slice begins with
/// a flush and a compaction of level 0.
const SLICES: u64 = 16;
const SLICE_BYTES_MIN: u64 = 128 << 20;

/// How far the last compaction that an operator requested has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactionProgress {
    /// Whether it is waiting to start, or in progress.
    pub running: bool,
    /// Bytes of files that it has been through.
    pub bytes_done: u64,
    /// Bytes of files that it has to go through; 0 until it has started.
    pub bytes_total: u64,
    /// Size of the store when it started.
    pub disk_bytes_before: u64,
    /// Size of the store when it ended; 0 until then.
    pub disk_bytes_after: u64,
    /// Why it ended early.
    pub error: Option<String>,
}

/// What writers and operators leave for the [`Compactor`].
#[derive(Debug, Default)]
pub(super) struct Shared {
    work: Mutex<Work>,
    is_stopping: AtomicBool,
    is_short: AtomicBool,
    /// The last measurement of the free space above the reserve.
    headroom: AtomicU64,
    /// Whether rounds of blob garbage collection are in progress.
    is_collecting: AtomicBool,
}

#[derive(Debug, Default)]
struct Work {
    uncompacted: Deletions,
    unflushed: Deletions,
    written: Written,
    /// Blob files hold garbage of which RocksDB has no record.
    has_hidden_garbage: bool,
    requested: CompactionProgress,
}

/// What has been written to `data` since the store was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Written {
    /// Puts and deletions.
    pub rows: u64,
    pub bytes: u64,
    /// Bytes of the records that go to blob files.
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

    /// How far the last requested compaction has come; the default if none was requested since the start.
    #[must_use]
    pub fn compaction_progress(&self) -> CompactionProgress {
        self.compaction_work().requested.clone()
    }

    /// Limits the compactions that reclaim space to so many bytes per second; to be called several times a second.
    /// Returns the bytes that they have written at a limit since the last call.
    ///
    /// The limit does not apply during a flush, while level 0 is behind or the disk is short of space, to the Raft logs,
    /// or to a compaction that an operator requested.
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

    /// Interrupts the compactions of this module, and lets no more begin: the node is stopping.
    #[expect(unsafe_code, reason = "the wrapper has no call for this")]
    pub fn stop_compactions(&self) {
        self.inner.compactions.is_stopping.store(true, Ordering::Relaxed);
        self.inner.write_rate.lift();
        // SAFETY: the store is open while `self` lives, and the call may come from any thread.
        unsafe { ffi::rocksdb_disable_manual_compaction(self.inner.db.as_raw_ptr()) }
    }

    /// Counts the rows of a batch that was written, and notes the deletions of clients' keys.
    pub(super) fn note_written(&self, batch: &WriteBatch) {
        let (mut work, mut deleted) = (self.compaction_work(), 0);
        for op in &batch.ops {
            match op {
                WriteOp::PutRecord { record, .. } => {
                    let bytes = record.len() as u64;
                    work.written.rows += 1;
                    work.written.bytes += bytes;
                    work.written.large_bytes += if bytes >= BLOB_BYTES_MIN { bytes } else { 0 };
                }
                WriteOp::DeleteRecord { partition, generation, .. } => {
                    work.written.rows += 1;
                    if *generation == generation.installation() {
                        work.uncompacted.partitions.insert(*partition);
                        deleted += 1;
                    }
                }
                _ => {}
            }
        }
        if deleted > 0 {
            let now = Instant::now();
            work.uncompacted.note(deleted, now);
            work.unflushed.note(deleted, now);
        }
    }

    /// Counts a range deletion in `data`.
    pub(super) fn note_range_deleted(&self) {
        self.compaction_work().written.rows += 1;
    }

    /// Has all blob files rewritten: table files that referred to them were removed without a compaction.
    pub(super) fn rewrite_blobs_later(&self) {
        self.compaction_work().has_hidden_garbage = true;
    }

    /// Compacts a range down to the lowest level, and waits for that. `blob_share` is the share of the blob files, the
    /// oldest first, whose live values move to new files.
    pub(super) fn compact(&self, family: Family, range: &KeyRange, blob_share: Option<f64>) {
        self.compact_with(family, range, blob_share, BottommostLevelCompaction::ForceOptimized);
    }

    /// As [`Database::compact`], with a choice of the files of the lowest level that are rewritten.
    #[expect(unsafe_code, reason = "the wrapper has no setter for blob garbage collection")]
    fn compact_with(
        &self,
        family: Family,
        range: &KeyRange,
        blob_share: Option<f64>,
        lowest: BottommostLevelCompaction,
    ) {
        /// `BlobGarbageCollectionPolicy::kForce`.
        const FORCE: i32 = 0;
        let KeyRange { from, to } = range;
        let _reclaiming = self.inner.write_rate.reclaiming(family == Family::Log);
        // SAFETY: the options live from here to the end of the block. The store and its column family are open
        // while `self` lives, and each key is passed with its length.
        unsafe {
            let options = ffi::rocksdb_compactoptions_create();
            // Automatic compactions are not held up by this one.
            ffi::rocksdb_compactoptions_set_exclusive_manual_compaction(options, 0);
            // Deleted records are in the lowest level too; without this they would stay there.
            ffi::rocksdb_compactoptions_set_bottommost_level_compaction(options, lowest as u8);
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

    /// Deletes files that a get or a size estimate still used when they became obsolete. RocksDB notices those only
    /// after its next flush or compaction, and a quiet node has none.
    fn delete_obsolete_files(&self) {
        let db = &self.inner.db;
        if let Err(error) = db.disable_file_deletions().and_then(|()| db.enable_file_deletions()) {
            tracing::warn!(%error, "cannot delete obsolete files");
        }
    }

    pub(crate) fn written(&self) -> Written {
        self.compaction_work().written
    }

    fn is_stopping(&self) -> bool {
        self.inner.compactions.is_stopping.load(Ordering::Relaxed)
    }

    fn compaction_work(&self) -> MutexGuard<'_, Work> {
        self.inner.compactions.work.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Bytes of table files in a slice.
fn slice_bytes(database: &Database) -> u64 {
    SLICE_BYTES_MIN.max(database.all_table_bytes(Family::Data) / SLICES)
}

/// Why a compaction cannot run or go on.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("the node is stopping")]
    Stopping,
    #[error("a table file is damaged; run `kvctl scrub` to have the affected replicas replaced")]
    DamagedTable,
    #[error("a blob file is damaged; try again when the affected replicas have been replaced")]
    DamagedBlob(Vec<(placement::PartitionId, String)>),
    #[error("the disk has too little free space to rewrite a file; free some and try again")]
    NoSpace,
    #[error("a backup, scrub or transfer still reads old blob files; try again when it has ended")]
    InUse,
    #[error("cannot read the data directory: {0}")]
    Io(#[from] std::io::Error),
}
