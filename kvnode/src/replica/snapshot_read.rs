//! Reads several keys of a partition atomically, from one snapshot of the store that is taken while
//! this node leads and in which none of the keys is locked.
//!
//! Like a single-key read, this writes to the log only to record that a value has expired.

use std::sync::Arc;
use std::time::Instant;

use kvcore::partition::transaction::{Lock, LockMask};
use kvcore::partition::{Limits, Need, Record, RecordError, RecordHead};
use kvcore::transaction::reads::{
    KeyRead, KeyRequest, SnapshotRead, SnapshotRequest, SnapshotResponse,
};
use kvcore::{Generation, GroupId, LogIndex, Rejection};
use placement::PartitionId;
use storage::{CacheLookup, ReadPoint, decode_lock};
use tokio::time::timeout_at;

use super::locks::Holders;
use super::sizes::check_key;
use super::store::LocalStore;
use crate::core_handle::groups::LocalReplica;
use crate::runtime::clock;

/// Maximum attempts of a read. A read restarts if the replica's data was replaced, a value has
/// expired, or a key was locked.
const ATTEMPTS_MAX: usize = 8;
/// A read gives up after it has waited for locks this often.
const LOCK_WAITS_MAX: usize = 2;
/// A larger read runs on a blocking thread, and takes enough permits for the largest response.
const SMALL_BYTES_MAX: usize = 1 << 20;

/// Decides whether a requested record is returned. Other records count as live, but have no value.
pub(super) type Filter = fn(&Record) -> bool;

/// A snapshot of a partition that includes everything committed before the read arrived.
struct Snapshot {
    point: ReadPoint,
    partition: PartitionId,
    generation: Generation,
    /// The applied index, read just before the read point was taken.
    applied: LogIndex,
    /// The partition's time according to its log, read just before the read point was taken.
    logged_ms: u64,
    /// The partition's time according to the leader's clock, read just after the read point was
    /// taken.
    clock_ms: u64,
    locks: LockMask,
    deadline: Instant,
}

/// The result of reading a snapshot.
#[derive(Default)]
struct Found {
    keys: Vec<KeyRead>,
    /// If any key is locked, `keys` is incomplete.
    holders: Holders,
    /// Whether a key has expired by the leader's clock, but not according to the log.
    needs_tick: bool,
}

impl LocalStore {
    /// Reads keys of a partition that this node leads.
    pub async fn read_snapshot(
        &self,
        partition: PartitionId,
        request: SnapshotRequest,
        deadline: Instant,
    ) -> Result<SnapshotResponse, Rejection> {
        self.read_filtered(partition, (request, |_| true), deadline).await
    }

    /// Like [`LocalStore::read_snapshot`], but omits the values that the filter rejects.
    pub(super) async fn read_filtered(
        &self,
        partition: PartitionId,
        read: (SnapshotRequest, Filter),
        deadline: Instant,
    ) -> Result<SnapshotResponse, Rejection> {
        self.check_keys(partition, &read.0.keys)?;
        let (read, wait_until) = (Arc::new(read), self.lock_deadline(deadline));
        let (mut has_ticked, mut lock_waits) = (false, 0);
        for _ in 0..ATTEMPTS_MAX {
            let (replica, snapshot) = self.snapshot(partition, &read.0.keys, deadline).await?;
            let (generation, applied) = (snapshot.generation, snapshot.applied);
            // After a tick, only the log's time decides expiry. Skip the cached path, because only
            // the disk path reads that time from the snapshot.
            let cached = match has_ticked {
                false => self.read_rows(&snapshot, &read, SMALL_BYTES_MAX, false)?,
                true => None,
            };
            let found = match cached {
                Some(found) => Some(found),
                None => self.read_rows_from_disk(snapshot, &read).await?,
            };
            if !self.is_current(partition, &replica, generation) {
                continue;
            }
            let Some(Found { keys, holders, needs_tick }) = found else {
                return Ok(SnapshotResponse::TooLarge);
            };
            if !holders.is_empty() {
                if lock_waits == LOCK_WAITS_MAX {
                    return Ok(SnapshotResponse::Contended);
                }
                drop(keys);
                self.wait_for_holders(holders, wait_until).await.map_err(|(_, it)| it)?;
                lock_waits += 1;
            } else if needs_tick && !has_ticked {
                drop(keys);
                // Commit the current time, so that no later leader can return the expired value.
                self.commit_tick(partition, deadline).await?;
                has_ticked = true;
            } else {
                self.count_reads(&replica, &read.0.keys, &keys);
                let (locks, offset) = (replica.gate.locks(), replica.gate.offset());
                let (last_removal, last_touch) =
                    locks.last_changes(read.0.keys.iter().map(|it| &it.key[..]));
                let read = SnapshotRead { keys, applied, last_removal, last_touch, offset };
                return Ok(SnapshotResponse::Read(read));
            }
        }
        Err(Rejection::Overloaded)
    }

    fn count_reads(&self, replica: &LocalReplica, requests: &[KeyRequest], reads: &[KeyRead]) {
        for (request, read) in requests.iter().zip(reads) {
            replica.note_read();
            self.core.pacer().note_request();
            self.hot_keys.note_read(&request.key, read.record.as_ref().map_or(0, |it| it.len()));
        }
    }

    fn check_keys(&self, partition: PartitionId, keys: &[KeyRequest]) -> Result<(), Rejection> {
        let is_valid = self.view.with(|view| {
            let ring = &view?.ring;
            let is_valid = |it: &KeyRequest| {
                check_key(&it.key).is_ok() && ring.partition_of(&it.key) == partition
            };
            Some((1..=Limits::BATCH_MAX).contains(&keys.len()) && keys.iter().all(is_valid))
        });
        if is_valid.ok_or(Rejection::NotInitialised)? { Ok(()) } else { Err(Rejection::Malformed) }
    }

