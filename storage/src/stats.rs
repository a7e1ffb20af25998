//! What RocksDB tells of itself, as metrics.
//!
//! RocksDB computes properties under its mutex, which writes need too. Those used here take constant time.

use rocksdb::{FlushOptions, Range};

use super::database::Database;
use super::keys::{self, Family, KeyRange};

/// Gauges that are properties of one column family, by RocksDB's name and ours.
const OF_A_FAMILY: [(&str, &str); 4] = [
    ("rocksdb.cur-size-all-mem-tables", "ringkv_store_memtable_bytes"),
    ("rocksdb.num-files-at-level0", "ringkv_store_level0_files"),
    ("rocksdb.estimate-pending-compaction-bytes", "ringkv_store_pending_compaction_bytes"),
    ("rocksdb.estimate-num-keys", "ringkv_store_keys_estimate"),
];

/// Gauges of the store as a whole.
const OF_THE_STORE: [(&str, &str); 3] = [
    ("rocksdb.block-cache-usage", "ringkv_store_block_cache_bytes"),
    ("rocksdb.is-write-stopped", "ringkv_store_writes_stopped"),
    ("rocksdb.actual-delayed-write-rate", "ringkv_store_delayed_write_bytes_per_second"),
];

/// It only grows, unlike the others.
const BACKGROUND_ERRORS: &str = "rocksdb.background-errors";

/// Free bytes without which nothing is flushed: for the start of a new log file. A table file that does not fit is
/// tried again.
pub(super) const FLUSH_BYTES_MIN: u64 = 16 << 20;

impl Database {
    /// A property of a column family; 0 if RocksDB does not know it.
    pub(super) fn property(&self, family: Family, name: &str) -> u64 {
        self.inner.db.property_int_value_cf(self.family(family), name).ok().flatten().unwrap_or(0)
    }

    /// Bytes of table files in a range, without blobs. May read the indexes of the files at its ends.
    pub(super) fn table_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        let range = Range::new(&range.from, &range.to);
        let sizes = self.inner.db.get_approximate_sizes_cf(self.family(family), &[range]);
        sizes.first().copied().unwrap_or(0)
    }

    /// Bytes of all table files of a column family.
    pub(super) fn all_table_bytes(&self, family: Family) -> u64 {
        self.table_bytes(family, &keys::everything())
    }

    /// Bytes of a column family that wait for a flush.
    pub(super) fn memtable_bytes(&self, family: Family) -> u64 {
        self.property(family, "rocksdb.cur-size-all-mem-tables")
    }

    /// A number that grows with every write, flush and compaction of data.
    #[must_use]
    pub fn changes(&self) -> u64 {
        let files = self.property(Family::Data, "rocksdb.current-super-version-number");
        self.inner.db.latest_sequence_number() + files
    }

    /// Bytes that are in memory and in the write-ahead log, and are still to be written to files.
    #[must_use]
    pub fn unflushed_bytes(&self) -> u64 {
        Family::ALL.into_iter().map(|family| self.memtable_bytes(family)).sum()
    }

    /// Writes out what memory holds if that is more than `unflushed_max` bytes: the files of the write-ahead log
    /// go with it. Where the disk has no room for that, it stays where it is: RocksDB would take no more writes.
    pub fn free_log_files(&self, unflushed_max: u64, available: u64) {
        if self.unflushed_bytes() > unflushed_max && available >= FLUSH_BYTES_MIN {
            self.flush(&Family::ALL);
        }
    }

    /// Starts to flush more than `unflushed_max` bytes, unless a flush is in progress. Returns immediately.
    pub fn flush_early(&self, unflushed_max: u64) {
        let is_flushing = |family| self.property(family, "rocksdb.num-immutable-mem-table") > 0;
        if self.unflushed_bytes() <= unflushed_max || Family::ALL.into_iter().any(is_flushing) {
            return;
        }
        let mut options = FlushOptions::default();
        options.set_wait(false);
        self.flush_with(&Family::ALL, &options);
    }

    /// Flushes the memtables of column families and waits for that.
    pub(super) fn flush(&self, families: &[Family]) {
        self.flush_with(families, &FlushOptions::default());
    }

    fn flush_with(&self, families: &[Family], options: &FlushOptions) {
        let families: Vec<_> = families.iter().map(|family| self.family(*family)).collect();
        if let Err(error) = self.inner.db.flush_cfs_opt(&families, options) {
            tracing::debug!(%error, "cannot flush the memtables");
        }
    }

    /// Sets the gauges of the store; cheap enough for every second. A property that RocksDB does not
    /// answer for leaves its gauge as it was.
    pub fn publish_stats(&self) {
        for family in Family::ALL {
            let handle = self.family(family);
            for (property, gauge) in OF_A_FAMILY {
                if let Ok(Some(value)) = self.inner.db.property_int_value_cf(handle, property) {
                    metrics::gauge!(gauge, "family" => family.name()).set(value as f64);
                }
            }
        }
        for family in Family::ALL {
            let bytes = self.all_table_bytes(family) as f64;
            metrics::gauge!("ringkv_store_file_bytes", "family" => family.name()).set(bytes);
        }
        let blobs = self.blob_bytes();
        metrics::gauge!("ringkv_store_blob_bytes").set(blobs.total as f64);
        metrics::gauge!("ringkv_store_blob_garbage_bytes").set(blobs.garbage as f64);
        let data = self.family(Family::Data);
        for (property, gauge) in OF_THE_STORE {
            if let Ok(Some(value)) = self.inner.db.property_int_value_cf(data, property) {
                metrics::gauge!(gauge).set(value as f64);
            }
        }
        if let Ok(Some(value)) = self.inner.db.property_int_value_cf(data, BACKGROUND_ERRORS) {
            metrics::counter!("ringkv_store_background_errors_total").absolute(value);
        }
    }

    /// Whether RocksDB answers for every property that is published.
    #[cfg(test)]
    pub(super) fn unanswered_properties(&self) -> Vec<&'static str> {
        let data = self.family(Family::Data);
        let answered = |property: &str| {
            matches!(self.inner.db.property_int_value_cf(data, property), Ok(Some(_)))
        };
        OF_A_FAMILY
            .into_iter()
            .chain(OF_THE_STORE)
            .map(|(property, _)| property)
            .chain([BACKGROUND_ERRORS])
            .filter(|property| !answered(property))
            .collect()
    }
}
