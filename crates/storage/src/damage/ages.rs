//! Samples how far each replica had applied its log, to tell which writes a data file can hold.
//!
//! A file has no write that follows a later sample, and none that precedes an earlier sample. That tells
//! a rebuild which other replicas have the rows of an unreadable file, and which files it can ignore.
//! Each sample is one `meta` row (`docs/data-layout.md`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvcore::storage::Progress;
use kvcore::{Generation, GroupId, LogIndex, ReplicaId};
use raft::eraftpb::EntryType;
use serde::{Deserialize, Serialize};

use super::rewrite_record::RewriteRecord;
use crate::codec;
use crate::database::Database;
use crate::error::StorageError;
use crate::internals::Files;
use crate::keys::{self, Family};
use crate::read_point::peek_options;

/// Older rows are kept further apart. A missing row only widens the bounds of a file.
const ROWS_MAX: usize = 32;
/// The samples that are kept in memory. They must reach back to the start of a flush.
const RECENT_MAX: usize = 8;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A node with many replicas samples less often.
const REPLICAS_PER_INTERVAL: usize = 128;
/// Each election appends one empty entry.
const EMPTY_ENTRIES_MAX: usize = 16;

/// One generation of a replica.
pub(super) type AgedReplica = (GroupId, ReplicaId, Generation);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Sample {
    /// The files up to this number have no write after `applied`.
    newest_file: u64,
    applied: BTreeMap<AgedReplica, LogIndex>,
    /// The writes up to `applied` have no later sequence number.
    sequence: u64,
}

/// What is stored about the ages of files.
#[derive(Debug)]
pub(crate) struct Ages {
    /// Oldest first.
    samples: Vec<Sample>,
    rewrites: Option<RewriteRecord>,
}

impl Ages {
    pub fn load(files: Files<'_>) -> Result<Self, StorageError> {
        let options = peek_options(keys::all_file_ages());
        let mut rows = files.0.raw_iterator_cf_opt(files.family(Family::Meta), options);
        rows.seek_to_first();

        let mut samples = Vec::new();
        while let Some((key, value)) = rows.item() {
            samples.push(codec::decode(key, value)?);
            rows.next();
        }
        rows.status().map_err(StorageError::engine("reading the ages of files"))?;
        Ok(Self { samples, rewrites: RewriteRecord::load(files)? })
    }

    /// Ignores the record of rewrites, because the store may have lost a change of it.
    pub fn distrust_rewrite_record(&mut self) {
        self.rewrites = None;
    }

    /// Returns an index after which no write of a replica went into a file, if one is known.
    pub(super) fn written_through(&self, file: u64, replica: AgedReplica) -> Option<LogIndex> {
        let later = self.samples.iter().filter(|sample| sample.newest_file >= file);
        later.filter_map(|sample| sample.applied.get(&replica).copied()).min()
    }

    /// Returns a sequence number by which a replica had stored the current version of every row that no
    /// entry after `index` has changed, if one is known.
    pub(super) fn sequence_after(&self, index: LogIndex, replica: AgedReplica) -> Option<u64> {
        let has_applied = |sample: &&Sample| sample.applied.get(&replica) >= Some(&index);
        let applied_at = self.samples.iter().find(has_applied)?.sequence;
        let (group, ..) = replica;
        let rewritten_at = self.rewrites.as_ref()?.through(group.partition()?);
        Some(applied_at.max(rewritten_at))
    }

    /// Returns whether a sample bounds no further file of any replica.
    fn cover(&self, sample: &Sample) -> bool {
        let mut replicas = sample.applied.keys();
        replicas.all(|replica| self.written_through(sample.newest_file, *replica).is_some())
    }
}

/// Stores samples from just before and after each change of the data files.
#[derive(Debug, Default)]
pub(super) struct AgeSampler {
    recent: VecDeque<Sample>,
    next_at: Option<Instant>,
}

impl Database {
    /// Keeps the stored samples current. Call it a few times a second.
    pub(crate) fn track_ages(&self, now: Instant) -> Result<(), StorageError> {
        self.store_rewrite_record()?;
        self.inner.damage.sampler.lock().step(self, now)
    }
}

impl AgeSampler {
    fn step(&mut self, database: &Database, now: Instant) -> Result<(), StorageError> {
        if database.inner.damage.are_ages_outdated.swap(false, Ordering::Relaxed) {
            self.store_last_flushed(database)?;
            database.record_file_ages()?;
        }

        let sampled_sequence = self.recent.back().map(|sample| sample.sequence);
        let has_written = sampled_sequence != Some(database.inner.db.latest_sequence_number());
        if has_written && self.next_at.is_none_or(|next_at| next_at <= now) {
            let sample = database.sample_ages()?;
            let intervals = sample.applied.len().div_ceil(REPLICAS_PER_INTERVAL);
            self.next_at = Some(now + SAMPLE_INTERVAL.mul_f64(intervals as f64));
            if self.recent.len() == RECENT_MAX {
                self.recent.pop_front();
            }
            self.recent.push_back(sample);
        }
        Ok(())
    }

