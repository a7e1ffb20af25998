//! Estimates the number of keys and bytes in each replica.
//!
//! RocksDB's own estimate includes index rows, old versions and tombstones, and an exact counter
//! would add a read to each put. So replicas are counted by scanning them, within a bounded share
//! of the time. A replica that has changed since its last count is estimated from the space it
//! uses.

mod count;
mod rows;

use std::collections::HashMap;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use kvcore::{Generation, Version};
use placement::PartitionId;

use self::count::{Count, StopReason, Tally};
use super::database::Database;
use super::keys::{self, Family, KeyRange};

/// Counting uses at most `1 / TIME_SHARE` of the time.
const TIME_SHARE: u32 = 50;
/// Limits on the accumulated time budget, and on the time that one call may use.
const BUDGET_MAX: Duration = Duration::from_secs(1);
const CALL_MAX: Duration = Duration::from_millis(100);
/// A key count stays valid until there has been one write per this many keys.
const KEYS_PER_WRITE: u64 = 20;

/// A replica to be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedReplica {
    pub partition: PartitionId,
    /// The current generation.
    pub generation: Generation,
    /// The last assigned version, which serves as a write counter.
    pub version: Version,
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
}

/// Completed counts, and the count in progress.
#[derive(Debug, Default)]
pub(super) struct Census {
    counts: HashMap<PartitionId, Counted>,
    counting: Option<(CountedReplica, Count)>,
    /// The partition whose count was started last.
    last: Option<PartitionId>,
    /// An exponentially weighted sum of recent counts, and of the space that their replicas used.
    sample: (Tally, u64),
    /// When the time spent counting will have been paid back.
    paid_at: Option<Instant>,
    /// RocksDB's super version number when the blobs were last measured.
    super_version: u64,
}

/// A completed count, with the space usage at that time.
#[derive(Clone, Copy, Debug)]
struct Counted {
    replica: CountedReplica,
    tally: Tally,
    tables: u64,
    shared: Shared,
}

/// The space that RocksDB reports only for all replicas together.
#[derive(Clone, Copy, Debug)]
struct Shared {
    blobs: u64,
    memory: u64,
    /// The sum of the replicas' versions.
    writes: u64,
}

/// Space usage, including garbage. The vectors are in replica order.
struct Usage {
    tables: Vec<u64>,
    /// Tables and a share of the blobs.
    on_disk: Vec<u64>,
    /// `on_disk` plus a share of the memtables.
    space: Vec<u64>,
    shared: Shared,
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
        let space = self.bytes_on_disk(replica.partition, replica.generation);
        let census = self.inner.census.lock().unwrap_or_else(PoisonError::into_inner);
        census.estimate(replica, space, census.sample).1
    }

    /// Returns the sizes of `replicas`, which must be sorted by partition. Scans for at most 100
    /// ms, unless the disk is slow.
    #[must_use]
    pub fn replica_sizes(&self, replicas: &[CountedReplica]) -> Vec<ReplicaSize> {
        let mut census = self.inner.census.lock().unwrap_or_else(PoisonError::into_inner);
        // The compactor also measures the blobs, but not while it is blocked in a compaction.
        let files = self.property(Family::Data, "rocksdb.current-super-version-number");
        if std::mem::replace(&mut census.super_version, files) != files {
            self.measure_blobs();
        }
        let usage = self.usage(replicas);
        census.count(self, replicas, &usage);
        let sample = census.sample(self, replicas, &usage);
        let live = census.live_bytes(replicas, &usage);
        let size = |(index, replica): (usize, &CountedReplica)| {
            let (keys, bytes) = census.estimate(replica, usage.space[index], sample);
            // A few writes can add many bytes.
            let bytes = if census.is_current(replica) { bytes } else { bytes.max(live[index]) };
            let system = keys::data_range(replica.partition, replica.generation.system());
            let live_bytes = live[index] + self.table_bytes(Family::Data, &system);
            ReplicaSize { keys, bytes, bytes_on_disk: usage.on_disk[index], live_bytes }
        };
        replicas.iter().enumerate().map(size).collect()
    }

    fn usage(&self, replicas: &[CountedReplica]) -> Usage {
        let tables = replicas.iter().map(|replica| {
            self.table_bytes(Family::Data, &keys::data_range(replica.partition, replica.generation))
        });
        let tables: Vec<u64> = tables.collect();
        let (blobs, all_tables) = (self.blob_bytes().live(), tables.iter().sum());
        let memory = self.memtable_bytes(Family::Data);
        let writes = replicas.iter().fold(0, |sum, it| it.version.get().saturating_add(sum));
        let on_disk: Vec<u64> =
            tables.iter().map(|it| it + scale(blobs, *it, all_tables)).collect();
        let in_memory = replicas.iter().map(|it| scale(memory, it.version.get(), writes));
        let space = in_memory.zip(&on_disk).map(|(one, other)| one + other).collect();
        Usage { tables, on_disk, space, shared: Shared { blobs, memory, writes } }
    }
}

