//! Handles a completely full disk. The disk guard keeps the node from filling its disk, but cannot
//! stop other processes.
//!
//! RocksDB resumes writes automatically once there is free space, with two exceptions in which only
//! reopening the store helps: the disk was full when RocksDB created a new WAL file, or the disk is
//! small, since RocksDB waits for as much space as a full memtable takes.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rocksdb::WriteBatch;

use super::database::Database;
use super::error::{OpenError, StorageError, chain};
use super::fatal::restart_process;
use super::options;
use super::stats::FLUSH_BYTES_MIN;

/// Upper limit on the free space to wait for before reopening the store, which needs space for the
/// contents of its memtables.
const SPACE_WANTED_MAX: u64 = 128 << 20;
/// How long to wait for RocksDB's automatic recovery, which retries every five seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(12);
/// The interval between checks of the disk.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A period in which the store rejects writes for lack of space.
#[derive(Debug, Default)]
pub(super) struct Outage {
    has_started: bool,
    has_space_since: Option<Instant>,
}

impl Outage {
    /// Returns whether `result` is a write that failed for lack of space. Restarts the node if the
    /// store does not resume although there is space.
    fn continues<T>(&mut self, database: &Database, result: &Result<T, StorageError>) -> bool {
        // Writers after the one that hit the full disk get the second error.
        let has_failed =
            result.as_ref().is_err_and(|it| it.is_out_of_space() || it.is_from_earlier_wal_error());
        // This runs on every write, so store the flag only when it changes.
        if database.is_waiting_for_space() != has_failed {
            database.meters().is_out_of_space.store(has_failed, Ordering::Relaxed);
        }
        if !has_failed {
            *self = Self::default();
            return false;
        }
        if !std::mem::replace(&mut self.has_started, true) {
            tracing::warn!("the disk has no free space at all: waiting for space");
        }
        if available(database.path())
            < SPACE_WANTED_MAX.min(database.unflushed_bytes() + FLUSH_BYTES_MIN)
        {
            self.has_space_since = None;
        } else if self.has_space_since.get_or_insert_with(Instant::now).elapsed() > RECOVERY_TIMEOUT
        {
            restart_process();
        }
        true
    }

    /// Checks that the store accepts writes. A failed flush or deletion can stop it too, and the
    /// core does not notice that while it is only waiting for snapshots.
    pub fn probe(&mut self, database: &Database) {
        let probed = database.inner.db.write_opt(WriteBatch::default(), &options::probe());
        self.continues(database, &probed.map_err(StorageError::engine("probing the store")));
    }
}

impl Database {
    /// Whether writes are waiting because the disk has no free space at all.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.meters().is_waiting_for_space()
    }
}

/// Runs `write`, and retries it while the disk is full.
pub(super) fn write<T>(
    database: &Database,
    mut write: impl FnMut() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let mut outage = Outage::default();
    loop {
        let result = write();
        if !outage.continues(database, &result) {
            return result;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Runs `open`, and retries it while the disk has too little free space.
pub(super) fn open<T>(
    directory: &Path,
    mut open: impl FnMut() -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    loop {
        match open() {
            Err(error) if error.is_out_of_space() => {
                tracing::warn!(
                    error = chain(&error),
                    "the disk has too little free space: waiting for space"
                );
            }
            done => return done,
        }
        // Opening can fail even with more than `FLUSH_BYTES_MIN` free.
        let wanted = SPACE_WANTED_MAX.min(available(directory) + FLUSH_BYTES_MIN);
        std::thread::sleep(RECOVERY_TIMEOUT / 4);
        while available(directory) < wanted {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

pub(super) fn available(directory: &Path) -> u64 {
    rustix::fs::statvfs(directory).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize))
}