    /// Stores the newest sample that precedes all writes in the memtables, and so in future files.
    fn store_last_flushed(&mut self, database: &Database) -> Result<(), StorageError> {
        let files = database.live_files().into_iter().filter(|file| file.family == Family::Data);
        let flushed = files.map(|file| file.last_sequence).max().unwrap_or(0);
        let count = self.recent.partition_point(|sample| sample.sequence <= flushed);
        match self.recent.drain(..count).next_back() {
            Some(sample) => database.store_sample(&Ages::load(database.files())?, &sample),
            None => Ok(()),
        }
    }
}

impl Database {
    /// Records the applied indexes for the files that exist now.
    pub(crate) fn record_file_ages(&self) -> Result<(), StorageError> {
        self.store_rewrite_record()?;

        let ages = Ages::load(self.files())?;
        let mut sample = self.sample_ages()?;
        if sample.newest_file == 0 || ages.cover(&sample) {
            return Ok(());
        }

        for ((group, ..), applied) in &mut sample.applied {
            *applied = self.before_empty_entries(*group, *applied);
        }
        self.store_sample(&ages, &sample)
    }

    /// Reads the fields in the order that makes their bounds hold during concurrent writes.
    fn sample_ages(&self) -> Result<Sample, StorageError> {
        let newest_file = self.newest_data_file();

        let mut applied = BTreeMap::new();
        for (group, record) in self.replica_records() {
            let key = keys::progress(group);
            let row = self.inner.db.get_pinned_cf(self.family(Family::Meta), key);
            if let Some(row) = row.map_err(StorageError::engine("reading a replica's state"))? {
                let progress: Progress = codec::decode(&key, &row)?;
                applied.insert((group, record.replica, record.generation), progress.applied.index);
            }
        }

        let sequence = self.inner.db.latest_sequence_number();
        Ok(Sample { newest_file, applied, sequence })
    }

    /// Steps back over the empty entries of elections. Replicas that stop one after another then record
    /// the same index for the same rows.
    fn before_empty_entries(&self, group: GroupId, applied: LogIndex) -> LogIndex {
        let is_empty = |index: &u64| {
            let index = LogIndex(*index);
            let row =
                self.inner.db.get_pinned_cf(self.family(Family::Log), keys::log(group, index));
            let entry = row.ok().flatten().map(|row| codec::decode_entry(group, index, &row));
            entry.and_then(Result::ok).is_some_and(|entry| {
                entry.get_entry_type() == EntryType::EntryNormal && entry.data.is_empty()
            })
        };

        let empty = (1..=applied.get()).rev().take(EMPTY_ENTRIES_MAX).take_while(is_empty);
        LogIndex(applied.get() - empty.count() as u64)
    }

    fn store_sample(&self, stored: &Ages, sample: &Sample) -> Result<(), StorageError> {
        let meta = self.family(Family::Meta);
        let mut batch = rocksdb::WriteBatch::default();
        let sequences: Vec<u64> = stored.samples.iter().map(|sample| sample.sequence).collect();
        if let Some(dropped) = least_useful(&sequences) {
            batch.delete_cf(meta, keys::file_ages(dropped));
        }
        batch.put_cf(meta, keys::file_ages(sample.sequence), kvcore::codec::encode(sample));

        let written = self.inner.db.write_opt(batch, &self.inner.write);
        written.map_err(StorageError::engine("recording the ages of files"))
    }
}

/// If there are too many rows, returns the one whose neighbours are closest, relative to their age.
fn least_useful(sequences: &[u64]) -> Option<u64> {
    let newest = sequences.last().filter(|_| sequences.len() >= ROWS_MAX)?;
    let relative_gap = |rows: &&[u64]| 1024 * (rows[2] - rows[0]) / (newest - rows[0]);
    sequences.windows(3).min_by_key(relative_gap).map(|rows| rows[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_kept_further_apart_the_older_they_are() {
        let mut files = Vec::new();
        for file in 1..=10_000 {
            let dropped = least_useful(&files);
            files.retain(|kept| Some(*kept) != dropped);
            files.push(file);
        }

        assert_eq!(files.len(), ROWS_MAX);
        let ages: Vec<u64> = files.iter().map(|file| 10_001 - file).collect();
        assert!(ages.windows(2).all(|pair| pair[0] <= 4 * pair[1]), "{ages:?}");
    }
}
