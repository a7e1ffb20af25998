//! RocksDB options, with the reason for each choice.
//!
//! Memory is bounded: the block cache (indexes, filters and blobs included) by `block_cache_bytes`,
//! all memtables together by `memtable_bytes`. Memtables exceed that limit while flushes are
//! behind, until flow control rejects writes (see [`super::pressure`]). Scans and snapshots use a
//! few MiB each.

use std::sync::LazyLock;
use std::time::Duration;

use kvcore::Level;
use rand::RngExt;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DBRecoveryMode, Options, WriteOptions,
};

use super::compaction::tombstones;
use super::keys::{self, Family};
use super::log::tables;
use super::{internals, memtable};

/// The store's configurable settings.
#[derive(Clone, Debug)]
pub struct StorageSettings {
    /// Bytes of uncompressed blocks, indexes and filters kept in memory.
    pub block_cache_bytes: usize,
    /// Memory limit for the memtables of all column families together.
    pub memtable_bytes: usize,
    /// How much of their usual size the memtables have. It is random by default: all replicas of a
    /// partition receive the same writes, and would otherwise flush together, leaving no quorum that
    /// is not flushing.
    pub memtable_percent: usize,
    /// WAL size at which the column family that pins the oldest WAL file is flushed. Bounds the
    /// replay at startup, which takes about 2 s per 256 MiB.
    pub wal_bytes_max: u64,
    /// Threads for flushes and compactions.
    pub background_jobs: i32,
    /// Bytes per second that flushes and compactions may write; 0 for no limit.
    pub compaction_bytes_per_second: u64,
    /// Whether several threads write batches at the same time.
    pub has_many_writers: bool,
    /// Maximum number of files that the store keeps open.
    pub open_files_max: i32,
    /// Target size of a snapshot chunk. The last record may exceed it.
    pub snapshot_chunk_bytes: usize,
    /// Size at which a snapshot installer starts a new table file.
    pub install_file_bytes: u64,
    /// If a table file takes longer than this to fill, the installer also persists the raw chunks.
    /// This bounds the progress that a crash loses, while a fast transfer writes each byte only
    /// once.
    pub install_loss_max: Duration,
}

impl Default for StorageSettings {
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 << 20,
            memtable_bytes: 256 << 20,
            memtable_percent: rand::rng().random_range(60..=100),
            wal_bytes_max: 384 << 20,
            background_jobs: 2,
            compaction_bytes_per_second: 0,
            has_many_writers: false,
            open_files_max: 4096,
            snapshot_chunk_bytes: 1 << 20,
            install_file_bytes: 32 << 20,
            install_loss_max: Duration::from_secs(2),
        }
    }
}

/// Size of the files that compactions write.
pub(super) const FILE_BYTES: u64 = 32 << 20;

/// Size of the level that level 0 is compacted into.
pub(super) const BASE_LEVEL_BYTES: u64 = 8 * FILE_BYTES;
/// Below level 0, a compaction of a range proceeds in steps of this size. A step needs free space
/// for its output.
pub(super) const COMPACTION_BYTES_MAX: u64 = 8 * FILE_BYTES;
/// Records of at least this size go to blob files, which ordinary compactions do not rewrite.
pub(super) const BLOB_BYTES_MIN: u64 = 4 << 10;

/// Bounded because a log read re-sorts the memtable's range deletions whenever there is a new one,
/// and each truncation adds one.
const LOG_MEMTABLE_BYTES_MAX: usize = 128 << 20;

/// The limits at which RocksDB stalls writes. A stalled write stalls every group of the node,
/// heartbeats included, so they are twice those of flow control.
pub(super) const LEVEL0_SLOWDOWN: i32 = 80;
const LEVEL0_STOP: i32 = 120;
pub(super) const MEMTABLES_MAX: i32 = 64;
pub(super) const PENDING_COMPACTION_SLOWDOWN: u64 = 256 << 30;

