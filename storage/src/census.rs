//! How many keys and bytes the replicas hold.
//!
//! RocksDB's own estimate counts index rows, old versions and tombstones, and an exact counter would cost each put a
//! read. So replicas are counted by reading them, for a bounded share of the time. A replica that has changed much
//! since it was counted is estimated from the space that it takes, by the ratios in the replicas counted last.

use std::collections::HashMap;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use kvcore::{Generation, Version};
use placement::PartitionId;

use super::database::Database;
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use super::read_point::{look_options, set_deadline};

/// Counting takes at most one part in so many of the time.
const TIME_SHARE: u32 = 50;
/// Time that may be saved up for counting, and that one call may use.
const SAVED_MAX: Duration = Duration::from_secs(1);
const CALL_MAX: Duration = Duration::from_millis(100);
/// A count holds until there was one write for so many of its keys.
const KEYS_PER_WRITE: u64 = 20;

/// A replica whose size is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedReplica {
    /// Its partition.
    pub partition: PartitionId,
    /// Its current generation.
    pub generation: Generation,
    /// The last version given out, which counts its writes.
    pub version: Version,
}

/// How much a replica holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSize {
    /// Keys of clients.
    pub keys: u64,
    /// Bytes of their keys and records, uncompressed.
    pub bytes: u64,
    /// Bytes in table and blob files.
    pub bytes_on_disk: u64,
}

/// What has been counted.
#[derive(Debug, Default)]
pub(super) struct Census {
    counts: HashMap<PartitionId, (CountedReplica, Tally)>,
    /// The count in progress, with the stored key at which it resumes.
    counting: Option<(CountedReplica, Tally, Vec<u8>)>,
    /// The partition that was begun last.
    last: Option<PartitionId>,
    /// The counts that were completed lately, with the space that their replicas took; older ones weigh less.
    sample: (Tally, u64),
    /// The time used is paid off then.
    paid_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    keys: u64,
    bytes: u64,
}

impl Database {
    /// Bytes that one installation of a partition takes in table and blob files, roughly. May wait for the disk.
    #[must_use]
    pub fn bytes_on_disk(&self, partition: PartitionId, generation: Generation) -> u64 {
        let tables = self.table_bytes(Family::Data, &keys::data_range(partition, generation));
        tables + scale(self.blob_bytes().live(), tables, self.all_table_bytes(Family::Data))
    }

    /// Bytes of a replica's keys and records by what has been counted so far. Counts nothing.
    pub(super) fn estimated_bytes(&self, replica: &CountedReplica) -> u64 {
        let space = self.bytes_on_disk(replica.partition, replica.generation);
        let census = self.inner.census.lock().unwrap_or_else(PoisonError::into_inner);
        census.estimate(replica, space, census.sample).bytes
    }

    /// The sizes of the node's replicas, which are given in the order of their partitions. Reads the disk for a
    /// tenth of a second at most, if that is not slow.
    #[must_use]
    pub fn replica_sizes(&self, replicas: &[CountedReplica]) -> Vec<ReplicaSize> {
        let tables = replicas.iter().map(|replica| {
            self.table_bytes(Family::Data, &keys::data_range(replica.partition, replica.generation))
        });
        let tables: Vec<u64> = tables.collect();
        // RocksDB does not say whose blobs and memtable entries are.
        let (blobs, all_tables) = (self.blob_bytes().live(), tables.iter().sum());
        let memory = self.memtable_bytes(Family::Data);
        let writes = replicas.iter().fold(0, |sum, it| it.version.get().saturating_add(sum));
        let on_disk: Vec<u64> =
            tables.iter().map(|it| it + scale(blobs, *it, all_tables)).collect();
        let in_memory = replicas.iter().map(|it| scale(memory, it.version.get(), writes));
        let space: Vec<u64> = in_memory.zip(&on_disk).map(|(one, other)| one + other).collect();

        let mut census = self.inner.census.lock().unwrap_or_else(PoisonError::into_inner);
        census.count(self, replicas, &space);
        let sample = census.sample(self, replicas, &tables, &space);
        let size = |((replica, space), bytes_on_disk)| {
            let Tally { keys, bytes } = census.estimate(replica, space, sample);
            ReplicaSize { keys, bytes, bytes_on_disk }
        };
        replicas.iter().zip(space).zip(on_disk).map(size).collect()
    }
}

