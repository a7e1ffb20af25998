//! Limits the readahead in blob files to what fits into memory.
//!
//! Each flush writes a blob file, so a scan of large values alternates between many files, and reads
//! each one sequentially. RocksDB never reads ahead there, but the kernel does. With hundreds of
//! files and little memory, the kernel evicts those pages before the scan reaches them, and reads
//! the data several times. The store then turns the kernel's readahead off, and reads ahead in
//! small steps.

#![expect(unsafe_code, reason = "the wrapper cannot create a file system")]

use librocksdb_sys as ffi;
use rocksdb::{Env, Options};

/// What the kernel typically holds ahead of a reader: two windows of up to 512 KiB.
const KERNEL_READAHEAD_BYTES: u64 = 1 << 20;
/// Small steps suffice, because each is requested long before the scan returns to its file.
pub(super) const STEP_BYTES: u64 = 64 << 10;

unsafe extern "C" {
    fn ringkv_readahead_env_create(
        period_bytes: u64,
        kernel_files_max: u64,
        step_bytes: u64,
    ) -> *mut ffi::rocksdb_env_t;
}

/// Makes the store limit its readahead when the kernel's would take more than `memory_bytes`.
/// Call it last: options that are derived from a string lose their hold on the environment.
pub(super) fn install(options: &mut Options, memory_bytes: usize) {
    let memory_bytes = memory_bytes as u64;
    let kernel_files_max = memory_bytes / KERNEL_READAHEAD_BYTES;
    // SAFETY: the call takes only numbers, and returns a new environment that `Env` then owns.
    let env = unsafe {
        Env::from_raw(ringkv_readahead_env_create(memory_bytes, kernel_files_max, STEP_BYTES))
    };
    options.set_env(&env);
}
