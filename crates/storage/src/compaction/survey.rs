//! Compares the data on disk with the live data, and finds the ranges that are worth compacting.
//!
//! RocksDB detects that a value is garbage only when a compaction merges it with a newer version or
//! a deletion. Until then a small row can shadow any amount of garbage. A survey scans all versions
//! of all keys, without reading blobs, and sums live and garbage bytes. It runs after startup and
//! after writes, within a bounded share of the time. It skips an intact store with a single sorted
//! run, and it writes nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvcore::Generation;
use placement::PartitionId;

use super::conditions::{Load, Space};
use super::fenced::HeldRows;
use super::{LEVELS, slice_bytes};
use crate::buckets::{bucket_prefix, bucket_range};
use crate::database::Database;
use crate::inspect::{self, DeletedRanges, KeyVersion};
use crate::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};

/// Minimum garbage for compacting a slice. The second limit applies while clients write and the
/// disk has enough space.
const GARBAGE_BYTES_MIN: u64 = 8 << 20;
const BUSY_GARBAGE_BYTES_MIN: u64 = 64 << 20;
/// Bytes scanned per iterator. Bounded because an iterator pins the files and memtables that it
/// reads.
const BATCH_BYTES: u64 = 4 << 20;
/// A call returns after this time, so that other compactions get their turn.
const CALL_MAX: Duration = Duration::from_secs(1);
/// Surveys use `1 / share` of the time, with one share while clients write and another on an idle
/// node.
const BUSY_TIME_SHARE: u32 = 400;
const IDLE_TIME_SHARE: u32 = 100;
/// The maximum time budget that an idle node can accumulate.
const BUDGET_MAX: Duration = Duration::from_secs(30);
/// The minimum interval between the starts of two passes, unless the second is urgent.
const PASS_INTERVAL: Duration = Duration::from_secs(5);
/// A pass is urgent once large values have taken a quarter of the headroom, and at least this much.
const URGENT_BYTES_MIN: u64 = 16 << 20;

/// Schedules and runs the passes over the data.
#[derive(Debug)]
pub(super) struct Survey {
    pass: Option<Pass>,
    last: Option<Coverage>,
    next_pass: Instant,
    /// The total bytes of large values written when the last pass started.
    large_bytes: u64,
    /// When the time spent will have been paid back, while clients write and on an idle node.
    busy_paid_at: Instant,
    idle_paid_at: Instant,
    /// The smallest amount of free space that a postponed finding needs.
    space_needed: Option<u64>,
}

/// The state of the store that a pass has covered.
#[derive(Clone, Copy, Debug)]
struct Coverage {
    /// The total rows written when the pass started.
    rows: u64,
    /// Whether the lower thresholds were applied to all slices.
    is_strict: bool,
    /// The pins that prevented garbage from being reclaimed, if any.
    pinned_by: Option<Pins>,
}

/// Conditions that keep garbage on disk even through a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pins {
    /// The sequence number of the oldest read point.
    oldest_reader: Option<u64>,
    has_pending_sweeps: bool,
    damaged_files: usize,
    /// How many of those files hold back only the generations that need them.
    shadowed_files: usize,
}

#[derive(Debug)]
struct Pass {
    coverage: Coverage,
    is_urgent: bool,
    current: BTreeMap<PartitionId, Generation>,
    /// The start of the current slice, and the next key to visit.
    from: Vec<u8>,
    next: Vec<u8>,
    tally: Tally,
}

/// Byte counts of one slice.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    scanned: u64,
    live_tables: u64,
    live_blobs: u64,
    garbage: u64,
    /// The pins that kept garbage on disk. Pinned garbage counts as live.
    pinned_by: Option<Pins>,
}

/// A range that is worth a compaction.
#[derive(Debug)]
pub(super) struct Finding {
    pub range: KeyRange,
    /// An upper bound on the bytes that the compaction writes.
    pub live_table_bytes: u64,
}

impl Survey {
    pub fn new(now: Instant) -> Self {
        Self {
            pass: None,
            last: None,
            next_pass: now,
            large_bytes: 0,
            busy_paid_at: now,
            idle_paid_at: now,
            space_needed: None,
        }
    }

