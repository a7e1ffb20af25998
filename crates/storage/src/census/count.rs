//! Counts one replica, and reads no more than an allowance of its table files.
//!
//! A small replica is read whole. Of a larger one, short runs of rows are read, and each run stands for
//! the unread gap behind it, in proportion to their table bytes. The gap that seems largest is split where
//! its keys first differ, and both halves get a run. A prefix with unusual rows, such as a few large values
//! among millions of small ones, is thus found after a few splits.

use std::time::Instant;

use super::scale;
use super::sketch::KeySketch;
use super::tally::{Tallier, Tally};
use crate::database::Database;
use crate::inspect::KeyVersion;
use crate::keys::{DATA_PREFIX_BYTES, Family, KeyRange};
use crate::read_point::peek_options;
use crate::sample::{read_blob, read_run};

/// The table bytes of a run. RocksDB knows them only to a block.
pub(super) const RUN_BYTES: u64 = 128 << 10;
/// The clock and the length of a run are checked after this many bytes of rows.
const CHECK_BYTES: u64 = 32 << 10;
/// The search for the last key of a gap gives up after this many deleted keys.
const TOMBSTONES_MAX: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Progress {
    Finished(Tally),
    OutOfTime,
    Failed,
}

/// A count in progress.
#[derive(Debug)]
pub(super) struct Count {
    /// The sum of the finished runs.
    read: Tally,
    runs: Vec<Run>,
    gaps: Vec<Gap>,
    splits_left: u64,
    blobs: BlobSample,
    /// The keys that were read.
    pub keys: KeySketch,
}

#[derive(Debug)]
struct Run {
    start: Vec<u8>,
    rest: KeyRange,
    /// Whether the run ends after [`RUN_BYTES`].
    is_sample: bool,
    tallier: Tallier,
}

#[derive(Debug)]
struct Gap {
    range: KeyRange,
    table_bytes: u64,
    estimate: Tally,
}

/// A blob's reference has only its compressed size, so a few blobs are read for the compression ratio.
#[derive(Debug, Default)]
struct BlobSample {
    seen: u64,
    bytes: u64,
    stored: u64,
    stored_max: u64,
}

#[derive(Clone, Copy, Debug)]
enum RunEnd {
    RangeEnded,
    /// The run has read this many table bytes.
    LongEnough(u64),
    OutOfTime,
    Failed,
}

impl Count {
    pub fn new(database: &Database, range: KeyRange, allowance: u64) -> Self {
        let is_sample = database.table_bytes(Family::Data, &range) > allowance;

        Self {
            read: Tally::default(),
            runs: vec![Run::new(range, is_sample)],
            gaps: Vec::new(),
            splits_left: allowance / (2 * RUN_BYTES),
            blobs: BlobSample { stored_max: allowance / 4, ..BlobSample::default() },
            keys: KeySketch::default(),
        }
    }

    /// Returns whether some rows were not read.
    pub fn is_sampled(&self) -> bool {
        !self.gaps.is_empty()
    }

    /// Returns the ranges that the count has not read.
    pub fn unread(&self) -> Vec<KeyRange> {
        let of_runs = self.runs.iter().map(|run| &run.rest);
        let of_gaps = self.gaps.iter().map(|gap| &gap.range);
        of_runs.chain(of_gaps).cloned().collect()
    }

    /// Continues the count until `until`.
    pub fn resume(&mut self, database: &Database, until: Instant) -> Progress {
        while let Some(mut run) = self.runs.pop() {
            match run.resume(database, &mut self.blobs, &mut self.keys, until) {
                RunEnd::RangeEnded => self.read = self.read.plus(run.tallier.finish()),
                RunEnd::LongEnough(run_bytes) => self.add_gap(database, run, run_bytes),
                RunEnd::OutOfTime => {
                    self.runs.push(run);
                    return Progress::OutOfTime;
                }
                RunEnd::Failed => return Progress::Failed,
            }

            if self.runs.is_empty() && self.splits_left > 0 {
                self.split_largest_gap(database);
            }
            if !self.runs.is_empty() && Instant::now() >= until {
                return Progress::OutOfTime;
            }
        }

        Progress::Finished(self.gaps.iter().map(|gap| gap.estimate).fold(self.read, Tally::plus))
    }

