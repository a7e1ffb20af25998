//! Measures the number of keys and bytes in each replica.
//!
//! RocksDB's own estimate includes index rows, old versions and tombstones, and an exact counter
//! would add a read to each put. So replicas are [counted](count) in turn, within a bounded share of the
//! time. Between two counts, a size follows its [`trend`], or is reported as a guess.
//!
//! A long count pauses, and then sees the [`writes`] ahead of it, but not those behind it. Only the
//! writes that it has not seen are added to its result.

mod count;
mod sketch;
mod tally;
mod trend;
mod writes;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kvcore::Generation;
use parking_lot::MutexGuard;
use placement::PartitionId;

use self::count::{Count, Progress, RUN_BYTES};
use self::tally::Tally;
use self::trend::Measurement;
pub(crate) use self::writes::WriteRecorder;
use self::writes::{WriteCounters, Writes};
use super::database::Database;
use super::keys::{self, Family, KeyRange};

/// First counts use at most `1 / FIRST_TIME_SHARE` of the time, and later counts `1 / TIME_SHARE`.
const FIRST_TIME_SHARE: u32 = 5;
const TIME_SHARE: u32 = 50;
/// A request for the sizes may use the share of this much time in advance.
const ADVANCE_MAX: Duration = Duration::from_secs(50);
const CALL_MAX: Duration = Duration::from_millis(100);
/// In the background, a size that is still valid is counted again only after this time.
const REFRESH_AFTER: Duration = Duration::from_secs(60);
/// The table bytes that one count of all replicas reads, and the least for each replica.
const ALLOWANCE_BYTES: u64 = 1 << 30;
const REPLICA_ALLOWANCE_MIN: u64 = 4 * RUN_BYTES;

/// A replica to be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CountedReplica {
    pub partition: PartitionId,
    /// The current generation.
    pub generation: Generation,
}

/// The size of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSize {
    /// Number of user keys.
    pub keys: u64,
    /// Uncompressed bytes of the user keys and their records.
    pub bytes: u64,
    /// Bytes in table and blob files.
    pub bytes_on_disk: u64,
    /// Bytes that a new replica would take on disk: compressed, with unflushed writes, and without
    /// garbage.
    pub live_bytes: u64,
    /// Whether the figures rest on a valid count. Otherwise they are guesses.
    pub is_measured: bool,
}

/// Completed counts, and the count in progress.
#[derive(Debug, Default)]
pub(super) struct Census {
    counts: HashMap<CountedReplica, Counted>,
    counting: Option<Counting>,
    /// Whether the blob files hold much more than the counts explain. Samples have then missed large values.
    has_missed_blobs: bool,
    /// When the time spent counting will have been paid back.
    paid_at: Option<Instant>,
    /// RocksDB's super version number when the blobs were last measured.
    super_version: u64,
}

#[derive(Clone, Copy, Debug)]
struct Counted {
    /// `None` if the count has failed. Reads and scrubs report the corruption.
    measurement: Option<Measurement>,
    at: Instant,
    /// The partition's counters when the count began.
    writes_before: Writes,
    is_sampled: bool,
    /// How often the allowance was doubled to find missed blobs.
    doublings: u32,
}

#[derive(Debug)]
struct Counting {
    replica: CountedReplica,
    count: Count,
    writes_before: Writes,
    /// The earlier writes, and the later writes to ranges that were read afterwards.
    writes_seen: Writes,
    doublings: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Occasion {
    Background,
    /// A caller is waiting for the sizes.
    Request,
}

impl Database {
    /// Estimates the bytes of one generation of a partition in table and blob files. May block on
    /// disk I/O.
    #[must_use]
    pub fn bytes_on_disk(&self, partition: PartitionId, generation: Generation) -> u64 {
        self.range_bytes_on_disk(&keys::data_range(partition, generation))
    }

    /// Estimates the bytes of all generations of a partition in table and blob files. May block on
    /// disk I/O.
    #[must_use]
    pub fn partition_bytes_on_disk(&self, partition: PartitionId) -> u64 {
        self.range_bytes_on_disk(&keys::partitions_range(partition, partition))
    }

    /// Returns the bytes of all data in table and blob files, excluding known garbage.
    #[must_use]
    pub fn data_bytes_on_disk(&self) -> u64 {
        self.all_table_bytes(Family::Data) + self.blob_bytes().live()
    }

    fn range_bytes_on_disk(&self, range: &KeyRange) -> u64 {
        let tables = self.table_bytes(Family::Data, range);
        tables + scale(self.blob_bytes().live(), tables, self.all_table_bytes(Family::Data))
    }