impl Census {
    /// Counts the replicas that have changed, in turn, for as long as there is time.
    fn count(&mut self, database: &Database, replicas: &[CountedReplica], space: &[u64]) {
        let began = Instant::now();
        let paid_at = self.paid_at.unwrap_or(began).max(began);
        let until = began + SAVED_MAX.saturating_sub((paid_at - began) / TIME_SHARE).min(CALL_MAX);
        self.counts.retain(|_, (counted, _)| place_of(replicas, counted).is_some());
        let next = replicas.partition_point(|it| Some(it.partition) <= self.last);
        let resumed = self.counting.as_ref().and_then(|(it, ..)| place_of(replicas, it));
        if resumed.is_none() {
            self.counting = None;
        }
        let first = resumed.unwrap_or(next);
        for place in (first..replicas.len()).chain(0..first) {
            let replica = replicas[place];
            let is_current = self.counts.get(&replica.partition).is_some_and(|it| it.0 == replica);
            if Instant::now() >= until {
                break;
            } else if is_current && self.counting.is_none() {
                continue;
            }
            let range = keys::data_range(replica.partition, replica.generation);
            let (replica, mut tally, from) =
                self.counting.take().unwrap_or((replica, Tally::default(), range.from));
            self.last = Some(replica.partition);
            match walk(database, KeyRange { from, to: range.to }, &mut tally, until) {
                Ok(Some(resume)) => self.counting = Some((replica, tally, resume)),
                Ok(None) => {
                    self.counts.insert(replica.partition, (replica, tally));
                    let (Tally { keys, bytes }, sampled) = &mut self.sample;
                    *keys = *keys - *keys / 8 + tally.keys;
                    *bytes = *bytes - *bytes / 8 + tally.bytes;
                    *sampled = *sampled - *sampled / 8 + space[place];
                }
                // Reads and scrubs report damage.
                Err(_) => {}
            }
        }
        self.paid_at = Some(paid_at + began.elapsed() * TIME_SHARE);
    }

    /// What a known amount of space holds. The count in progress is used if it has come further than all others.
    fn sample(
        &self,
        database: &Database,
        replicas: &[CountedReplica],
        tables: &[u64],
        space: &[u64],
    ) -> (Tally, u64) {
        let partial = self.counting.as_ref().and_then(|(replica, tally, resume)| {
            let place = place_of(replicas, replica)?;
            let from = keys::data_prefix(replica.partition, replica.generation).to_vec();
            let done = database.table_bytes(Family::Data, &KeyRange { from, to: resume.clone() });
            Some((*tally, scale(space[place], done, tables[place])))
        });
        partial.filter(|(_, space)| *space > self.sample.1).unwrap_or(self.sample)
    }

    fn estimate(&self, replica: &CountedReplica, space: u64, sample: (Tally, u64)) -> Tally {
        let counted = self.counts.get(&replica.partition);
        let (version, tally) =
            counted.map_or((0, Tally::default()), |it| (it.0.version.get(), it.1));
        let writes = replica.version.get().abs_diff(version);
        if writes <= tally.keys / KEYS_PER_WRITE {
            return tally;
        }
        let (Tally { keys, bytes }, sampled) = sample;
        // A write adds or removes one key at most.
        let (least, most) = (tally.keys.saturating_sub(writes), tally.keys.saturating_add(writes));
        Tally {
            keys: scale(keys, space, sampled).clamp(least, most),
            bytes: if sampled == 0 { space } else { scale(bytes, space, sampled) },
        }
    }
}

fn place_of(replicas: &[CountedReplica], wanted: &CountedReplica) -> Option<usize> {
    let place = replicas.binary_search_by_key(&wanted.partition, |it| it.partition).ok()?;
    (replicas[place].generation == wanted.generation).then_some(place)
}

/// Adds the records of a range to a tally. Returns the key at which it stopped because the time was up.
fn walk(
    database: &Database,
    range: KeyRange,
    tally: &mut Tally,
    until: Instant,
) -> Result<Option<Vec<u8>>, rocksdb::Error> {
    let mut options = look_options(range);
    // For a long run of tombstones, in which the loop does not get to look at the clock.
    set_deadline(&mut options, until + CALL_MAX);
    let mut iterator =
        database.inner.db.raw_iterator_cf_opt(database.family(Family::Data), options);
    iterator.seek_to_first();
    while let Some((key, record)) = iterator.item() {
        if Instant::now() >= until {
            return Ok(Some(key.to_vec()));
        }
        tally.keys += 1;
        tally.bytes += (key.len() - DATA_PREFIX_BYTES + record.len()) as u64;
        iterator.next();
    }
    iterator.status().map(|()| None)
}

/// `value * part / whole`; 0 if there is no whole.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(part)).checked_div(u128::from(whole));
    scaled.map_or(0, |scaled| u64::try_from(scaled).unwrap_or(u64::MAX))
}
