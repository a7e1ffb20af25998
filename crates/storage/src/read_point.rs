//! A consistent view of the store that outlives the call in which it was taken.
//!
//! RocksDB snapshots borrow the store. A verification takes its snapshot on the core thread, at
//! exactly one applied index, and reads it on another thread. So the snapshot must be owned, which
//! requires `unsafe` code.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::Need;
use kvcore::storage::{Progress, ReplicaRecord};
use kvcore::{Generation, GroupId};
use parking_lot::Mutex;
use placement::PartitionId;
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot};

use super::codec;
use super::data::CacheLookup;
use super::database::Database;
use super::error::StorageError;
use super::keys::{self, Family, KeyRange, MetaKey};

/// A position in the sequence of read points. Read points taken before a mark may still see data
/// that was deleted before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark(u64);

/// The read points that are open.
#[derive(Debug, Default)]
pub(super) struct Readers(Mutex<ReaderMarks>);

#[derive(Debug, Default)]
struct ReaderMarks {
    /// The mark of the next read point.
    next: Mark,
    open: BTreeSet<Mark>,
}

impl Readers {
    /// Returns a mark that follows all existing read points.
    pub fn mark(&self) -> Mark {
        self.0.lock().next
    }

    /// Returns whether a read point taken before `mark` is still open.
    pub fn any_before(&self, mark: Mark) -> bool {
        self.0.lock().open.first().is_some_and(|oldest| *oldest < mark)
    }

    fn open(&self) -> Mark {
        let mut marks = self.0.lock();
        let mark = marks.next;
        marks.open.insert(mark);
        marks.next = Mark(mark.0 + 1);
        mark
    }
}

/// A point-in-time view of the store. It pins old versions on disk, so hold it only for one scan or
/// transfer.
pub struct ReadPoint {
    // Declared before the handle, so that it is released while the store is still open.
    snapshot: Snapshot<'static>,
    database: Database,
    mark: Mark,
}

impl std::fmt::Debug for ReadPoint {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ReadPoint")
    }
}

impl Drop for ReadPoint {
    fn drop(&mut self) {
        self.database.inner.readers.0.lock().open.remove(&self.mark);
    }
}

impl ReadPoint {
    #[expect(unsafe_code, reason = "an owned snapshot needs the lifetime of its store erased")]
    pub(super) fn new(database: &Database) -> Self {
        let mark = database.inner.readers.open();
        let snapshot: Snapshot<'_> = database.inner.db.snapshot();
        // SAFETY: the snapshot borrows `Inner::db`, which stays at its address behind the `Arc`
        // that `database` holds. The handle is in the same struct, is never replaced, and is
        // dropped after the snapshot because it is declared after it. The snapshot is private and
        // everything read through it borrows `self`, so that no `'static` borrow leaves this
        // module.
        let snapshot = unsafe { std::mem::transmute::<Snapshot<'_>, Snapshot<'static>>(snapshot) };
        Self { snapshot, database: database.clone(), mark }
    }

    /// Returns whether this read point has kept a damaged file on disk for too long. A holder that
    /// could keep it for hours should drop it.
    #[must_use]
    pub fn delays_repair(&self) -> bool {
        self.database.overdue_readers().is_some_and(|mark| self.mark < mark)
    }

    pub(super) fn database(&self) -> &Database {
        &self.database
    }

