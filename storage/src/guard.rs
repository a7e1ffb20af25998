//! The disk guard: lets the node back off before the disk is full, since RocksDB rejects all writes on a full disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};

use kvcore::flow::log_space::DiskHeadroom;
use kvcore::message::DiskRoom;

/// The free and total space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that this process may still use.
    pub available: u64,
    /// Size of the file system in bytes.
    pub total: u64,
}

/// Monitors the free space of the file system that holds a data directory.
#[derive(Debug)]
pub struct DiskGuard {
    path: PathBuf,
    reserve: u64,
    room: AtomicU8,
}

impl DiskGuard {
    /// Creates a guard that keeps `reserve` bytes free. Half of the reserve must cover the work that continues while the node rejects writes: flushes and the largest compaction.
    #[must_use]
    pub fn new(path: &Path, reserve: u64) -> Self {
        Self { path: path.to_owned(), reserve, room: AtomicU8::new(DiskRoom::Enough as u8) }
    }

    /// Bytes to keep free.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        self.reserve
    }

    /// Returns the cached result of the last check.
    #[must_use]
    pub fn room(&self) -> DiskRoom {
        match self.room.load(Ordering::Relaxed) {
            room if room == DiskRoom::Enough as u8 => DiskRoom::Enough,
            room if room == DiskRoom::Low as u8 => DiskRoom::Low,
            _ => DiskRoom::Full,
        }
    }

    /// Queries the file system and updates the cached state, which stays unchanged on error. `unflushed` is the bytes in memory that are still to be written to files.
    pub fn check(&self, unflushed: u64) -> io::Result<DiskRoom> {
        let available = self.space()?.available;
        let room = self.judge(available.saturating_sub(unflushed));
        self.room.store(room as u8, Ordering::Relaxed);
        Ok(room)
    }

    /// Returns the free space that would be left above the reserve after a flush of `unflushed` bytes.
    pub fn headroom(&self, unflushed: u64) -> io::Result<DiskHeadroom> {
        let free = self.space()?.available.saturating_sub(unflushed);
        // A disk that is low needs all of its free space to recover.
        let is_low = self.room() != DiskRoom::Enough;
        let spare_bytes = if is_low { 0 } else { free.saturating_sub(self.reserve) };
        Ok(DiskHeadroom { spare_bytes, reserve_bytes: self.reserve })
    }

    /// Classifies `free` bytes, with hysteresis: leaving `Low` or `Full` takes an extra quarter of the reserve, so that compactions and WAL files do not make the state flap.
    fn judge(&self, free: u64) -> DiskRoom {
        let spare = self.reserve / 4;
        let bound =
            |bytes: u64, is_below: bool| if is_below { bytes.saturating_add(spare) } else { bytes };
        let before = self.room();
        if free < bound(self.reserve / 2, before == DiskRoom::Full) {
            DiskRoom::Full
        } else if free < bound(self.reserve, before != DiskRoom::Enough) {
            DiskRoom::Low
        } else {
            DiskRoom::Enough
        }
    }

    /// Returns whether `bytes` more can be written without using the reserve. Queries the file system.
    pub fn has_room_for(&self, bytes: u64) -> io::Result<bool> {
        let free = self.space()?.available;
        Ok(self.room() == DiskRoom::Enough && free >= self.reserve.saturating_add(bytes))
    }

    /// Queries the file system for its current space.
    pub fn space(&self) -> io::Result<DiskSpace> {
        let status = rustix::fs::statvfs(&self.path)?;
        Ok(DiskSpace {
            available: status.f_bavail.saturating_mul(status.f_frsize),
            total: status.f_blocks.saturating_mul(status.f_frsize),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_low_below_the_reserve_full_below_half_of_it_and_does_not_flap() {
        let guard = DiskGuard::new(Path::new("/"), 800);
        let story = [
            (800, DiskRoom::Enough),
            (799, DiskRoom::Low),
            (999, DiskRoom::Low),
            (1000, DiskRoom::Enough),
            (400, DiskRoom::Low),
            (399, DiskRoom::Full),
            (599, DiskRoom::Full),
            (600, DiskRoom::Low),
            (0, DiskRoom::Full),
            (1000, DiskRoom::Enough),
        ];
        for (free, want) in story {
            let room = guard.judge(free);
            guard.room.store(room as u8, Ordering::Relaxed);
            assert_eq!((free, guard.room()), (free, want));
        }
    }
}
