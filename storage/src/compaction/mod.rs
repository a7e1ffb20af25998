//! Compactions that RocksDB does not start by itself: after deletions, for garbage in blob files, and on request.
//!
//! RocksDB compacts when levels grow. A tombstone is small whatever it hides, and a node that is idle or full takes
//! no writes, so without these the space of deleted values would not come back.

mod blob_gc;
mod compactor;
mod deletions;
mod rate;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use kvcore::storage::{WriteBatch, WriteOp};
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, BottommostLevelCompaction};

use super::database::Database;
use super::keys::{Family, KeyRange};
use deletions::Deletions;

pub use compactor::Compactor;
pub(crate) use rate::WriteRate;

/// With so many files in level 0, compactions are behind and are not paced.
const LEVEL0_BEHIND: u64 = 8;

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
}

#[derive(Debug, Default)]
struct Work {
    uncompacted: Deletions,
    unflushed: Deletions,
    /// Bytes of records written since the store was opened.
    written_bytes: u64,
    /// Blob files hold garbage of which RocksDB has no record.
    has_hidden_garbage: bool,
    requested: CompactionProgress,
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
    /// The limit does not apply during a flush, while level 0 is behind, or to a compaction that an operator requested.
    pub fn pace_reclaiming(&self, bytes_per_second: Option<u64>) -> u64 {
        let is_urgent = |family| {
            self.property(family, "rocksdb.num-immutable-mem-table") > 0
                || self.property(family, "rocksdb.num-files-at-level0") >= LEVEL0_BEHIND
        };
        let may_wait = |_: &u64| {
            let is_requested = self.compaction_work().requested.running;
            !is_requested && !self.is_stopping() && !Family::ALL.into_iter().any(is_urgent)
        };
        self.inner.write_rate.set_pace(bytes_per_second.filter(may_wait))
    }

    /// Interrupts the compactions of this module, and lets no more begin: the node is stopping.
    #[expect(unsafe_code, reason = "the wrapper has no call for this")]
    pub fn stop_compactions(&self) {
        self.inner.compactions.is_stopping.store(true, Ordering::Relaxed);
        self.inner.write_rate.set_pace(None);
        // SAFETY: the store is open while `self` lives, and the call may come from any thread.
        unsafe { ffi::rocksdb_disable_manual_compaction(self.inner.db.as_raw_ptr()) }
    }

    /// Notes the deletions of clients' keys in a batch that was written.
    pub(super) fn note_written(&self, batch: &WriteBatch) {
        let (mut work, mut deleted) = (self.compaction_work(), 0);
        for op in &batch.ops {
            match op {
                WriteOp::PutRecord { record, .. } => work.written_bytes += record.len() as u64,
                WriteOp::DeleteRecord { partition, generation, .. }
                    if *generation == generation.installation() =>
                {
                    work.uncompacted.partitions.insert(*partition);
                    deleted += 1;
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

    /// Has all blob files rewritten: table files that referred to them were removed without a compaction.
    pub(super) fn rewrite_blobs_later(&self) {
        self.compaction_work().has_hidden_garbage = true;
    }

    /// Compacts a range down to the lowest level, and waits for that. `blob_share` is the share of the blob files, the
    /// oldest first, whose live values move to new files.
    #[expect(unsafe_code, reason = "the wrapper has no setter for blob garbage collection")]
    pub(super) fn compact(&self, family: Family, range: &KeyRange, blob_share: Option<f64>) {
        /// `BlobGarbageCollectionPolicy::kForce`.
        const FORCE: i32 = 0;
        let KeyRange { from, to } = range;
        let _reclaiming = self.inner.write_rate.reclaiming();
        // SAFETY: the options live from here to the end of the block. The store and its column family are open
        // while `self` lives, and each key is passed with its length.
        unsafe {
            let options = ffi::rocksdb_compactoptions_create();
            // Automatic compactions are not held up by this one.
            ffi::rocksdb_compactoptions_set_exclusive_manual_compaction(options, 0);
            // Deleted records are in the lowest level too; without this they would stay there.
            let lowest = BottommostLevelCompaction::ForceOptimized as u8;
            ffi::rocksdb_compactoptions_set_bottommost_level_compaction(options, lowest);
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

    fn is_stopping(&self) -> bool {
        self.inner.compactions.is_stopping.load(Ordering::Relaxed)
    }

    fn compaction_work(&self) -> MutexGuard<'_, Work> {
        self.inner.compactions.work.lock().unwrap_or_else(PoisonError::into_inner)
    }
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