    fn add_gap(&mut self, database: &Database, run: Run, run_bytes: u64) {
        let tally = run.tallier.finish();
        self.read = self.read.plus(tally);

        let table_bytes = database.table_bytes(Family::Data, &run.rest);
        self.gaps.push(Gap {
            range: run.rest,
            table_bytes,
            estimate: tally.scaled(table_bytes, run_bytes),
        });
    }

    fn split_largest_gap(&mut self, database: &Database) {
        // A run through garbage makes its gap seem smaller than its files.
        self.gaps.sort_by_key(|gap| gap.estimate.stored.max(gap.table_bytes));
        let Some(Gap { mut range, .. }) = self.gaps.pop() else { return };
        self.splits_left -= 1;

        if let Some(middle) =
            last_key(database, &range).and_then(|last| key_between(&range.from, &last))
        {
            let to = std::mem::replace(&mut range.to, middle.clone());
            self.runs.push(Run::new(KeyRange { from: middle, to }, true));
        }
        self.runs.push(Run::new(range, true));
    }
}

impl Run {
    fn new(range: KeyRange, is_sample: bool) -> Self {
        Self { start: range.from.clone(), rest: range, is_sample, tallier: Tallier::default() }
    }

    fn resume(
        &mut self,
        database: &Database,
        blobs: &mut BlobSample,
        keys: &mut KeySketch,
        until: Instant,
    ) -> RunEnd {
        let mut end = RunEnd::RangeEnded;
        let mut checked_bytes = 0;

        let rest = read_run(database, self.rest.clone(), |version, row_bytes| {
            if row_bytes - checked_bytes >= CHECK_BYTES {
                checked_bytes = row_bytes;
                if let Some(reason) = self.reason_to_stop(database, version.key, until) {
                    end = reason;
                    return false;
                }
            }
            if version.is_tombstone {
                return true;
            }

            let key = &version.key[DATA_PREFIX_BYTES..];
            keys.add(key);
            if version.blob_bytes > 0 {
                self.tallier.add_blob(
                    key,
                    blobs.uncompressed_bytes(database, version),
                    version.blob_bytes,
                );
            } else {
                self.tallier.add(key, version.value);
            }
            true
        });

        let Some(rest) = rest else { return RunEnd::Failed };
        self.rest = rest;
        end
    }

    fn reason_to_stop(&self, database: &Database, next: &[u8], until: Instant) -> Option<RunEnd> {
        if self.is_sample {
            let read = KeyRange { from: self.start.clone(), to: next.to_vec() };
            let run_bytes = database.table_bytes(Family::Data, &read);
            if run_bytes >= RUN_BYTES {
                return Some(RunEnd::LongEnough(run_bytes));
            }
        }

        (Instant::now() >= until).then_some(RunEnd::OutOfTime)
    }
}

impl BlobSample {
    fn uncompressed_bytes(&mut self, database: &Database, version: KeyVersion<'_>) -> u64 {
        self.seen += 1;

        let is_due = self.seen.is_power_of_two() && self.stored < self.stored_max;
        if is_due && let Some(record) = read_blob(database, version.key) {
            self.bytes += record.len() as u64;
            self.stored += version.blob_bytes;
            return record.len() as u64;
        }

        scale(version.blob_bytes, self.bytes, self.stored).max(version.blob_bytes)
    }
}

fn last_key(database: &Database, range: &KeyRange) -> Option<Vec<u8>> {
    let mut options = peek_options(range.clone());
    options.set_max_skippable_internal_keys(TOMBSTONES_MAX);

    let mut rows = database.inner.db.raw_iterator_cf_opt(database.family(Family::Data), options);
    rows.seek_to_last();
    rows.key().map(<[u8]>::to_vec)
}

/// Returns a key above `first` and at most `last`, halfway between them in their first differing byte.
fn key_between(first: &[u8], last: &[u8]) -> Option<Vec<u8>> {
    let shared = first.iter().zip(last).take_while(|(one, other)| one == other).count();
    let high = *last.get(shared)?;
    let low = first.get(shared).copied().unwrap_or(0);

    Some([&last[..shared], &[high - high.checked_sub(low)? / 2]].concat())
}