    pub(super) fn snapshot(&self) -> &Snapshot<'_> {
        &self.snapshot
    }

    pub(super) fn sequence(&self) -> u64 {
        self.snapshot.sequence_number()
    }

    /// Reads the record and progress of a group's replica; `None` if this node has no replica.
    ///
    /// # Errors
    /// [`StorageError`] if they cannot be read or only one of them exists.
    pub fn replica(
        &self,
        group: GroupId,
    ) -> Result<Option<(ReplicaRecord, Progress)>, StorageError> {
        let record_key = keys::replica(group);
        let progress_key = keys::progress(group);
        let record = self.get_meta(&record_key)?;
        let progress = self.get_meta(&progress_key)?;
        match (record, progress) {
            (Some(record), Some(progress)) => Ok(Some((
                codec::decode(&record_key, &record)?,
                codec::decode(&progress_key, &progress)?,
            ))),
            (None, None) => Ok(None),
            (Some(_), None) | (None, Some(_)) => Err(StorageError::contradiction(
                Family::Meta,
                &record_key,
                "a replica's record or progress is missing".to_owned(),
            )),
        }
    }

    fn get_meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.snapshot
            .get_cf(self.database.family(Family::Meta), key)
            .map_err(|error| self.read_error("reading a replica's state", error))
    }

    /// Scans a range without filling the block cache.
    pub(super) fn scan(&self, family: Family, range: KeyRange) -> DBRawIterator<'_> {
        let mut iterator =
            self.snapshot.raw_iterator_cf_opt(self.database.family(family), scan_options(range));
        iterator.seek_to_first();
        iterator
    }

    /// Like `scan`, for about one chunk of data. RocksDB's readahead grows only as the scan
    /// advances.
    pub(super) fn scan_short(&self, range: KeyRange) -> DBRawIterator<'_> {
        let data = self.database.family(Family::Data);
        let mut iterator = self.snapshot.raw_iterator_cf_opt(data, peek_options(range));
        iterator.seek_to_first();
        iterator
    }

    /// Returns an iterator over a range that fills the block cache. The caller seeks to either end.
    /// The bounds keep it from scanning the tombstones of other partitions. It fails if it needs
    /// the disk after `deadline`.
    pub(super) fn caching_iterator(
        &self,
        range: KeyRange,
        deadline: Option<Instant>,
    ) -> DBRawIterator<'_> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(range.from);
        options.set_iterate_upper_bound(range.to);
        if let Some(deadline) = deadline {
            set_deadline(&mut options, deadline);
        }
        self.snapshot.raw_iterator_cf_opt(self.database.family(Family::Data), options)
    }

    /// Reads a key's stored record. May block on disk I/O.
    pub fn get(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        self.database.inner.rows_read.increment(1);
        let key = keys::data(partition, generation, key);
        let record = self.snapshot.get_pinned_cf(self.database.family(Family::Data), key);
        let record = record.map_err(|error| self.read_error("reading a record", error))?;
        Ok(record.map(|record| Bytes::copy_from_slice(&record)))
    }

    /// Reads the part of a key's stored record that `need` selects. Reads from disk only if
    /// `may_wait` is true.
    pub fn get_part(
        &self,
        (partition, generation): (PartitionId, Generation),
        key: &[u8],
        need: Need,
        may_wait: bool,
    ) -> Result<CacheLookup, StorageError> {
        self.database.inner.rows_read.increment(1);
        let key = keys::data(partition, generation, key);
        let mut options = ReadOptions::default();
        options.set_read_tier(if may_wait { ReadTier::All } else { ReadTier::BlockCache });
        let get =
            || self.snapshot.get_pinned_cf_opt(self.database.family(Family::Data), key, options);
        match if may_wait { self.database.meters().reads.time(get) } else { get() } {
            Ok(row) => Ok(CacheLookup::Hit(row.map(|row| need.extract(&row)))),
            Err(error) if !may_wait && error.kind() == ErrorKind::Incomplete => {
                Ok(CacheLookup::NotInMemory)
            }
            Err(error) => Err(self.read_error("reading a record", error)),
        }
    }

    /// Checks that an iteration was not ended by an error.
    pub(super) fn check_end(
        &self,
        iterator: &DBRawIterator<'_>,
        what: &'static str,
    ) -> Result<(), StorageError> {
        iterator.status().map_err(|error| self.read_error(what, error))
    }

    /// Wraps a read error, and records any corruption while the read point is still held. Once it
    /// is released, RocksDB may compact the files that it pinned, and a compaction that hits
    /// corruption blocks all writes.
    fn read_error(&self, what: &'static str, error: rocksdb::Error) -> StorageError {
        self.database.record_damage(error.as_ref());
        StorageError::engine(what)(error)
    }
}

