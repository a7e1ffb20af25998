//! The disk guard: lets the node back off before the disk is full, since RocksDB rejects all writes
//! on a full disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};

use kvcore::flow::log_space::DiskHeadroom;
use kvcore::message::FreeSpace;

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
    free_space: AtomicU8,
}

impl DiskGuard {
    /// Creates a guard that keeps `reserve` bytes free. Half of the reserve must cover the work
    /// that continues while the node rejects writes: flushes and the largest compaction.
    #[must_use]
    pub fn new(path: &Path, reserve: u64) -> Self {
        Self { path: path.to_owned(), reserve, free_space: AtomicU8::new(FreeSpace::Enough as u8) }
    }

    /// Bytes to keep free.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        self.reserve
    }

    /// Returns the cached result of the last check.
    #[must_use]
    pub fn free_space(&self) -> FreeSpace {
        match self.free_space.load(Ordering::Relaxed) {
            free_space if free_space == FreeSpace::Enough as u8 => FreeSpace::Enough,
            free_space if free_space == FreeSpace::Low as u8 => FreeSpace::Low,
            _ => FreeSpace::Full,
        }
    }

    /// Queries the file system and updates the cached state, which stays unchanged on error.
    /// `unflushed` is the bytes in memory that are still to be written to files.
    pub fn check(&self, unflushed: u64) -> io::Result<FreeSpace> {
        let available = self.space()?.available;
        let free_space = self.classify(available.saturating_sub(unflushed));
        self.free_space.store(free_space as u8, Ordering::Relaxed);
        Ok(free_space)
    }

    /// Returns the free space that would be left above the reserve after a flush of `unflushed`
    /// bytes.
    pub fn headroom(&self, unflushed: u64) -> io::Result<DiskHeadroom> {
        let free = self.space()?.available.saturating_sub(unflushed);
        // A disk that is low needs all of its free space to recover.
        let is_low = self.free_space() != FreeSpace::Enough;
        let spare_bytes = if is_low { 0 } else { free.saturating_sub(self.reserve) };
        Ok(DiskHeadroom { spare_bytes, reserve_bytes: self.reserve })
    }

    /// Classifies `free` bytes, with hysteresis: leaving `Low` or `Full` takes an extra quarter of
    /// the reserve, so that compactions and WAL files do not make the state flap.
    fn classify(&self, free: u64) -> FreeSpace {
        let spare = self.reserve / 4;
        let bound =
            |bytes: u64, is_below: bool| if is_below { bytes.saturating_add(spare) } else { bytes };
        let before = self.free_space();
        if free < bound(self.reserve / 2, before == FreeSpace::Full) {
            FreeSpace::Full
        } else if free < bound(self.reserve, before != FreeSpace::Enough) {
            FreeSpace::Low
        } else {
            FreeSpace::Enough
        }
    }

    /// Returns whether `bytes` more can be written without using the reserve. Queries the file
    /// system.
    pub fn has_space_for(&self, bytes: u64) -> io::Result<bool> {
        let free = self.space()?.available;
        Ok(self.free_space() == FreeSpace::Enough && free >= self.reserve.saturating_add(bytes))
    }

    /// Like [`DiskGuard::has_space_for`], but half of the reserve may be used. Until a damaged replica
    /// is repaired, its garbage cannot be reclaimed.
    pub fn has_space_for_repair(&self, bytes: u64) -> io::Result<bool> {
        Ok(self.space()?.available >= (self.reserve / 2).saturating_add(bytes))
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
        let steps = [
            (800, FreeSpace::Enough),
            (799, FreeSpace::Low),
            (999, FreeSpace::Low),
            (1000, FreeSpace::Enough),
            (400, FreeSpace::Low),
            (399, FreeSpace::Full),
            (599, FreeSpace::Full),
            (600, FreeSpace::Low),
            (0, FreeSpace::Full),
            (1000, FreeSpace::Enough),
        ];
        for (free, want) in steps {
            let free_space = guard.classify(free);
            guard.free_space.store(free_space as u8, Ordering::Relaxed);
            assert_eq!((free, guard.free_space()), (free, want));
        }
    }
}