impl Census {
    fn is_current(&self, replica: &CountedReplica) -> bool {
        self.counts.get(&replica.partition).is_some_and(|it| it.replica == *replica)
    }

    /// Counts the changed replicas round-robin until the time budget is used up.
    fn count(&mut self, database: &Database, replicas: &[CountedReplica], usage: &Usage) {
        let started = Instant::now();
        let paid_at = self.paid_at.unwrap_or(started).max(started);
        let until =
            started + BUDGET_MAX.saturating_sub((paid_at - started) / TIME_SHARE).min(CALL_MAX);
        self.counts.retain(|_, counted| index_of(replicas, &counted.replica).is_some());
        let next = replicas.partition_point(|it| Some(it.partition) <= self.last);
        let resumed = self.counting.as_ref().and_then(|(it, _)| index_of(replicas, it));
        if resumed.is_none() {
            self.counting = None;
        }
        let first = resumed.unwrap_or(next);
        for index in (first..replicas.len()).chain(0..first) {
            let replica = replicas[index];
            if Instant::now() >= until {
                break;
            } else if self.is_current(&replica) && self.counting.is_none() {
                continue;
            }
            let (replica, mut count) = self.counting.take().unwrap_or_else(|| {
                (replica, Count::new(keys::data_range(replica.partition, replica.generation)))
            });
            self.last = Some(replica.partition);
            match count.run(database, until) {
                StopReason::OutOfTime => self.counting = Some((replica, count)),
                StopReason::Finished => {
                    let (tally, tables, shared) = (count.tally, usage.tables[index], usage.shared);
                    self.counts
                        .insert(replica.partition, Counted { replica, tally, tables, shared });
                    let blend = |sum: &mut u64, new: u64| *sum = *sum - *sum / 8 + new;
                    let (sample, sampled) = &mut self.sample;
                    blend(&mut sample.keys, tally.keys);
                    blend(&mut sample.bytes, tally.bytes);
                    blend(&mut sample.stored, tally.stored);
                    blend(sampled, usage.space[index]);
                }
                // Corruption is reported by reads and scrubs.
                StopReason::Failed => {}
            }
        }
        self.paid_at = Some(paid_at + started.elapsed() * TIME_SHARE);
    }

    /// Returns a tally and the space it corresponds to. Uses the count in progress if it covers
    /// more space than the completed ones.
    fn sample(
        &self,
        database: &Database,
        replicas: &[CountedReplica],
        usage: &Usage,
    ) -> (Tally, u64) {
        let partial = self.counting.as_ref().and_then(|(replica, count)| {
            let index = index_of(replicas, replica)?;
            let from = keys::data_prefix(replica.partition, replica.generation).to_vec();
            let to = count.rest.from.clone();
            let done = database.table_bytes(Family::Data, &KeyRange { from, to });
            Some((count.tally, scale(usage.space[index], done, usage.tables[index])))
        });
        partial.filter(|(_, space)| *space > self.sample.1).unwrap_or(self.sample)
    }

