//! Replays a damaged WAL into a shadow store that was opened without it.
//!
//! The *cut* is the first hole in a file that `data` has not flushed. After the replay:
//! - `data` has exactly the writes before the cut, so each partition is at some applied index.
//! - `meta` has the newest intact rows, which may be ahead of `data` or behind it.
//! - `log` is unchanged.
//! - The default column family has the WAL's log entries, and the writes to `data` after the cut.
//!   It keeps them out of memory until their partition is read.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use kvcore::storage::{Progress, ReplicaRecord};
use kvcore::{Generation, GroupId, LogIndex};
use placement::PartitionId;
use rocksdb::{DB, WriteBatch, WriteOptions};

use super::batch::{Batch, Change, Operation};
use super::flushed::Flushed;
use super::scan::{Event, Hole};
use super::{Replicas, family_of, scan_range};
use crate::buckets::bucket_prefix;
use crate::codec;
use crate::inspect::{self, DeletedRanges};
use crate::keys::{self, Family, KeyRange, MetaKey};

/// `tag | log key | whether it is after the cut (1) | sequence number (8)`: an entry.
pub(super) const TAG_ENTRY: u8 = b'e';
/// `tag | data key`: the applied index (8), whether the row exists (1), and the row.
pub(super) const TAG_ROW: u8 = b'r';

/// What is known about a store whose WAL could not be replayed as usual.
#[derive(Debug)]
pub struct Salvage {
    pub replicas: BTreeMap<PartitionId, SalvagedReplica>,
    /// Whether any batch is lost.
    pub(super) has_holes: bool,
    /// The applied indexes before the first hole.
    applied_before: BTreeMap<PartitionId, LogIndex>,
    /// The first entries that were appended after the last hole.
    appended_after: BTreeMap<PartitionId, LogIndex>,
}

/// What is known about one replica of such a store.
#[derive(Clone, Debug)]
pub struct SalvagedReplica {
    /// The progress that is closest to the replica's rows.
    pub base: Progress,
    pub rows: RowsState,
    /// The number of lost batches that may have appended after the last known entry. An unknown
    /// number counts as two.
    pub lost_after_append: u64,
    /// Whether the newest known progress is the last that the replica wrote.
    pub is_progress_current: bool,
    /// Versions of the replica's record: at least one for each term in its log.
    pub records: Vec<ReplicaRecord>,
    /// Whether the table files have the log of a replica that has since been removed or wiped.
    pub(super) is_flushed_log_obsolete: bool,
}

/// How a replica's rows relate to its base progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowsState {
    /// The rows are those at the applied index.
    AtBase,
    /// The rows are those at the applied index, or at a later index.
    AtLeastBase,
    /// The rows are those at some index.
    AtUnknownIndex,
    /// Rows may be missing, because a snapshot may have replaced their generation.
    Incomplete,
}

impl Salvage {
    /// Returns whether all holes precede those of `other`: this store appended an entry after its
    /// last hole, and `other` applied that index before its first hole.
    #[must_use]
    pub fn precedes(&self, other: &Self) -> bool {
        self.appended_after.iter().any(|(partition, appended)| {
            other.applied_before.get(partition).is_some_and(|applied| appended <= applied)
        })
    }
}

/// Consumes the events of a WAL scan.
pub(super) struct Salvager<'a> {
    db: &'a DB,
    flushed: &'a Flushed,
    /// The replicas in the table files, until the scan reaches the first log of `meta`.
    flushed_replicas: Option<Replicas>,
    traces: BTreeMap<PartitionId, Trace>,
    cut: Option<Cut>,
    /// The number of batches that are lost so far.
    lost: u64,
    /// The value of `lost` for the files that `log` has flushed.
    lost_at_log_flush: u64,
    applied_before: Option<BTreeMap<PartitionId, LogIndex>>,
    appended_after: BTreeMap<PartitionId, LogIndex>,
}

#[derive(Clone, Copy)]
struct Cut {
    log: u64,
    sequence: Option<u64>,
}

/// What the scan has seen of one partition.
#[derive(Default)]
struct Trace {
    records: Vec<ReplicaRecord>,
    progress: Option<Progress>,
    /// The highest generation in a record or a row.
    generation: Option<Generation>,
    /// The generations that were deleted after the cut.
    swept: BTreeSet<Generation>,
    base: Option<Base>,
    /// The values of [`Salvager::lost`] at the last append and at the last progress.
    lost_at_append: u64,
    lost_at_progress: u64,
    is_flushed_log_obsolete: bool,
}

