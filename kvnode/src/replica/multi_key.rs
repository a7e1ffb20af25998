//! Reads several keys with the same tag atomically, from one snapshot of the store taken while this
//! node leads.
//!
//! Like a single-key read, this writes to the log only to record that a value has expired.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::{Limits, Need, Record, RecordError, RecordHead};
use kvcore::{Generation, GroupId, Rejection};
use kvredis::Reply;
use kvredis::hash::is_hash;
use kvredis::multi_key::KeysRead;
use kvredis::reply::REPLY_BYTES_MAX;
use placement::{PartitionId, share_tag};
use storage::{CacheLookup, ReadPoint};
use tokio::time::timeout_at;

use super::sizes::check_key;
use super::store::LocalStore;
use crate::core_handle::groups::LocalReplica;
use crate::runtime::clock;

/// Maximum attempts of a read. A read restarts if the replica's data was replaced or a value has
/// expired.
const ATTEMPTS_MAX: usize = 8;
/// A larger read runs on a blocking thread, and takes enough permits for the largest reply.
const SMALL_BYTES_MAX: usize = 1 << 20;

/// A snapshot of a partition that includes everything committed before the read arrived.
struct Snapshot {
    point: ReadPoint,
    partition: PartitionId,
    generation: Generation,
    /// The partition's time according to its log, read just before the read point was taken.
    logged_ms: u64,
    /// The partition's time according to the leader's clock, read just after the read point was
    /// taken.
    clock_ms: u64,
    deadline: Instant,
}

/// The result of reading a snapshot.
struct Found {
    replies: Vec<Reply>,
    /// Whether a key has expired by the leader's clock, but not according to the log.
    needs_tick: bool,
}

impl LocalStore {
    /// Reads keys of a partition that this node leads. Returns `None` if the values exceed the
    /// reply size limit.
    pub async fn read_keys(
        &self,
        partition: PartitionId,
        read: KeysRead,
        deadline: Instant,
    ) -> Result<Option<Vec<Reply>>, Rejection> {
        self.check_keys(partition, &read.keys)?;
        let (read, mut has_ticked) = (Arc::new(read), false);
        for _ in 0..ATTEMPTS_MAX {
            let (replica, snapshot) = self.snapshot(partition, &read, deadline).await?;
            let generation = snapshot.generation;
            // After a tick, only the log's time decides expiry. Skip the cached path, because only
            // the disk path reads that time from the snapshot.
            let cached = match has_ticked {
                false => self.read_snapshot(&snapshot, &read, SMALL_BYTES_MAX, false)?,
                true => None,
            };
            let found = match cached {
                Some(found) => Some(found),
                None => self.read_snapshot_from_disk(snapshot, &read).await?,
            };
            if !self.is_current(partition, &replica, generation) {
                continue;
            }
            let Some(Found { replies, needs_tick }) = found else { return Ok(None) };
            if needs_tick && !has_ticked {
                drop(replies);
                // Commit the current time, so that no later leader can return the expired value.
                self.commit_tick(partition, deadline).await?;
                has_ticked = true;
                continue;
            }
            for (key, reply) in read.keys.iter().zip(&replies) {
                replica.note_read();
                self.core.pacer().note_request();
                self.hot_keys.note_read(key, reply.value_bytes());
            }
            return Ok(Some(replies));
        }
        Err(Rejection::Overloaded)
    }

    fn check_keys(&self, partition: PartitionId, keys: &[Bytes]) -> Result<(), Rejection> {
        let first = keys.first().ok_or(Rejection::Malformed)?;
        let key_partition = self.view.with(|view| view.map(|view| view.ring.partition_of(first)));
        let is_valid = key_partition.ok_or(Rejection::NotInitialised)? == partition
            && keys.len() <= Limits::BATCH_MAX
            && keys.iter().all(|key| check_key(key).is_ok() && share_tag(first, key));
        if is_valid { Ok(()) } else { Err(Rejection::Malformed) }
    }