    /// Continues the survey until its time budget is used up or it finds a range.
    pub fn step(
        &mut self,
        database: &Database,
        load: Load,
        space: Space,
        now: Instant,
    ) -> Option<Finding> {
        let grown = database.written().large_bytes - self.large_bytes;
        let has_grown = grown >= (space.headroom / 4).max(URGENT_BYTES_MIN);
        let is_urgent = has_grown || space.headroom == 0;
        let is_strict = is_urgent || space.is_short || load != Load::Busy;

        if self.pass.is_none() && self.space_needed.is_some_and(|needed| space.available >= needed)
        {
            self.space_needed = None;
            self.last = None;
        }
        if self.pass.is_none() && (has_grown || now >= self.next_pass) {
            self.start_pass(database, is_strict, now);
        }

        let started = Instant::now();
        while started.elapsed() < CALL_MAX && !database.is_stopping() {
            let pass = self.pass.as_mut()?;
            pass.is_urgent |= is_urgent;

            let batch_started = Instant::now();
            let (paid_at, share, budget) = match load {
                Load::Idle => (&mut self.idle_paid_at, IDLE_TIME_SHARE, BUDGET_MAX),
                Load::Quiet | Load::Busy => {
                    (&mut self.busy_paid_at, BUSY_TIME_SHARE, Duration::ZERO)
                }
            };
            if !pass.is_urgent && *paid_at > now + budget * share {
                return None;
            }

            let is_strict = is_strict || pass.is_urgent;
            let (finding, has_ended) = pass.advance(database, is_strict);
            if finding.is_some() {
                // A survey that finds garbage is not charged for its time.
                *paid_at = now;
            } else if !pass.is_urgent {
                *paid_at = now.max(*paid_at) + batch_started.elapsed() * share;
            }

            if has_ended {
                self.last = self.pass.take().map(|pass| pass.coverage);
            }
            if finding.is_some() {
                return finding;
            }
        }
        None
    }

    /// Repeats the pass once there is enough free space for a finding. The current pass continues,
    /// because a later range may need less.
    pub fn postpone(&mut self, needed: u64) {
        self.space_needed = Some(self.space_needed.map_or(needed, |it| it.min(needed)));
    }

    /// Discards the current counts, because all data has just been compacted.
    pub fn reset_after_compaction(&mut self, database: &Database) {
        self.large_bytes = database.written().large_bytes;
        if self.pass.is_some() {
            self.pass = None;
            self.last = None;
        }
    }

    /// Starts a pass if it could find something that the last pass did not.
    fn start_pass(&mut self, database: &Database, is_strict: bool, now: Instant) {
        let written = database.written();
        let is_covered = |last: Coverage| {
            last.rows == written.rows
                && (last.is_strict || !is_strict)
                && last.pinned_by.is_none_or(|pins| pins == Pins::of(database))
        };
        self.large_bytes = written.large_bytes;
        if self.last.is_some_and(is_covered) {
            return;
        }
        self.next_pass = now + PASS_INTERVAL;
        let coverage = Coverage { rows: written.rows, is_strict: true, pinned_by: None };
        // A single run can have versions that were kept for a read point. RocksDB compacts those when
        // the read point ends, unless its compactions are paused.
        if sorted_runs(database) <= 1 && !database.is_fenced(Family::Data) {
            self.last = Some(coverage);
            return;
        }
        let from = keys::everything().from;
        self.pass = Some(Pass {
            coverage,
            is_urgent: false,
            current: database.generations().into_iter().collect(),
            next: from.clone(),
            from,
            tally: Tally::default(),
        });
    }
}

impl Pass {
    /// Scans one batch. Returns the slice that the batch completes, if it is worth compacting, and
    /// whether the pass has ended.
    fn advance(&mut self, database: &Database, is_strict: bool) -> (Option<Finding>, bool) {
        let pins = Pins::of(database);
        let held = HeldRows::of(database);
        let tally = &mut self.tally;
        let current = &self.current;
        let stop_at = tally.scanned + BATCH_BYTES;

        let mut key = Vec::<u8>::new();
        let mut newer = None;
        let mut is_swept = false;
        let mut next = None;
        let is_readable =
            inspect::visit_versions(database, &self.next, DeletedRanges::Visit, &mut |version| {
                if version.key != key.as_slice() {
                    if tally.scanned >= stop_at {
                        next = Some(version.key.to_vec());
                        return false;
                    }
                    if sweep_prefix(version.key) != sweep_prefix(&key) {
                        is_swept = has_been_swept(database, current, version.key);
                    }
                    key.clear();
                    key.extend_from_slice(version.key);
                    newer = None;
                }

                let newer_sequence = newer.replace(version.sequence);
                match held.contains(&version) {
                    true => tally.add_held(version, pins),
                    false => tally.add(version, newer_sequence, is_swept, pins),
                }
                true
            });

        if !is_readable {
            if !database.has_damage() {
                // A compaction must not hit the corruption. Reads and scrubs report it.
                return (None, true);
            }
            // Compactions avoid the damaged file, so the later partitions count.
            let failed_at = key.max(self.next.clone());
            let start =
                |partition: &PartitionId| keys::partitions_range(*partition, *partition).from;
            next = self.current.keys().map(start).find(|start| *start > failed_at);
            self.tally.pinned_by.get_or_insert(pins);
        }

        let has_ended = next.is_none();
        self.next = next.unwrap_or_else(|| keys::everything().to);
        if !has_ended && self.tally.scanned < slice_bytes(database) {
            return (None, false);
        }

        let tally = std::mem::take(&mut self.tally);
        let from = std::mem::replace(&mut self.from, self.next.clone());
        self.coverage.is_strict &= is_strict;
        self.coverage.pinned_by = self.coverage.pinned_by.or(tally.pinned_by);

        let range = KeyRange { from, to: self.next.clone() };
        let finding = Finding { range, live_table_bytes: tally.live_tables };
        (tally.is_worth_compacting(is_strict).then_some(finding), has_ended)
    }
}

