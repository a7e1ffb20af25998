//! A disk on which not a byte is left. The guard keeps the node from filling its disk, but not others that use it.
//!
//! RocksDB takes writes again by itself once there is room, unless the disk was full at the moment when it began a
//! new file of its log: then only opening the store anew helps. So it does on a small disk, since RocksDB waits for
//! as much room as a full memtable takes.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rocksdb::WriteBatch;

use super::database::Database;
use super::error::{OpenError, StorageError, chain};
use super::fatal::start_anew;
use super::options;
use super::stats::FLUSH_BYTES_MIN;

/// The most free bytes that are waited for before the store is opened again. It needs room for what its memtables hold.
const ROOM_MAX: u64 = 128 << 20;
/// RocksDB looks every five seconds whether it can go on.
const RECOVERY: Duration = Duration::from_secs(12);
/// Between two looks at the disk.
const PAUSE: Duration = Duration::from_millis(100);

/// A period in which the store rejects writes for lack of space.
#[derive(Debug, Default)]
pub(super) struct Outage {
    has_begun: bool,
    room_since: Option<Instant>,
}

impl Outage {
    /// Takes the result of a write, and returns whether it failed for lack of space. Restarts the node if the store
    /// does not resume although there is space.
    fn continues<T>(&mut self, database: &Database, result: &Result<T, StorageError>) -> bool {
        // Writers that follow the one that met the full disk get the second error.
        let has_failed =
            result.as_ref().is_err_and(|it| it.is_out_of_space() || it.is_of_an_earlier_one());
        // Every write passes here, and most only read the flag.
        if database.is_waiting_for_space() != has_failed {
            database.inner.is_out_of_space.store(has_failed, Ordering::Relaxed);
        }
        if !has_failed {
            *self = Self::default();
            return false;
        }
        if !std::mem::replace(&mut self.has_begun, true) {
            tracing::warn!("the disk has no free space at all: waiting for space");
        }
        if available(database.path()) < ROOM_MAX.min(database.unflushed_bytes() + FLUSH_BYTES_MIN) {
            self.room_since = None;
        } else if self.room_since.get_or_insert_with(Instant::now).elapsed() > RECOVERY {
            start_anew();
        }
        true
    }

    /// Checks that the store accepts writes. A flush or a deletion can stop it too, and the core does not notice that
    /// while it only waits for snapshots.
    pub fn probe(&mut self, database: &Database) {
        let probed = database.inner.db.write_opt(WriteBatch::default(), &options::probe());
        self.continues(database, &probed.map_err(StorageError::engine("probing the store")));
    }
}

impl Database {
    /// Whether writes are waiting because the disk has no free space at all.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.inner.is_out_of_space.load(Ordering::Relaxed)
    }
}

/// Writes, and where the disk has no room at all waits until it has.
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
        std::thread::sleep(PAUSE);
    }
}

/// Opens a store, and where the disk has no room for that waits until it has.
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
        // It may fail with more room than that, too.
        let wanted = ROOM_MAX.min(available(directory) + FLUSH_BYTES_MIN);
        std::thread::sleep(RECOVERY / 4);
        while available(directory) < wanted {
            std::thread::sleep(PAUSE);
        }
    }
}

fn available(directory: &Path) -> u64 {
    rustix::fs::statvfs(directory).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize))
}
