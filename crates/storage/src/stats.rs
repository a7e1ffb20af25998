//! RocksDB properties, and the metrics derived from them.
//!
//! RocksDB computes properties under its mutex, which writes also need. The properties used here
//! take constant time.

use rocksdb::{FlushOptions, Range};

use super::database::Database;
use super::disk_full;
use super::keys::{self, Family, KeyRange};
use super::wal;

/// Per-family gauges, as (RocksDB property, metric name).
const FAMILY_GAUGES: [(&str, &str); 4] = [
    ("rocksdb.cur-size-all-mem-tables", "ringkv_store_memtable_bytes"),
    ("rocksdb.num-files-at-level0", "ringkv_store_level0_files"),
    ("rocksdb.estimate-pending-compaction-bytes", "ringkv_store_pending_compaction_bytes"),
    ("rocksdb.estimate-num-keys", "ringkv_store_keys_estimate"),
];

/// Store-wide gauges, as (RocksDB property, metric name).
const STORE_GAUGES: [(&str, &str); 3] = [
    ("rocksdb.block-cache-usage", "ringkv_store_block_cache_bytes"),
    ("rocksdb.is-write-stopped", "ringkv_store_writes_stopped"),
    ("rocksdb.actual-delayed-write-rate", "ringkv_store_delayed_write_bytes_per_second"),
];

/// A counter, unlike the other properties.
const BACKGROUND_ERRORS: &str = "rocksdb.background-errors";

/// The minimum free space for a flush, which must create a new WAL file. If the table file does not
/// fit, the flush is retried.
pub(super) const FLUSH_BYTES_MIN: u64 = 16 << 20;

impl Database {
    /// Reads an integer property of a column family; 0 if it is unavailable.
    pub(super) fn property(&self, family: Family, name: &str) -> u64 {
        self.inner.db.property_int_value_cf(self.family(family), name).ok().flatten().unwrap_or(0)
    }