    /// Estimates the bytes of a replica's keys and records from existing counts, without scanning.
    pub(super) fn estimated_bytes(&self, replica: &CountedReplica) -> u64 {
        let measurement = self.census().measurement(replica);

        match measurement {
            Some(measurement) => measurement.estimate(self.written_to(replica.partition)).bytes,
            None => self.bytes_on_disk(replica.partition, replica.generation),
        }
    }

    /// Counts for up to 100 ms if a count of any of the node's `replicas` is due. Returns the time until
    /// counting may continue, or `None` if nothing is due.
    #[must_use]
    pub fn count_replicas(&self, replicas: &[CountedReplica]) -> Option<Duration> {
        let mut census = self.census();
        census.count(self, replicas, Occasion::Background);
        census.paid_at?.checked_duration_since(Instant::now())
    }

    /// Returns the sizes of the node's `replicas`. Counts for up to 100 ms, unless the disk is slow.
    #[must_use]
    pub fn replica_sizes(&self, replicas: &[CountedReplica]) -> Vec<ReplicaSize> {
        let mut census = self.census();
        // The compactor also measures the blobs, but not while it is blocked in a compaction.
        let files = self.property(Family::Data, "rocksdb.current-super-version-number");
        if std::mem::replace(&mut census.super_version, files) != files {
            self.measure_blobs();
        }
        census.count(self, replicas, Occasion::Request);

        let tables_of = |partition, generation| {
            self.table_bytes(Family::Data, &keys::data_range(partition, generation))
        };
        let tables: Vec<u64> = replicas
            .iter()
            .map(|replica| tables_of(replica.partition, replica.generation))
            .collect();
        let all_tables = tables.iter().sum();
        let counters = self.written_by_partition();
        let counted = census.total(&counters);

        let size = |(replica, tables): (&CountedReplica, u64)| {
            let writes = counters.of(replica.partition);
            let bytes_on_disk = tables + scale(self.blob_bytes().live(), tables, all_tables);
            let Tally { keys, bytes, stored, .. } = match census.measurement(replica) {
                Some(measurement) => measurement.estimate(writes),
                None => guess(bytes_on_disk, counted),
            };

            let live_bytes = stored + tables_of(replica.partition, replica.generation.system());
            ReplicaSize {
                keys,
                bytes,
                bytes_on_disk,
                live_bytes,
                is_measured: census.is_valid(replica, writes),
            }
        };
        replicas.iter().zip(tables).map(size).collect()
    }

    /// Lets the next count start immediately, as if the pause after the last count had passed.
    #[cfg(test)]
    pub(super) fn skip_census_pause(&self) {
        self.census().paid_at = None;
    }

    /// Counts a few rows of a replica, and then pauses the census. Returns whether the count has ended.
    #[cfg(test)]
    pub(super) fn count_briefly(&self, replica: CountedReplica, allowance: u64) -> bool {
        let mut census = self.census();
        let paused = census.counting.take();
        let counting = paused.unwrap_or_else(|| census.begin(self, replica, allowance));

        census.resume(self, counting, Instant::now());
        census.paid_at = Some(Instant::now() + Duration::from_secs(3600));
        census.counting.is_none()
    }

    fn written_by_partition(&self) -> WriteCounters {
        self.write_recorder().counters().clone()
    }

    fn written_to(&self, partition: PartitionId) -> Writes {
        self.write_recorder().counters().of(partition)
    }

    fn census(&self) -> MutexGuard<'_, Census> {
        self.inner.census.lock()
    }
}

impl Census {
    fn measurement(&self, replica: &CountedReplica) -> Option<Measurement> {
        self.counts.get(replica)?.measurement
    }

    fn is_valid(&self, replica: &CountedReplica, writes: Writes) -> bool {
        self.measurement(replica).is_some_and(|measurement| measurement.is_valid(writes))
            && !self.needs_larger_sample(replica)
    }

    fn needs_larger_sample(&self, replica: &CountedReplica) -> bool {
        self.has_missed_blobs && self.counts.get(replica).is_some_and(|counted| counted.is_sampled)
    }

    fn total(&self, counters: &WriteCounters) -> Tally {
        let estimate = |(replica, counted): (&CountedReplica, &Counted)| {
            Some(counted.measurement?.estimate(counters.of(replica.partition)))
        };
        self.counts.iter().filter_map(estimate).fold(Tally::default(), Tally::plus)
    }