    /// Takes a snapshot under the lease, or after the core has confirmed leadership.
    async fn snapshot(
        &self,
        partition: PartitionId,
        keys: &[KeyRequest],
        deadline: Instant,
    ) -> Result<(LocalReplica, Snapshot), Rejection> {
        let take = |replica: &LocalReplica| {
            let gate = &replica.gate;
            let (generation, applied) = (gate.generation(), gate.applied());
            let (logged_ms, probe) = (gate.applied_clock_ms(), gate.locks().probe());
            let point = self.database.read_point();
            let (locks, clock_ms) = (gate.locks().mask_since(probe), gate.clock_ms(clock::now()));
            let locks = if self.faults.locks_ignored() { LockMask::default() } else { locks };
            Snapshot { point, partition, generation, applied, logged_ms, clock_ms, locks, deadline }
        };
        let replica = self.replica_to_read(partition, &keys[0].key)?;
        if let Some(ticket) = self.begin_lease_read(&replica.gate, partition) {
            let snapshot = take(&replica);
            if replica.gate.is_lease_still_valid(&ticket, clock::now()) {
                self.counters.lease.increment(keys.len() as u64);
                return Ok((replica, snapshot));
            }
        }
        self.confirm_leadership(partition, deadline).await?;
        self.counters.round.increment(keys.len() as u64);
        let replica = self.replica_to_read(partition, &keys[0].key)?;
        let snapshot = take(&replica);
        Ok((replica, snapshot))
    }

    /// Reads on a blocking thread. Returns `None` if the values exceed the request's limit.
    async fn read_rows_from_disk(
        &self,
        snapshot: Snapshot,
        read: &Arc<(SnapshotRequest, Filter)>,
    ) -> Result<Option<Found>, Rejection> {
        self.counters.disk.increment(1);
        let (snapshot, requested) = (Arc::new(snapshot), read.0.bytes_max as usize);
        // Try the small limit first. Most reads are small, and must not wait for the permits of a
        // large read.
        for bytes_max in
            [SMALL_BYTES_MAX].into_iter().chain((requested > SMALL_BYTES_MAX).then_some(requested))
        {
            let permit = self.disk_read_permit(bytes_max + self.value_bytes_max);
            let permit = timeout_at(snapshot.deadline.into(), permit).await;
            let permit = permit.map_err(|_elapsed| Rejection::DeadlineExceeded)?;
            let (store, snapshot, read) = (self.clone(), Arc::clone(&snapshot), Arc::clone(read));
            let work = move || (store.read_rows(&snapshot, &read, bytes_max, true), permit);
            let (found, _permit) = tokio::task::spawn_blocking(work)
                .await
                .map_err(|interrupted| Rejection::Storage { reason: interrupted.to_string() })?;
            if let Some(found) = found? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns `None` if the values exceed `bytes_max` or the request's limit, or if a row is not in
    /// memory and `may_wait` is false.
    fn read_rows(
        &self,
        snapshot: &Snapshot,
        (request, filter): &(SnapshotRequest, Filter),
        bytes_max: usize,
        may_wait: bool,
    ) -> Result<Option<Found>, Rejection> {
        let Snapshot { ref point, partition, generation, mut logged_ms, .. } = *snapshot;
        let failed = |error| self.read_failed(partition, &error);
        let invalid = |error: RecordError| Rejection::Storage { reason: error.to_string() };
        let get = |generation, key: &[u8], need| {
            if may_wait && Instant::now() >= snapshot.deadline {
                return Err(Rejection::DeadlineExceeded);
            }
            point.get_part((partition, generation), key, need, may_wait).map_err(failed)
        };
        let mut found = Found::default();
        for KeyRequest { key, .. } in
            request.keys.iter().filter(|it| snapshot.locks.may_contain(&it.key))
        {
            let row = get(generation.system(), &Lock::row(key), Need::Whole)?;
            let CacheLookup::Hit(row) = row else { return Ok(None) };
            if let Some(lock) = decode_lock((partition, generation), key, row).map_err(failed)? {
                found.holders.insert((partition, lock.holder), (key.clone(), lock));
            }
        }
        if !found.holders.is_empty() {
            return Ok(Some(found));
        }
        if may_wait {
            let stored = point.replica(GroupId::of_partition(partition)).map_err(failed)?;
            logged_ms = stored.map_or(logged_ms, |(_, progress)| progress.state.clock_ms);
        }
        let mut bytes = 0;
        for KeyRequest { key, with_value } in &request.keys {
            let need = if *with_value { Need::Whole } else { Need::Head };
            let CacheLookup::Hit(row) = get(generation, key, need)? else { return Ok(None) };
            let head = row.as_deref().map(RecordHead::decode).transpose().map_err(invalid)?;
            let is_live = head.is_some_and(|head| head.is_live(logged_ms));
            found.needs_tick |= is_live && head.is_some_and(|it| !it.is_live(snapshot.clock_ms));
            let row = row.filter(|_| is_live && *with_value);
            let record =
                row.clone().map(Record::decode).transpose().map_err(invalid)?.filter(filter);
            bytes += record.as_ref().map_or(0, |record| record.value.len());
            if bytes > bytes_max.min(request.bytes_max as usize) {
                return Ok(None);
            }
            found.keys.push(KeyRead { head, is_live, record: record.and(row) });
        }
        Ok(Some(found))
    }
}
