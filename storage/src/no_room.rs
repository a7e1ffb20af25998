//! A disk on which not a byte is left. The guard keeps the node from filling its disk, but not others that use it.
//!
//! RocksDB takes writes again by itself once there is room, unless the disk was full at the moment when it began a
//! new file of its log: then only opening the store anew helps. So it does on a small disk, since RocksDB waits for
//! as much room as a full memtable takes.

use std::path::Path;
use std::time::{Duration, Instant};

use super::database::Database;
use super::error::{OpenError, StorageError, chain};
use super::fatal::start_anew;
use super::stats::FLUSH_BYTES_MIN;

/// The most free bytes that are waited for before the store is opened again. It needs room for what its memtables hold.
const ROOM_MAX: u64 = 128 << 20;
/// RocksDB looks every five seconds whether it can go on.
const RECOVERY: Duration = Duration::from_secs(12);
/// Between two looks at the disk.
const PAUSE: Duration = Duration::from_millis(100);

/// Writes, and where the disk has no room at all waits until it has.
pub(super) fn write<T>(
    database: &Database,
    mut write: impl FnMut() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let mut room_since = None;
    let mut waits = false;
    loop {
        match write() {
            // The second is what whoever comes after the one hears who met the full disk.
            Err(error) if error.is_out_of_space() || error.is_of_an_earlier_one() => {}
            done => return done,
        }
        if !std::mem::replace(&mut waits, true) {
            tracing::warn!("the disk has no free space at all: waiting for space");
        }
        match available(database.path())
            >= ROOM_MAX.min(database.unflushed_bytes() + FLUSH_BYTES_MIN)
        {
            true if room_since.get_or_insert_with(Instant::now).elapsed() > RECOVERY => {
                start_anew()
            }
            true => {}
            false => room_since = None,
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