#[derive(Clone, Copy)]
struct Base {
    progress: Progress,
    generation: Option<Generation>,
    rows: RowsState,
}

impl<'a> Salvager<'a> {
    pub fn new(db: &'a DB, flushed: &'a Flushed, flushed_replicas: Replicas) -> Self {
        Self {
            db,
            flushed,
            flushed_replicas: Some(flushed_replicas),
            traces: BTreeMap::new(),
            cut: None,
            lost: 0,
            lost_at_log_flush: 0,
            applied_before: None,
            appended_after: BTreeMap::new(),
        }
    }

    pub fn handle(&mut self, event: Event<'_>) -> io::Result<()> {
        match event {
            Event::Batch(log, batch) => self.replay(log, &batch),
            Event::Hole(hole) if hole.batches == 0 => Ok(()),
            Event::Hole(hole) => self.note_hole(hole),
        }
    }

    /// Ends the replay. `replicas` has the newest records and progress.
    pub fn finish(mut self, replicas: &Replicas) -> io::Result<Salvage> {
        self.reach(u64::MAX)?;
        if self.cut.is_none() {
            self.take_bases();
        }

        let mut salvaged = BTreeMap::new();
        for (&partition, (record, progress)) in replicas {
            let trace = self.traces.remove(&partition).unwrap_or_default();
            let (base, rows) = match trace.base_for(record) {
                _ if self.may_be_swept(partition, record, &trace) => {
                    (*progress, RowsState::Incomplete)
                }
                Some(base) => (base.progress, base.rows),
                None => (*progress, RowsState::AtUnknownIndex),
            };
            let replica = SalvagedReplica {
                base,
                rows,
                lost_after_append: self.lost - trace.lost_at_append.max(self.lost_at_log_flush),
                is_progress_current: trace.lost_at_progress == self.lost,
                records: trace.records,
                is_flushed_log_obsolete: trace.is_flushed_log_obsolete,
            };
            salvaged.insert(partition, replica);
        }

        Ok(Salvage {
            replicas: salvaged,
            has_holes: self.lost > 0,
            applied_before: self.applied_before.unwrap_or_default(),
            appended_after: self.appended_after,
        })
    }

    fn note_hole(&mut self, hole: Hole) -> io::Result<()> {
        // A hole that spans a flush loses batches on both sides of it.
        let spanned = hole.first_log + 1..=hole.last_log;
        let flushes = self.flushed.first_logs().into_iter().filter(|log| spanned.contains(log));

        for log in [hole.first_log].into_iter().chain(flushes) {
            self.reach(log)?;
            if self.applied_before.is_none() {
                self.applied_before = Some(self.applied_indexes());
            }
            if self.cut.is_none() && log >= self.flushed.first_log(Family::Data) {
                self.cut = Some(Cut { log, sequence: hole.sequence });
                self.take_bases();
            }

            self.lost += hole.batches;
            if log < self.flushed.first_log(Family::Log) {
                self.lost_at_log_flush = self.lost;
            }
        }

        self.appended_after.clear();
        Ok(())
    }

    fn applied_indexes(&self) -> BTreeMap<PartitionId, LogIndex> {
        let applied = |(partition, trace): (&PartitionId, &Trace)| {
            Some((*partition, trace.progress?.applied.index))
        };
        self.traces.iter().filter_map(applied).collect()
    }

    /// Records the progress that belongs to the rows written so far.
    fn take_bases(&mut self) {
        for trace in self.traces.values_mut() {
            let is_current = trace.lost_at_progress == self.lost;
            trace.take_base(if is_current { RowsState::AtBase } else { RowsState::AtLeastBase });
        }
    }

    /// Takes the flushed rows of `meta` into account, once the scan has passed their files.
    fn reach(&mut self, log: u64) -> io::Result<()> {
        let first_log = self.flushed.first_log(Family::Meta);
        let Some(replicas) = self.flushed_replicas.take_if(|_| log >= first_log) else {
            return Ok(());
        };

        let unchanged = self.cut.map(|cut| self.unchanged_since(cut)).unwrap_or_default();
        let mut writes = WriteBatch::default();
        for (partition, (record, progress)) in replicas {
            self.trace(partition).note_record(record);
            self.note_progress(partition, progress, first_log, &mut writes);
            if unchanged.contains(&partition) {
                self.trace(partition).take_base(RowsState::AtBase);
            }
        }
        self.write(writes)
    }