// These methods take no read point. Releasing one makes RocksDB rewrite the bottommost files that
// it has not compacted yet, and a compaction that hits a corrupt block stops the node.
impl Database {
    /// Returns the partitions with a local replica and their current generations, omitting
    /// unreadable records.
    pub(super) fn generations(&self) -> Vec<(PartitionId, Generation)> {
        let records = self.replica_records().into_iter();
        records.filter_map(|(group, it)| Some((group.partition()?, it.generation))).collect()
    }

    /// Like [`Database::generations`], but fails if a record is unreadable.
    pub(super) fn try_generations(&self) -> Result<Vec<(PartitionId, Generation)>, StorageError> {
        let mut found = Vec::new();
        self.visit_replica_records(|group, record| {
            found.extend(group.partition().map(|partition| (partition, record.generation)));
        })?;
        Ok(found)
    }

    /// Returns the records of all replicas, up to the first unreadable record.
    pub(super) fn replica_records(&self) -> Vec<(GroupId, ReplicaRecord)> {
        let mut found = Vec::new();
        // The reads that need a record report the error.
        let _ = self.visit_replica_records(|group, record| found.push((group, record)));
        found
    }

    fn visit_replica_records(
        &self,
        mut visit: impl FnMut(GroupId, ReplicaRecord),
    ) -> Result<(), StorageError> {
        let options = scan_options(keys::replicas());
        let mut replicas = self.inner.db.raw_iterator_cf_opt(self.family(Family::Meta), options);
        replicas.seek_to_first();
        while let Some((key, value)) = replicas.item() {
            if let Some(MetaKey::Replica(group)) = keys::parse_meta(key) {
                visit(group, codec::decode(key, value)?);
            }
            replicas.next();
        }
        replicas.status().map_err(|error| {
            self.record_damage(error.as_ref());
            StorageError::engine("reading the replicas' records")(error)
        })
    }
}

/// Options for scanning a whole range: bounded, with readahead, and without filling the block
/// cache.
pub(super) fn scan_options(range: KeyRange) -> ReadOptions {
    /// Large enough for streaming disk reads, and small enough to allocate per scan.
    const READAHEAD_BYTES: usize = 1 << 20;
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.from);
    options.set_iterate_upper_bound(range.to);
    options.fill_cache(false);
    options.set_readahead_size(READAHEAD_BYTES);
    options
}

/// Options for reading only the first or the last rows of a range.
pub(super) fn peek_options(range: KeyRange) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.from);
    options.set_iterate_upper_bound(range.to);
    options.fill_cache(false);
    options
}

/// Makes a read fail with a timeout if it needs the disk after `deadline`.
pub(super) fn set_deadline(options: &mut ReadOptions, deadline: Instant) {
    options.set_deadline(deadline_micros(deadline));
}

/// Converts a deadline to RocksDB's representation: wall clock microseconds.
#[expect(unsafe_code, reason = "the standard library reads the wall clock by another call")]
pub(super) fn deadline_micros(deadline: Instant) -> u64 {
    // RocksDB compares the deadline with `gettimeofday`. If a preloaded library shifts time, other
    // calls may return a different time.
    let mut now = libc::timeval { tv_sec: 0, tv_usec: 0 };
    // SAFETY: the pointer is valid during the call, and the time zone may be null.
    unsafe { libc::gettimeofday(&raw mut now, std::ptr::null_mut()) };
    let now = i128::from(now.tv_sec) * 1_000_000 + i128::from(now.tv_usec);
    let left = deadline.saturating_duration_since(Instant::now()).as_micros();
    u64::try_from(now.saturating_add_unsigned(left)).unwrap_or(u64::MAX)
}