/// Builds the database-wide options. Fails if RocksDB does not recognize an option that is set by
/// name.
pub(super) fn database(
    settings: &StorageSettings,
    create: bool,
) -> Result<Options, rocksdb::Error> {
    // Each WAL file records the size and last sequence number of its predecessor, so a gap between
    // two files makes the open fail. The wrapper has no setter for this option.
    let mut options = Options::default().get_options_from_string("track_and_verify_wals=true")?;
    // Otherwise each WAL file is preallocated to the size of the largest memtable: hundreds of MiB
    // on an empty node.
    options = options.get_options_from_string("allow_fallocate=false")?;
    // All data is in the WAL, but after a probe RocksDB assumes that some is not.
    options = options.get_options_from_string("avoid_flush_during_shutdown=true")?;

    // A scrub compares each file with the checksum in the manifest.
    options = options
        .get_options_from_string("file_checksum_gen_factory=FileChecksumGenCrc32cFactory")?;

    // Only an empty directory gets a new database: a missing CURRENT file is damage.
    options.create_if_missing(create);
    options.create_missing_column_families(create);

    // A truncated record at the very end of the WAL was never synced. Any other corruption makes
    // the open fail.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // The manifest lists the synced WAL files with their sizes, so a missing or truncated file
    // makes the open fail.
    options.set_track_and_verify_wals_in_manifest(true);
    // Stop writing at the first sign of corruption, in flushes and compactions too.
    options.set_paranoid_checks(true);

    // No atomic flush: every column family uses the WAL, and closed WAL files are synced before a
    // flush is recorded, so replay brings all families to the same point. Atomic flushes would
    // write out `meta` and `data` each time `log` fills.
    options.set_atomic_flush(false);

    // RocksDB gives a quarter of them, at least one, to flushes.
    options.set_max_background_jobs(settings.background_jobs);
    options.set_max_subcompactions(1);
    // RocksDB's default, which it would otherwise take from the rate limiter.
    options = options.get_options_from_string("delayed_write_rate=16777216")?;

    // Scans of blob files need the kernel's readahead; see `readahead`.
    options.set_advise_random_on_open(false);
    options.set_max_open_files(settings.open_files_max);
    options.set_db_write_buffer_size(settings.memtable_bytes);
    options.set_max_total_wal_size(settings.wal_bytes_max);

    // Write back dirty pages of table files incrementally, so that a WAL sync does not queue behind
    // hundreds of MiB of them.
    options.set_bytes_per_sync(1 << 20);
    // Delete obsolete files on background threads, never on a reader's thread.
    options.set_avoid_unnecessary_blocking_io(true);

    // With a single writer, support for concurrent writes is pure overhead.
    options.set_allow_concurrent_memtable_write(settings.has_many_writers);
    options.set_enable_write_thread_adaptive_yield(false);

    // Keep RocksDB's info logs small, and disable periodic stats dumps: metrics cover those.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(8 << 20);

    // A manifest is rewritten well before replaying it takes noticeable time.
    options.set_max_manifest_file_size(16 << 20);

    Ok(options)
}

/// Builds the column family descriptors. `level` is the feature level of the data directory. The
/// `damaged` table files of `data` and `log` need not be readable at all.
pub(super) fn families(
    settings: &StorageSettings,
    auto_compactions: bool,
    level: Level,
    damaged: &[u64],
) -> Result<Vec<ColumnFamilyDescriptor>, rocksdb::Error> {
    describe_families(settings, level, |family, options| {
        options.set_disable_auto_compactions(!auto_compactions);
        if family != Family::Meta && !damaged.is_empty() {
            internals::tolerate_tables(options, damaged);
        }
    })
}

/// Like [`families`], for the shadow of a stopped store. It writes no blob files, which would lack tags.
pub(super) fn shadow_families(
    settings: &StorageSettings,
) -> Result<Vec<ColumnFamilyDescriptor>, rocksdb::Error> {
    describe_families(settings, Level::FLOOR, |_, options| {
        options.set_disable_auto_compactions(true);
        options.set_enable_blob_files(false);
    })
}

/// Fails if RocksDB does not recognize an option that is set by name.
fn describe_families(
    settings: &StorageSettings,
    level: Level,
    adjust: impl Fn(Family, &mut Options),
) -> Result<Vec<ColumnFamilyDescriptor>, rocksdb::Error> {
    let cache = Cache::new_lru_cache(settings.block_cache_bytes);
    let memtables = MemtableShare::of(settings);
    Family::ALL
        .into_iter()
        .map(|family| {
            let mut options = match family {
                Family::Data => data(&cache, memtables)?,
                Family::Log => log(&cache, memtables, level),
                Family::Meta => meta(&cache, memtables),
            };
            adjust(family, &mut options);
            Ok(ColumnFamilyDescriptor::new(family.name(), options))
        })
        .collect()
}

/// The bytes that the memtables of the column families divide among them.
#[derive(Clone, Copy)]
struct MemtableShare {
    bytes: usize,
}

impl MemtableShare {
    /// Smaller memtables make too many files, larger ones take long to search and to flush.
    const ALL_BYTES: std::ops::RangeInclusive<usize> = (16 << 20)..=(1 << 30);

    fn of(settings: &StorageSettings) -> Self {
        let all = settings.memtable_bytes.clamp(*Self::ALL_BYTES.start(), *Self::ALL_BYTES.end());
        Self { bytes: all / 100 * settings.memtable_percent }
    }

    /// Returns the memtable size that is `1 / count` of the total.
    fn one_in(self, count: usize) -> usize {
        self.bytes / count
    }
}