    /// Returns the partitions whose flushed progress was written before the cut.
    fn unchanged_since(&self, cut: Cut) -> BTreeSet<PartitionId> {
        // A compaction resets sequence numbers to 0. All files share one series of file numbers.
        let is_older = |name: &str| {
            let number = name.trim_start_matches('/').trim_end_matches(".sst");
            number.parse::<u64>().is_ok_and(|number| number < cut.log)
        };
        let was_compacted_before = self.db.live_files().is_ok_and(|mut files| {
            files.retain(|it| it.column_family_name == Family::Meta.name() && it.level > 0);
            files.iter().all(|it| is_older(&it.name))
        });

        let mut sequences = BTreeMap::new();
        let meta = family_of(self.db, Family::Meta);
        inspect::visit_family_versions(self.db, meta, &[], DeletedRanges::Skip, &mut |version| {
            if let Some(MetaKey::Progress(group)) = keys::parse_meta(version.key) {
                sequences.entry(group).or_insert(version.sequence);
            }
            true
        });

        sequences.retain(|_, sequence| match *sequence {
            0 => was_compacted_before,
            sequence => Some(sequence) < cut.sequence,
        });
        sequences.into_keys().filter_map(GroupId::partition).collect()
    }

    fn replay(&mut self, log: u64, batch: &Batch<'_>) -> io::Result<()> {
        self.reach(log)?;

        // The progress comes first, because it dates the batch's rows.
        let mut writes = WriteBatch::default();
        for operation in batch.of(Family::Meta) {
            self.note_meta(operation, log, &mut writes)?;
            self.copy_unless_flushed(operation, log, &mut writes);
        }
        for operation in batch.of(Family::Log) {
            self.keep_entry(operation, batch.sequence, &mut writes);
        }
        for operation in batch.of(Family::Data) {
            self.note_row(operation, &mut writes);
            if self.cut.is_none() {
                self.copy_unless_flushed(operation, log, &mut writes);
            }
        }
        self.write(writes)
    }

    fn note_meta(
        &mut self,
        Operation { key, change, .. }: Operation<'_>,
        log: u64,
        writes: &mut WriteBatch,
    ) -> io::Result<()> {
        let (group, is_record) = match keys::parse_meta(key) {
            Some(MetaKey::Replica(group)) => (group, true),
            Some(MetaKey::Progress(group)) => (group, false),
            Some(_) | None => return Ok(()),
        };
        let Some(partition) = group.partition() else { return Ok(()) };

        match change {
            Change::Put(value) if is_record => {
                let record = codec::decode(key, value).map_err(io::Error::other)?;
                self.trace(partition).note_record(record);
            }
            Change::Put(value) => {
                let progress = codec::decode(key, value).map_err(io::Error::other)?;
                self.note_progress(partition, progress, log, writes);
            }
            Change::Delete | Change::DeleteUntil(_) => {
                self.forget(partition, log, writes);
                self.trace(partition).records.clear();
            }
        }
        Ok(())
    }

    fn note_progress(
        &mut self,
        partition: PartitionId,
        progress: Progress,
        log: u64,
        writes: &mut WriteBatch,
    ) {
        let previous = self.trace(partition).progress;
        if previous.is_some_and(|previous| previous.applied.index > progress.applied.index) {
            self.forget(partition, log, writes);
        }

        let lost = self.lost;
        let trace = self.trace(partition);
        trace.progress = Some(progress);
        trace.lost_at_progress = lost;

        // Until a generation applies its first entry, it has only ingested rows, which are not in
        // the WAL. So no earlier hole affects it.
        if trace.records.last().is_some_and(|record| record.is_at_snapshot(progress.applied)) {
            trace.take_base(RowsState::AtBase);
        }
    }

    /// Drops the writes of a replica that was removed or wiped. They may be of another history.
    fn forget(&mut self, partition: PartitionId, log: u64, writes: &mut WriteBatch) {
        let entries = keys::log_of(GroupId::of_partition(partition));
        let rows = keys::partitions_range(partition, partition);
        for range in [tagged(TAG_ENTRY, &entries), tagged(TAG_ROW, &rows)] {
            writes.delete_range(range.from, range.to);
        }

        let is_unflushed = log >= self.flushed.first_log(Family::Log);
        let trace = self.trace(partition);
        trace.records.drain(..trace.records.len().saturating_sub(1));
        trace.progress = None;
        trace.base = None;
        trace.is_flushed_log_obsolete |= is_unflushed;
    }