    /// Estimates a replica's key count and uncompressed bytes.
    fn estimate(&self, replica: &CountedReplica, space: u64, sample: (Tally, u64)) -> (u64, u64) {
        let counted = self.counts.get(&replica.partition);
        let (version, tally) =
            counted.map_or((0, Tally::default()), |it| (it.replica.version.get(), it.tally));
        let writes = replica.version.get().abs_diff(version);
        if writes <= tally.keys / KEYS_PER_WRITE {
            return (tally.keys, tally.bytes);
        }
        let (Tally { keys, bytes, .. }, sampled) = sample;
        // A write adds or removes one key at most.
        let (least, most) = (tally.keys.saturating_sub(writes), tally.keys.saturating_add(writes));
        let bytes = if sampled == 0 { space } else { scale(bytes, space, sampled) };
        (scale(keys, space, sampled).clamp(least, most), bytes)
    }

    /// Estimates the compressed size of each replica's records.
    ///
    /// A counted replica gets its count plus its share of the growth since then. An uncounted
    /// replica gets its table bytes plus a share of the memtables and of the blobs that no count
    /// accounts for.
    fn live_bytes(&self, replicas: &[CountedReplica], usage: &Usage) -> Vec<u64> {
        let now = usage.shared;
        let partial = self.counting.as_ref().map(|(it, count)| (it.partition, count.tally));
        let ratio = match partial {
            Some((_, tally)) if tally.bytes > self.sample.0.bytes => tally,
            Some(_) | None => self.sample.0,
        };
        let flushed = |memory: u64| match ratio.stored {
            0 => memory,
            stored => scale(memory, stored, ratio.bytes).min(memory),
        };
        let found: u64 = self.counts.values().map(|it| it.tally.in_blobs).sum();
        // The keys of large values can take less than a block, which RocksDB reports as no space.
        let weight = |tables: u64| tables + 1;
        let uncounted = replicas.iter().zip(&usage.tables);
        let uncounted = uncounted.filter(|(it, _)| !self.counts.contains_key(&it.partition));
        let weights: u64 = uncounted.map(|(_, tables)| weight(*tables)).sum();
        let estimate = |(replica, &tables): (&CountedReplica, &u64)| {
            let version = replica.version.get();
            let Some(counted) = self.counts.get(&replica.partition) else {
                let blobs = scale(now.blobs.saturating_sub(found), weight(tables), weights);
                let memory = scale(flushed(now.memory), version, now.writes);
                let seen = partial.filter(|(partition, _)| *partition == replica.partition);
                return (tables + blobs + memory).max(seen.map_or(0, |(_, tally)| tally.stored));
            };
            let writes = version.abs_diff(counted.replica.version.get());
            if writes == 0 {
                return counted.tally.stored;
            }
            let all_writes = now.writes.saturating_sub(counted.shared.writes).max(writes);
            let share = |it: Shared| scale(it.blobs + flushed(it.memory), writes, all_writes);
            let growth =
                (tables + share(now)).saturating_sub(counted.tables + share(counted.shared));
            counted.tally.stored + growth
        };
        let live: Vec<u64> = replicas.iter().zip(&usage.tables).map(estimate).collect();
        // An unusual sample or a deletion must not make the live data larger than all data.
        let total = usage.tables.iter().sum::<u64>() + now.blobs + now.memory;
        let estimated = live.iter().sum::<u64>().max(total);
        live.into_iter().map(|bytes| scale(bytes, total, estimated)).collect()
    }
}

fn index_of(replicas: &[CountedReplica], wanted: &CountedReplica) -> Option<usize> {
    let index = replicas.binary_search_by_key(&wanted.partition, |it| it.partition).ok()?;
    (replicas[index].generation == wanted.generation).then_some(index)
}

/// Returns `value * part / whole`, or 0 if `whole` is 0.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(part)).checked_div(u128::from(whole));
    scaled.map_or(0, |scaled| u64::try_from(scaled).unwrap_or(u64::MAX))
}