    /// Counts the replicas that are due, until the time is used up.
    fn count(&mut self, database: &Database, replicas: &[CountedReplica], occasion: Occasion) {
        self.forget_others(database, replicas);

        let started = Instant::now();
        let paid_at_max =
            if occasion == Occasion::Request { started + ADVANCE_MAX } else { started };
        if self.paid_at > Some(paid_at_max) {
            return;
        }

        let counters = database.written_by_partition();
        let mut due = self.due(replicas, &counters, occasion).into_iter();
        let allowance = (ALLOWANCE_BYTES / replicas.len().max(1) as u64).max(REPLICA_ALLOWANCE_MIN);
        while started.elapsed() < CALL_MAX
            && let Some(counting) =
                self.counting.take().or_else(|| Some(self.begin(database, due.next()?, allowance)))
        {
            self.resume(database, counting, started + CALL_MAX);
        }

        // Garbage that no compaction has met yet explains a smaller difference.
        let total = self.total(&database.written_by_partition());
        let missed_bytes = database.blob_bytes().live().saturating_sub(total.in_blobs);
        self.has_missed_blobs =
            self.counts.len() == replicas.len() && missed_bytes > total.stored / 2;
    }

    fn forget_others(&mut self, database: &Database, replicas: &[CountedReplica]) {
        let abandoned = self.counting.take_if(|counting| !replicas.contains(&counting.replica));
        if abandoned.is_some() {
            database.write_recorder().clear_unread();
        }

        let kept =
            replicas.iter().filter_map(|replica| Some((*replica, *self.counts.get(replica)?)));
        if kept.clone().count() < self.counts.len() {
            self.counts = kept.collect();
        }
    }

    /// Returns the replicas to count: first those without a valid size, and the oldest counts first.
    fn due(
        &self,
        replicas: &[CountedReplica],
        counters: &WriteCounters,
        occasion: Occasion,
    ) -> Vec<CountedReplica> {
        let is_valid =
            |replica: &CountedReplica| self.is_valid(replica, counters.of(replica.partition));
        let is_due = |replica: &CountedReplica| {
            let Some(counted) = self.counts.get(replica) else { return true };
            let may_refresh =
                || occasion == Occasion::Request || counted.at.elapsed() >= REFRESH_AFTER;

            match counted.measurement {
                Some(_) if counted.writes_before == counters.of(replica.partition) => {
                    self.needs_larger_sample(replica)
                }
                Some(_) => !is_valid(replica) || may_refresh(),
                None => may_refresh(),
            }
        };

        let mut due: Vec<CountedReplica> = replicas.iter().copied().filter(is_due).collect();
        due.retain(|replica| {
            self.counting.as_ref().is_none_or(|counting| counting.replica != *replica)
        });
        due.sort_by_cached_key(|replica| {
            // A valid size waits longer, but not forever.
            let delay = if is_valid(replica) { REFRESH_AFTER } else { Duration::ZERO };
            self.counts.get(replica).map(|counted| counted.at + delay)
        });
        due
    }

    fn begin(&self, database: &Database, replica: CountedReplica, allowance: u64) -> Counting {
        let doublings = self.counts.get(&replica).map_or(0, |counted| counted.doublings);
        let doublings = doublings + u32::from(self.needs_larger_sample(&replica));

        let range = keys::data_range(replica.partition, replica.generation);
        let count = Count::new(database, range, allowance << doublings);
        let writes = database.written_to(replica.partition);
        Counting { replica, count, writes_before: writes, writes_seen: writes, doublings }
    }

    fn resume(&mut self, database: &Database, mut counting: Counting, until: Instant) {
        let Counting { replica, writes_before, doublings, .. } = counting;
        let share = if self.counts.contains_key(&replica) { TIME_SHARE } else { FIRST_TIME_SHARE };

        let started = Instant::now();
        let progress = counting.count.resume(database, until);
        // A hung disk must not use up hours of the budget.
        let cost = started.elapsed().min(10 * CALL_MAX) * share;
        self.paid_at = Some(self.paid_at.unwrap_or(started).max(started) + cost);

        let unread = counting.count.unread();
        counting.writes_seen += database.write_recorder().set_unread(replica.partition, unread);

        let measurement = match progress {
            Progress::Finished(tally) => {
                let last = self.measurement(&replica).unwrap_or_default();
                Some(last.updated(tally, counting.writes_seen))
            }
            Progress::Failed => None,
            Progress::OutOfTime => {
                self.counting = Some(counting);
                return;
            }
        };

        database.write_recorder().clear_unread();
        database.write_recorder().add_known_keys(replica.partition, &counting.count.keys);

        let is_sampled = counting.count.is_sampled();
        let at = Instant::now();
        self.counts
            .insert(replica, Counted { measurement, at, writes_before, is_sampled, doublings });
    }
}

/// Guesses the size of a replica that has not been counted, from its files and the other replicas.
fn guess(bytes_on_disk: u64, counted: Tally) -> Tally {
    let similar = counted.scaled(bytes_on_disk, counted.stored);
    Tally { bytes: similar.bytes.max(bytes_on_disk), stored: bytes_on_disk, ..similar }
}

/// Returns `value * part / whole`, or 0 if `whole` is 0.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(part)).checked_div(u128::from(whole));
    scaled.map_or(0, |scaled| u64::try_from(scaled).unwrap_or(u64::MAX))
}