    /// Keeps an appended entry, even if it is truncated or overwritten later.
    fn keep_entry(&mut self, operation: Operation<'_>, sequence: u64, writes: &mut WriteBatch) {
        let Change::Put(entry) = operation.change else { return };
        let Some((group, index)) = keys::parse_log(operation.key) else { return };
        let Some(partition) = group.partition() else { return };

        self.trace(partition).lost_at_append = self.lost;
        self.appended_after.entry(partition).or_insert(index);

        let is_after_cut = u8::from(self.cut.is_some());
        let key = [&[TAG_ENTRY], operation.key, &[is_after_cut], &sequence.to_be_bytes()].concat();
        writes.put(key, entry);
    }

    fn note_row(&mut self, operation: Operation<'_>, writes: &mut WriteBatch) {
        let Some((partition, generation, _)) = keys::parse_data(operation.key) else { return };
        let generation = generation.without_system();
        let is_after_cut = self.cut.is_some();
        let trace = self.trace(partition);

        let (exists, row) = match operation.change {
            Change::Put(row) => (true, row),
            Change::Delete => (false, &[][..]),
            Change::DeleteUntil(_) => {
                let is_sweep = bucket_prefix(operation.key).is_none();
                trace.swept.extend((is_after_cut && is_sweep).then_some(generation));
                return;
            }
        };
        trace.generation = trace.generation.max(Some(generation));

        if let Some(progress) = trace.progress.filter(|_| is_after_cut) {
            let applied = progress.applied.index.get().to_le_bytes();
            let value = [&applied[..], &[u8::from(exists)], row].concat();
            writes.put([&[TAG_ROW], operation.key].concat(), value);
        }
    }

    fn copy_unless_flushed(&self, operation: Operation<'_>, log: u64, writes: &mut WriteBatch) {
        if log < self.flushed.first_log(operation.family) {
            return;
        }
        let family = family_of(self.db, operation.family);
        match operation.change {
            Change::Put(value) => writes.put_cf(family, operation.key, value),
            Change::Delete => writes.delete_cf(family, operation.key),
            Change::DeleteUntil(end) => writes.delete_range_cf(family, operation.key, end),
        }
    }

    /// Returns whether the record's generation may have been replaced. Its table files are then
    /// dropped in the manifest, where no cut of the WAL brings them back.
    fn may_be_swept(&self, partition: PartitionId, record: &ReplicaRecord, trace: &Trace) -> bool {
        let has_rows_after = |generation: Generation, last: Generation| {
            let from = keys::data_successor(partition, generation).to_vec();
            let to = keys::data_prefix(partition, last).to_vec();
            let rows = scan_range(self.db, Family::Data, KeyRange { from, to });
            rows.valid() || rows.status().is_err()
        };
        let current = record.generation;
        let has_successor = || {
            has_rows_after(current, Generation(0).system())
                || has_rows_after(current.system(), Generation(u64::MAX))
        };

        trace.swept.contains(&current)
            || trace.generation > Some(current)
            || (self.lost > 0 && has_successor())
    }

    fn trace(&mut self, partition: PartitionId) -> &mut Trace {
        self.traces.entry(partition).or_default()
    }

    fn write(&self, writes: WriteBatch) -> io::Result<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(writes, &options).map_err(io::Error::other)
    }
}

impl Trace {
    fn note_record(&mut self, record: ReplicaRecord) {
        self.generation = self.generation.max(Some(record.generation));

        // The first version with a term also has the term before it.
        let has_same_term = |it: &ReplicaRecord| it.terms.last() == record.terms.last();
        if self.records.last_chunk::<2>().is_some_and(|last| last.iter().all(has_same_term)) {
            self.records.pop();
        }
        self.records.push(record);
    }

    fn take_base(&mut self, rows: RowsState) {
        let generation = self.generation;
        self.base = self.progress.map(|progress| Base { progress, generation, rows });
    }

    /// Returns the base, if it describes the generation of `record`.
    fn base_for(&self, record: &ReplicaRecord) -> Option<Base> {
        self.base.filter(|base| {
            let applied = base.progress.applied.index;
            // A snapshot after the base would have truncated the log beyond it.
            let is_same_generation =
                base.generation == Some(record.generation) || record.truncated.index <= applied;
            applied > LogIndex(0) && is_same_generation
        })
    }
}

/// Returns the range that has the keys of `range` behind a tag.
pub(super) fn tagged(tag: u8, range: &KeyRange) -> KeyRange {
    KeyRange { from: [&[tag], &range.from[..]].concat(), to: [&[tag], &range.to[..]].concat() }
}