    /// Estimates the table file bytes in a range, excluding blobs. May read the indexes of the
    /// files at both ends.
    pub(super) fn table_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        let range = Range::new(&range.from, &range.to);
        let sizes = self.inner.db.get_approximate_sizes_cf(self.family(family), &[range]);
        sizes.first().copied().unwrap_or(0)
    }

    /// Bytes of all table files of a column family.
    pub(super) fn all_table_bytes(&self, family: Family) -> u64 {
        self.table_bytes(family, &keys::everything())
    }

    /// Returns the unflushed bytes of a column family.
    pub(super) fn memtable_bytes(&self, family: Family) -> u64 {
        self.property(family, "rocksdb.cur-size-all-mem-tables")
    }

    /// Returns a counter that increases with every write, and with every flush and compaction of
    /// `data`.
    #[must_use]
    pub fn changes(&self) -> u64 {
        let files = self.property(Family::Data, "rocksdb.current-super-version-number");
        self.inner.db.latest_sequence_number() + files
    }

    /// Returns the bytes that are in the memtables and the WAL, but not yet flushed.
    #[must_use]
    pub fn unflushed_bytes(&self) -> u64 {
        Family::ALL.into_iter().map(|family| self.memtable_bytes(family)).sum()
    }

    /// Flushes if the memtables or the WAL exceed `bytes_max`, which frees the WAL. Does nothing if
    /// too little space is `available`, because RocksDB rejects all writes after a failed flush.
    pub fn free_log_files(&self, bytes_max: u64, available: u64) {
        if available >= FLUSH_BYTES_MIN && self.is_flush_due(bytes_max) {
            self.flush(&Family::ALL);
        }
    }

    /// Starts a flush if the memtables or the WAL exceed `bytes_max`, unless one is in progress.
    /// Does not wait for it.
    pub fn flush_early(&self, bytes_max: u64) {
        if bytes_max >= self.settings().wal_bytes_max {
            // RocksDB's own limit triggers first.
            return;
        }
        let is_flushing = |family| self.property(family, "rocksdb.num-immutable-mem-table") > 0;
        if Family::ALL.into_iter().any(is_flushing) || !self.is_flush_due(bytes_max) {
            return;
        }
        let mut options = FlushOptions::default();
        options.set_wait(false);
        self.flush_with(&Family::ALL, &options);
    }

    /// Returns whether a flush would shorten the next start, and fits on the disk.
    #[must_use]
    pub fn should_flush_before_stop(&self) -> bool {
        /// Replaying this much takes a fraction of a second.
        const REPLAY_BYTES_MAX: u64 = 16 << 20;

        self.is_flush_due(REPLAY_BYTES_MAX)
            && disk_full::available(self.path()) >= self.unflushed_bytes() + FLUSH_BYTES_MIN
    }

    /// Flushes all memtables at full speed, so that the next start replays nothing.
    pub fn flush_before_stop(&self) {
        self.inner.write_rate.remove_limits();
        self.flush(&Family::ALL);
        self.sync_and_mark();
    }

    /// The WAL can be far larger than the memtables: one unflushed row of `meta` pins all later WAL
    /// files, however often the other column families are flushed.
    fn is_flush_due(&self, bytes_max: u64) -> bool {
        self.unflushed_bytes() > bytes_max
            || wal::bytes(&self.inner.directory.store()).is_ok_and(|bytes| bytes > bytes_max)
    }

    /// Flushes the memtables of `families`. Blocks until done.
    pub(super) fn flush(&self, families: &[Family]) {
        self.flush_with(families, &FlushOptions::default());
    }

    fn flush_with(&self, families: &[Family], options: &FlushOptions) {
        let families: Vec<_> = families.iter().map(|family| self.family(*family)).collect();
        if let Err(error) = self.inner.db.flush_cfs_opt(&families, options) {
            tracing::debug!(%error, "cannot flush the memtables");
        }
    }

    /// Updates the store's metrics. Cheap enough to call every second. An unavailable property
    /// leaves its gauge unchanged.
    pub fn publish_stats(&self) {
        for family in Family::ALL {
            let handle = self.family(family);
            for (property, gauge) in FAMILY_GAUGES {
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
        for (property, gauge) in STORE_GAUGES {
            if let Ok(Some(value)) = self.inner.db.property_int_value_cf(data, property) {
                metrics::gauge!(gauge).set(value as f64);
            }
        }
        if let Ok(Some(value)) = self.inner.db.property_int_value_cf(data, BACKGROUND_ERRORS) {
            metrics::counter!("ringkv_store_background_errors_total").absolute(value);
        }
    }

    /// Returns the published properties that RocksDB does not support.
    #[cfg(test)]
    pub(super) fn unsupported_properties(&self) -> Vec<&'static str> {
        let data = self.family(Family::Data);
        let is_supported = |property: &str| {
            matches!(self.inner.db.property_int_value_cf(data, property), Ok(Some(_)))
        };
        FAMILY_GAUGES
            .into_iter()
            .chain(STORE_GAUGES)
            .map(|(property, _)| property)
            .chain([BACKGROUND_ERRORS])
            .filter(|property| !is_supported(property))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{Fixture, record, varied_bytes};

    #[test]
    fn a_large_wal_is_freed_although_the_memtables_are_almost_empty() {
        const BYTES_MAX: u64 = 4 << 20;
        let flushes: [fn(&Database); 2] =
            [|it| it.flush_early(BYTES_MAX), |it| it.free_log_files(BYTES_MAX, u64::MAX)];
        for flush in flushes {
            let mut fixture = Fixture::with_replica(1);
            let database = fixture.database.clone();
            for seed in 0..5 {
                fixture.put(1, b"key", record(1, &varied_bytes(seed, 1 << 20)));
                database.flush(&[Family::Data]);
            }
            let meta_entries =
                || database.property(Family::Meta, "rocksdb.num-entries-active-mem-table");
            assert!(database.unflushed_bytes() < BYTES_MAX && meta_entries() > 0);
            flush(&database);
            assert_eq!(meta_entries(), 0, "`meta` still keeps the WAL");
        }
    }
}