impl Tally {
    /// Counts a version. `newer` is the sequence number of the version that replaced it.
    fn add(&mut self, version: KeyVersion<'_>, newer: Option<u64>, is_swept: bool, pins: Pins) {
        self.scanned += version.table_bytes;
        let obsolete_at = newer.or(version.is_tombstone.then_some(version.sequence));
        let is_pinned = match is_swept {
            true => pins.has_pending_sweeps || pins.oldest_reader.is_some(),
            false => obsolete_at
                .zip(pins.oldest_reader)
                .is_some_and(|(obsolete_at, reader)| reader < obsolete_at),
        };
        if !is_pinned && (is_swept || obsolete_at.is_some()) {
            self.garbage += version.table_bytes + version.blob_bytes;
            return;
        }
        self.live_tables += version.table_bytes;
        self.live_blobs += version.blob_bytes;
        if is_pinned {
            self.pinned_by.get_or_insert(pins);
        }
    }

    /// Counts a version that a damaged file keeps on disk.
    fn add_held(&mut self, version: KeyVersion<'_>, pins: Pins) {
        self.scanned += version.table_bytes;
        self.pinned_by.get_or_insert(pins);
    }

    /// A compaction rewrites the live rows of the table files, but no blobs. RocksDB's own
    /// compactions leave about 10% garbage in table files, which must stay below these thresholds.
    fn is_worth_compacting(self, is_strict: bool) -> bool {
        let live = self.live_tables + self.live_blobs;
        let tolerated = match is_strict {
            true => GARBAGE_BYTES_MIN.max(self.live_tables / 5).max(live / 20),
            false => BUSY_GARBAGE_BYTES_MIN.max(live / 2),
        };
        self.garbage >= tolerated
    }
}

impl Pins {
    fn of(database: &Database) -> Self {
        let oldest = database.property(Family::Data, "rocksdb.oldest-snapshot-sequence");
        let fences = database.fences();
        Self {
            oldest_reader: (oldest > 0).then_some(oldest),
            has_pending_sweeps: database.has_deleted(),
            damaged_files: fences.len(),
            shadowed_files: fences.values().filter(|fence| fence.is_rest_shadowed).count(),
        }
    }
}

/// Returns the prefix of the rows that a range deletion removes with a key: its bucket, or its generation.
fn sweep_prefix(key: &[u8]) -> Option<&[u8]> {
    bucket_prefix(key).or_else(|| key.get(..DATA_PREFIX_BYTES))
}

/// Returns whether a key belongs to a deleted bucket or generation. A generation that is being installed
/// is not current either, but has visible rows.
fn has_been_swept(
    database: &Database,
    current: &BTreeMap<PartitionId, Generation>,
    key: &[u8],
) -> bool {
    if let Some(bucket) = bucket_range(key) {
        return !database.has_records(&bucket);
    }
    keys::parse_data(key).is_some_and(|(partition, generation, _)| {
        current.get(&partition) != Some(&generation.without_system())
            && !database.has_records(&keys::data_range(partition, generation))
    })
}

/// Counts the sorted runs, with all memtables as one. Rows can shadow each other only across sorted
/// runs.
fn sorted_runs(database: &Database) -> u64 {
    let property = |name: &str| database.property(Family::Data, name);
    let files = |level: usize| property(&format!("rocksdb.num-files-at-level{level}"));
    let in_memory = property("rocksdb.num-entries-active-mem-table")
        + property("rocksdb.num-entries-imm-mem-tables");
    in_memory.min(1) + files(0) + (1..LEVELS).map(|level| files(level).min(1)).sum::<u64>()
}
