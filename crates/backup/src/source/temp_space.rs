//! Bounds the temporary files of the partitions that are sorted at the same time.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::Error;

/// A limit on the total size of temporary files, and on the number of readers that share it.
#[derive(Debug)]
pub struct TempSpace {
    bytes_max: u64,
    used: Mutex<u64>,
    /// Each share holds a permit.
    permits: Semaphore,
}

/// One reader's part of a [`TempSpace`]. Released when dropped.
#[derive(Debug)]
pub struct TempShare {
    space: Arc<TempSpace>,
    bytes: AtomicU64,
    was_denied: AtomicBool,
}

impl TempSpace {
    /// Allows the usable space in `TMPDIR`, for up to `readers` at a time. If the free space
    /// is unknown, only one reader at a time may use temporary files.
    pub fn for_readers(readers: usize) -> Arc<Self> {
        Self::new(usable_temp_bytes(&std::env::temp_dir()), readers)
    }

    fn new(bytes_max: u64, readers: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, used: Mutex::default(), permits: Semaphore::new(readers) })
    }

    /// Waits until another reader may start. Each denied share lowers the number of readers by one,
    /// so that reads are not abandoned again and again.
    pub async fn share(self: &Arc<Self>) -> TempShare {
        self.permits.acquire().await.expect("the semaphore is never closed").forget();
        let (bytes, was_denied) = Default::default();
        TempShare { space: Arc::clone(self), bytes, was_denied }
    }

    fn used(&self) -> MutexGuard<'_, u64> {
        self.used.lock()
    }
}

impl TempShare {
    /// Resizes the share. The only share in use may have any size. If this returns false, the share
    /// is empty, and its files must be dropped.
    pub fn resize(&self, bytes: u64) -> bool {
        if bytes == self.bytes.load(Ordering::Relaxed) {
            return true;
        }
        let mut used = self.space.used();
        let others = *used - self.bytes.load(Ordering::Relaxed);
        let fits = bytes == 0 || others == 0 || others + bytes <= self.space.bytes_max;
        let granted = if fits { bytes } else { 0 };
        *used = others + granted;
        self.bytes.store(granted, Ordering::Relaxed);
        self.was_denied.fetch_or(!fits, Ordering::Relaxed);
        fits
    }

    pub fn was_denied(&self) -> bool {
        self.was_denied.load(Ordering::Relaxed)
    }
}

impl Drop for TempShare {
    fn drop(&mut self) {
        self.resize(0);
        if !self.was_denied() {
            self.space.permits.add_permits(1);
        }
    }
}

/// Returns half of a directory's free space. If its files are kept in memory, it is at most a quarter of
/// the memory that this process may use.
pub fn usable_temp_bytes(directory: &Path) -> u64 {
    let half_free = free_bytes(directory).unwrap_or(0) / 2;
    match machine::is_in_memory(directory) {
        true => half_free.min(machine::Machine::detect().memory_bytes / 4),
        false => half_free,
    }
}

pub fn free_bytes(directory: &Path) -> Option<u64> {
    let status = rustix::fs::statvfs(directory).ok()?;
    Some(status.f_bavail.saturating_mul(status.f_frsize))
}

pub fn temp_write_error(error: std::io::Error) -> Error {
    let message =
        format!("cannot write a temporary file in {}: {error}", std::env::temp_dir().display());
    Error::other(message).with_hint("set TMPDIR to a writable directory with enough space")
}

pub fn temp_read_error(error: std::io::Error) -> Error {
    Error::other(format!("cannot read a temporary file: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shares_are_denied_beyond_the_limit_except_for_the_last_one() {
        let space = TempSpace::new(100, 2);
        let first = space.share().await;
        let second = space.share().await;
        assert!(first.resize(50) && second.resize(50));
        assert!(!first.resize(60) && first.was_denied());
        assert!(second.resize(500) && !second.was_denied());
        drop(second);
        assert_eq!(*space.used(), 0);
        drop(first);
        assert_eq!(space.permits.available_permits(), 1);
    }
}