fn data(cache: &Cache, memtables: MemtableShare) -> Result<Options, rocksdb::Error> {
    let mut options = common(&table(Some(cache), true));
    // Below level 0, no file holds records of two generations. A swept generation is dropped with
    // its files, and a snapshot is ingested into the bottommost level. Otherwise both operations
    // would rewrite the files of neighboring generations.
    options = options.get_options_from_string(format!(
        "sst_partitioner_factory={{id=SstPartitionerFixedPrefixFactory;length={}}}",
        keys::DATA_PREFIX_BYTES
    ))?;
    // A read re-sorts the memtable's range deletions whenever there is a new one, and the removal of
    // each large bucket of idempotency records adds one.
    options = options.get_options_from_string("memtable_max_range_deletions=1024")?;
    memtable::configure(&mut options, memtables.one_in(4), true);
    // lz4 costs less than the reads it saves.
    options.set_compression_type(DBCompressionType::Lz4);
    tombstones::configure(&mut options);
    // Blob garbage collection stays off: RocksDB would move the oldest blobs in every compaction,
    // whether their files hold garbage or not. `compaction` runs it when they do.
    options.set_enable_blob_files(true);
    options.set_min_blob_size(BLOB_BYTES_MIN);
    options.set_blob_file_size(2 * FILE_BYTES);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_blob_cache(cache);
    // No prefix extractor: every file that a read consults contains its (partition, generation), so
    // a prefix filter would always match. Scans bound their iterators instead.
    Ok(options)
}

fn log(cache: &Cache, memtables: MemtableShare, level: Level) -> Options {
    let mut options = common(&table(Some(cache), false));
    tables::collect_last_keys(&mut options, level);
    // Entries are short-lived: with a large memtable, most are truncated before they are flushed.
    // It must be a single memtable. With `min_write_buffer_number_to_merge` above 1, RocksDB drops
    // a flush that is requested while another is starting, and the requester blocks until more
    // memtables are full.
    memtable::configure(&mut options, (3 * memtables.one_in(8)).min(LOG_MEMTABLE_BYTES_MAX), false);
    // Leveled compaction, not FIFO: FIFO drops files by size even if their entries are still
    // needed. No compression: entries that live for seconds are not worth compressing.
    options.set_compression_type(DBCompressionType::None);
    options
}

fn meta(cache: &Cache, memtables: MemtableShare) -> Options {
    let mut options = common(&table(Some(cache), false));
    // A few keys per group, overwritten in every turn, so a flush writes one version of each.
    memtable::configure(&mut options, memtables.one_in(16), false);
    options.set_compression_type(DBCompressionType::None);
    options
}

/// Options shared by all column families.
fn common(table: &BlockBasedOptions) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(table);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
    options.set_max_compaction_bytes(COMPACTION_BYTES_MAX);
    // Keeps the waste of obsolete versions near a tenth of the live data.
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_level_zero_file_num_compaction_trigger(4);
    options.set_level_zero_slowdown_writes_trigger(LEVEL0_SLOWDOWN);
    options.set_level_zero_stop_writes_trigger(LEVEL0_STOP);
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_soft_pending_compaction_bytes_limit(PENDING_COMPACTION_SLOWDOWN as usize);
    options.set_hard_pending_compaction_bytes_limit(2 * PENDING_COMPACTION_SLOWDOWN as usize);
    options
}

fn table(cache: Option<&Cache>, filter: bool) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    // A point read decompresses one block; 8 KiB balances that against the size of the index.
    table.set_block_size(8 << 10);
    table.set_format_version(6);
    if filter {
        // A false positive rate of 1%.
        table.set_bloom_filter(10.0, false);
        // The index and filter are read in 4 KiB partitions through a small, pinned top level.
        // Unpartitioned, they take hundreds of KiB per file, and would be read again after every
        // eviction.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_metadata_block_size(4 << 10);
        table.set_pin_top_level_index_and_filter(true);
    }
    if let Some(cache) = cache {
        table.set_block_cache(cache);
        // Indexes and filters count against the cache: memory does not grow with the data.
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(!filter);
    }
    table
}

/// Options for the table files that a snapshot installer writes, which are ingested into `data`
/// unchanged.
pub(super) static INSTALL_FILE: LazyLock<Options> = LazyLock::new(|| {
    let mut options = common(&table(None, true));
    options.set_compression_type(DBCompressionType::Lz4);
    // These files hold large values inline. Give each its own block, so that reading a small
    // neighbor does not read it too.
    let own_blocks = "block_based_table_factory={block_size_deviation=99}";
    options.get_options_from_string(own_blocks).expect("RocksDB knows this option")
});

/// Every batch is written to the WAL without an fsync; [`super::sync`] makes it durable.
pub(super) fn write() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(false);
    options.disable_wal(false);
    options
}

/// Options for an empty batch that only checks whether the store accepts writes. Does no disk I/O.
pub(super) fn probe() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options.set_no_slowdown(true);
    options
}

/// Options for the few writes that are synced individually.
pub(super) fn write_durably() -> WriteOptions {
    let mut options = write();
    options.set_sync(true);
    options
}