    /// Takes a snapshot under the lease, or after the core has confirmed leadership.
    async fn snapshot(
        &self,
        partition: PartitionId,
        read: &KeysRead,
        deadline: Instant,
    ) -> Result<(LocalReplica, Snapshot), Rejection> {
        let take = |replica: &LocalReplica| {
            let gate = &replica.gate;
            let (generation, logged_ms) = (gate.generation(), gate.applied_clock_ms());
            let point = self.database.read_point();
            let clock_ms = gate.clock_ms(clock::now());
            Snapshot { point, partition, generation, logged_ms, clock_ms, deadline }
        };
        let replica = self.replica_to_read(partition, &read.keys[0])?;
        if let Some(ticket) = self.begin_lease_read(&replica.gate, partition) {
            let snapshot = take(&replica);
            if replica.gate.is_lease_still_valid(&ticket, clock::now()) {
                self.counters.lease.increment(read.keys.len() as u64);
                return Ok((replica, snapshot));
            }
        }
        self.confirm_leadership(partition, deadline).await?;
        self.counters.round.increment(read.keys.len() as u64);
        let replica = self.replica_to_read(partition, &read.keys[0])?;
        let snapshot = take(&replica);
        Ok((replica, snapshot))
    }

    /// Reads on a blocking thread. Returns `None` if the values exceed the reply size limit.
    async fn read_snapshot_from_disk(
        &self,
        snapshot: Snapshot,
        read: &Arc<KeysRead>,
    ) -> Result<Option<Found>, Rejection> {
        self.counters.disk.increment(1);
        let snapshot = Arc::new(snapshot);
        // Try the small limit first. Most reads are small, and must not wait for the permits of a
        // large read.
        for bytes_max in [SMALL_BYTES_MAX, REPLY_BYTES_MAX] {
            let permit = self.disk_read_permit(bytes_max + self.value_bytes_max);
            let permit = timeout_at(snapshot.deadline.into(), permit).await;
            let permit = permit.map_err(|_elapsed| Rejection::DeadlineExceeded)?;
            let (store, snapshot, read) = (self.clone(), Arc::clone(&snapshot), Arc::clone(read));
            let work = move || (store.read_snapshot(&snapshot, &read, bytes_max, true), permit);
            let (found, _permit) = tokio::task::spawn_blocking(work)
                .await
                .map_err(|interrupted| Rejection::Storage { reason: interrupted.to_string() })?;
            if let Some(found) = found? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns `None` if the values exceed `bytes_max`, or if a value is not in memory and
    /// `may_wait` is false.
    fn read_snapshot(
        &self,
        snapshot: &Snapshot,
        read: &KeysRead,
        bytes_max: usize,
        may_wait: bool,
    ) -> Result<Option<Found>, Rejection> {
        let Snapshot { ref point, partition, generation, mut logged_ms, clock_ms, deadline } =
            *snapshot;
        let failed = |error| self.read_failed(partition, &error);
        let invalid = |error: RecordError| Rejection::Storage { reason: error.to_string() };
        if may_wait {
            let stored = point.replica(GroupId::of_partition(partition)).map_err(failed)?;
            logged_ms = stored.map_or(logged_ms, |(_, progress)| progress.state.clock_ms);
        }
        let (need, absent) = match read.with_values {
            true => (Need::Whole, Reply::Null),
            false => (Need::Head, Reply::flag(false)),
        };
        let mut found = Found { replies: Vec::with_capacity(read.keys.len()), needs_tick: false };
        let mut bytes = 0;
        for key in &read.keys {
            if may_wait && Instant::now() >= deadline {
                return Err(Rejection::DeadlineExceeded);
            }
            let row = point.get_part((partition, generation), key, need, may_wait);
            let CacheLookup::Hit(row) = row.map_err(failed)? else { return Ok(None) };
            let head = row.as_deref().map(RecordHead::decode).transpose().map_err(invalid)?;
            let Some((row, head)) = row.zip(head).filter(|(_, head)| head.is_live(logged_ms))
            else {
                found.replies.push(absent.clone());
                continue;
            };
            found.needs_tick |= !head.is_live(clock_ms);
            let record = read.with_values.then(|| Record::decode(row)).transpose();
            let reply = match record.map_err(invalid)? {
                None => Reply::flag(true),
                Some(record) if is_hash(&record) => Reply::Null,
                Some(record) => Reply::Bulk(record.value),
            };
            bytes += reply.value_bytes();
            if bytes > bytes_max {
                return Ok(None);
            }
            found.replies.push(reply);
        }
        Ok(Some(found))
    }
}
