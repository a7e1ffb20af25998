//! Deletes the store's obsolete files in small steps, with RocksDB's `SstFileManager`.
//!
//! On a file system mounted with `discard`, deleting 64 MiB at once keeps the device busy for up to
//! a tenth of a second, and every sync of the WAL waits. So RocksDB renames obsolete files to
//! `*.trash`, and its own thread truncates them at a limited rate. It resumes after a restart.

#![expect(unsafe_code, reason = "the wrapper has no SstFileManager")]

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};

/// Bytes freed per step, which delays a sync by a millisecond or two.
const STEP_BYTES: u64 = 4 << 20;
/// The default rate. It rises if the backlog would take longer than [`BACKLOG_SECONDS`].
const BYTES_PER_SECOND: i64 = 128 << 20;
const BACKLOG_SECONDS: i64 = 10;
/// RocksDB's value for an unlimited rate.
const UNLIMITED: i64 = 0;
/// RocksDB deletes files immediately if the backlog exceeds this multiple of the table file size.
/// One WAL file can be far larger than all table files, so the rate bounds the backlog instead.
const TRASH_RATIO_MAX: f64 = 1e9;
const POLL: Duration = Duration::from_millis(100);

unsafe extern "C" {
    fn ringkv_sst_file_manager_create(
        bytes_per_second: i64,
        trash_ratio_max: f64,
        step_bytes: u64,
    ) -> *mut ffi::rocksdb_sst_file_manager_t;
}

/// The deletion queue of one open store.
#[derive(Debug)]
pub(super) struct Trash(*mut ffi::rocksdb_sst_file_manager_t);

// SAFETY: RocksDB's manager may be used from any thread.
unsafe impl Send for Trash {}
// SAFETY: RocksDB's manager synchronizes all calls internally.
unsafe impl Sync for Trash {}

impl Trash {
    pub fn new() -> Self {
        // SAFETY: the call takes only numbers, and `drop` destroys the result.
        Self(unsafe {
            ringkv_sst_file_manager_create(BYTES_PER_SECOND, TRASH_RATIO_MAX, STEP_BYTES)
        })
    }

    /// Installs the deletion queue in `options`.
    pub fn install(&self, options: &mut Options) {
        // SAFETY: both pointers are valid, and the options hold their own reference to the manager.
        unsafe { ffi::rocksdb_options_set_sst_file_manager(options.as_raw_ptr(), self.0) }
    }

    /// Returns the bytes pending deletion.
    pub fn backlog(&self) -> u64 {
        // SAFETY: the manager lives as long as `self`.
        unsafe { ffi::rocksdb_sst_file_manager_get_total_trash_size(self.0) }
    }

    /// Adapts the rate to the backlog. On a disk that is short of space, files are deleted
    /// immediately.
    pub fn adjust(&self, is_short_of_space: bool) {
        let for_backlog = i64::try_from(self.backlog()).unwrap_or(i64::MAX) / BACKLOG_SECONDS;
        let rate = if is_short_of_space { UNLIMITED } else { BYTES_PER_SECOND.max(for_backlog) };
        // SAFETY: the manager lives as long as `self`.
        unsafe { ffi::rocksdb_sst_file_manager_set_delete_rate_bytes_per_second(self.0, rate) }
    }

    /// Deletes at full speed, and waits until two consecutive polls find no trash file in
    /// `directory`, or until `timeout`.
    pub fn empty(&self, directory: &Path, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut clean_polls = 0;
        while clean_polls < 2 && Instant::now() < deadline {
            self.adjust(true);
            std::thread::sleep(POLL);
            let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
            clean_polls = if entries.any(|it| is_trash(&it.path())) { 0 } else { clean_polls + 1 };
        }
    }
}

impl Drop for Trash {
    fn drop(&mut self) {
        // SAFETY: the pointer is not used again. An open store keeps the manager itself alive.
        unsafe { ffi::rocksdb_sst_file_manager_destroy(self.0) }
    }
}

/// Returns whether a file is pending deletion.
pub(super) fn is_trash(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "trash")
}
