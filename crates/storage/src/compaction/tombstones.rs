//! Makes RocksDB compact a file that is dense with tombstones, because every listing of that range
//! would have to skip them.
//!
//! Idempotency records and events are deleted all the time, and no request reads past their tombstones.
//! A flushed file overlaps all partitions, so they do not count there. Otherwise each flush would
//! rewrite the whole next level.

#![expect(unsafe_code, reason = "the wrapper's collector counts all rows")]

use kvcore::partition::system::is_transient;
use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};

use crate::keys::{self, DATA_PREFIX_BYTES};

/// A file is compacted if half of this many adjacent keys are tombstones.
const WINDOW_KEYS: usize = 512;

unsafe extern "C" {
    fn ringkv_options_compact_tombstones(
        options: *mut ffi::rocksdb_options_t,
        window: usize,
        is_ignored: unsafe extern "C" fn(*const u8, usize) -> bool,
    );
}

pub(crate) fn configure(options: &mut Options) {
    // SAFETY: the pointer is valid, and nothing else uses the options during the call.
    unsafe { ringkv_options_compact_tombstones(options.as_raw_ptr(), WINDOW_KEYS, is_ignored) }
}

unsafe extern "C" fn is_ignored(key: *const u8, size: usize) -> bool {
    // SAFETY: RocksDB passes a key that is valid during the call.
    let key = unsafe { std::slice::from_raw_parts(key, size) };

    let is_system =
        keys::parse_data(key).is_some_and(|(_, generation, _)| generation == generation.system());
    is_system && is_transient(&key[DATA_PREFIX_BYTES..])
}

#[cfg(test)]
mod tests {
    use kvcore::Generation;

    use crate::keys::Family;
    use crate::tests::support::{Fixture, delete};

    #[test]
    fn deleted_keys_trigger_a_compaction_but_expired_idempotency_records_do_not() {
        for (generation, is_pending) in [(Generation(1), 1), (Generation(1).system(), 0)] {
            let mut fixture = Fixture::new();
            let database = fixture.database.clone();
            let paused = [("disable_auto_compactions", "true")];
            database.inner.db.set_options_cf(database.family(Family::Data), &paused).unwrap();

            let row =
                |number: u32| delete(generation.get(), &[&[2], &number.to_be_bytes()[..]].concat());
            fixture.write((0..1000).map(row).collect());
            database.flush(&[Family::Data]);

            assert_eq!(database.property(Family::Data, "rocksdb.compaction-pending"), is_pending);
        }
    }
}
