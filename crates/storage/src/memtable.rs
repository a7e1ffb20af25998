//! Memtables in which neither a write nor a get searches the skip list.
//!
//! Each step of that search is a cache miss. So `memtable.cc` queues writes, and merges them into
//! RocksDB's skip list in sorted batches, outside the write lock. Gets use a hash index. Flushes
//! write the same files as with a plain skip list.
//!
//! Creating an iterator merges the queue, so it may wait for a batch. Tailing iterators and
//! `Iterator::Refresh` would miss queued entries, and must not be used. `backward_iterator.h` makes
//! a step back about as cheap as a step forward.

#![expect(unsafe_code, reason = "the wrapper offers only RocksDB's own memtables")]

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};

/// A background thread merges the queue at this length. Longer batches cost less per entry, but
/// delay iterators.
pub(super) const BATCH_ENTRIES: usize = 16 << 10;
/// The index takes 2% of a memtable.
const BYTES_PER_BUCKET: usize = 400;

unsafe extern "C" {
    fn ringkv_options_set_memtable(
        options: *mut ffi::rocksdb_options_t,
        batch: usize,
        buckets: usize,
    );
}

/// Configures a column family with memtables of size `bytes`. Without an index, a get merges the
/// queue as an iterator does.
pub(super) fn configure(options: &mut Options, bytes: usize, has_index: bool) {
    options.set_write_buffer_size(bytes);
    let buckets = if has_index { bytes.div_ceil(BYTES_PER_BUCKET) } else { 0 };
    // SAFETY: the pointer is valid, and nothing else uses the options during the call.
    unsafe { ringkv_options_set_memtable(options.as_raw_ptr(), BATCH_ENTRIES, buckets) }
}
