//! Serves a [`ReplicaRead`] from this node's replicas, and reads single keys.
//!
//! [`serve`] makes the decisions. A read from memory is served without waiting.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use kvapi::Consistency;
use kvcore::Rejection;
use kvcore::partition::Record;
use kvcore::read_gate::ReadTicket;
use kvcore::transaction::serve::{self, Cached, Replica, Store, Stored, expires_ms};
use placement::{NodeId, PartitionId};

use super::sizes::check_key;
use super::staleness::StalenessBound;
use super::store::LocalStore;
use crate::core_handle::groups::{LocalReplica, ReadKind};
use crate::rpc::messages::PeerResponse;
use crate::rpc::reads::{Part, ReplicaRead, SingleKey};
use crate::runtime::clock;

/// The response to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadResponse {
    /// The encoded record, or `None` if the key does not exist.
    pub record: Option<Bytes>,
    /// For a stale read: milliseconds since the replica last had every committed entry.
    pub staleness_ms: Option<u64>,
}

impl From<ReadResponse> for PeerResponse {
    fn from(ReadResponse { record, staleness_ms }: ReadResponse) -> Self {
        Self::Value { record, staleness_ms }
    }
}

/// Runs a read that waits only for [`Store::cached_row`].
fn immediately<T>(read: impl Future<Output = T>) -> T {
    read.now_or_never().expect("a read from memory does not wait")
}

fn kind_of(consistency: Consistency) -> ReadKind {
    match consistency {
        Consistency::Linearizable => ReadKind::Leader,
        Consistency::Stale => ReadKind::Stale,
    }
}

impl LocalStore {
    /// Serves a read for the node `from`. The ticket is for a read of a single key.
    pub async fn serve_read(
        &self,
        from: NodeId,
        read: ReplicaRead,
        ticket: Option<ReadTicket>,
        deadline: Instant,
    ) -> Result<PeerResponse, Rejection> {
        let Some(SingleKey { partition, key, consistency, .. }) = read.single_key() else {
            // Boxed to keep the future of a single key small.
            let snapshots = Box::pin(self.read_snapshots(from, read.partitions, deadline)).await?;
            return Ok(PeerResponse::Snapshots(snapshots));
        };

        let stored = self.read((partition, ticket), key, consistency, deadline).await?;
        let decode = |row: Option<Bytes>| {
            let record = row.map(Record::decode).transpose();
            record.map_err(|error| Rejection::Storage { reason: error.to_string() })
        };

        Ok(match &read.part {
            Part::Value => stored.into(),
            Part::Excerpt(wanted) => {
                let record = decode(stored.record)?;
                PeerResponse::Excerpt(record.map(|record| wanted.excerpt(record).encode()))
            }
            Part::Reply(read) => {
                let record = decode(stored.record)?;
                PeerResponse::Part(read.reply(record.as_ref(), self.clock.unix_ms(clock::now())))
            }
        })
    }

    /// Reads a key's record. A linearizable read without a ticket gets one first.
    pub async fn read(
        &self,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        key: &Bytes,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<ReadResponse, Rejection> {
        self.replica_to_read(partition, key)?;
        let no_replica = || self.no_replica();
        let (record, staleness_ms) = match consistency {
            Consistency::Linearizable => {
                let wait_until = serve::lock_deadline(self, deadline);
                (serve::read_key(self, (partition, ticket), key, wait_until, deadline).await?, None)
            }
            Consistency::Stale => {
                let staleness_bound = self.staleness_bound(partition).ok_or_else(no_replica)?;
                let Stored { record, lock, needs_tick, .. } =
                    serve::read_stored(self, partition, key).await?;
                self.counters.stale.increment(1);
                let record = record.filter(|_| !needs_tick);
                (record, Some(staleness_bound.age_with_lock_ms(lock).ok_or_else(no_replica)?))
            }
        };
        let replica = self.replica(partition).ok_or_else(no_replica)?;
        let record = self.finish_read(&replica, kind_of(consistency), key, record);
        Ok(ReadResponse { record, staleness_ms })
    }

    /// Performs a linearizable read that fails instead of waiting for a lock.
    pub(super) async fn read_unless_locked(
        &self,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        key: &Bytes,
        deadline: Instant,
    ) -> Result<ReadResponse, Rejection> {
        let replica = self.replica_to_read(partition, key)?;
        let record =
            serve::read_key(self, (partition, ticket), key, Instant::now(), deadline).await?;
        Ok(ReadResponse {
            record: self.finish_read(&replica, ReadKind::Leader, key, record),
            staleness_ms: None,
        })
    }

    /// Reads a key's record without blocking. Returns `None` if the read needs the disk, or is
    /// linearizable and has no valid ticket.
    pub fn read_fast(
        &self,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        key: &[u8],
        consistency: Consistency,
    ) -> Result<Option<ReadResponse>, Rejection> {
        let ticket = match (consistency, ticket) {
            (Consistency::Linearizable, None) => return Ok(None),
            (Consistency::Linearizable, Some(ticket)) => Some(ticket),
            (Consistency::Stale, _) => None,
        };
        let replica = self.replica_to_read(partition, key)?;

        let (record, staleness_ms) = if let Some(ticket) = ticket {
            let read = serve::read_from_memory(self, &replica.gate, partition, key, ticket);
            let Cached::Hit(record) = immediately(read)? else { return Ok(None) };
            self.counters.linearizable(ticket.is_leased()).increment(1);
            (record, None)
        } else {
            let bound = self.staleness_bound(partition).ok_or_else(|| self.no_replica())?;
            let gate = Arc::clone(&replica.gate);
            let data = Replica { partition, generation: gate.generation(), gate };
            let read = self.read_in_memory(&data, key);
            let Cached::Hit(record) = immediately(read)? else { return Ok(None) };
            // If the staleness is unknown, fall back to the slow path.
            let Some(age_ms) = bound.age_ms() else { return Ok(None) };
            self.counters.stale.increment(1);
            (record, Some(age_ms))
        };

        let record = self.finish_read(&replica, kind_of(consistency), key, record);
        Ok(Some(ReadResponse { record, staleness_ms }))
    }

    pub(super) fn replica_to_read(
        &self,
        partition: PartitionId,
        key: &[u8],
    ) -> Result<LocalReplica, Rejection> {
        check_key(key).map_err(|_| Rejection::OutOfLimits)?;
        if self.closing.load(Ordering::Acquire) {
            return Err(Rejection::ShuttingDown);
        }
        self.replica(partition).ok_or_else(|| self.no_replica())
    }

    /// Counts a read, and returns its record with the expiry time converted to wall time.
    pub(crate) fn finish_read(
        &self,
        replica: &LocalReplica,
        kind: ReadKind,
        key: &[u8],
        record: Option<Bytes>,
    ) -> Option<Bytes> {
        replica.note_read(kind);
        self.core.pacer().note_request();
        self.hot_keys.note_read(key, record.as_ref().map_or(0, Bytes::len));
        record.map(|record| replica.gate.offset().encoded_to_wall(record))
    }

    /// Whether this node is an owner of the partition.
    ///
    /// A non-owner replica, during its transfer or the grace period, receives heartbeats more often
    /// than entries. It therefore cannot bound its staleness.
    fn owns(&self, partition: PartitionId) -> bool {
        self.view.with(|view| {
            view.is_some_and(|view| view.owners(partition).any(|owner| owner == self.node))
        })
    }

    /// Like [`serve::read_stored`], but only from memory.
    async fn read_in_memory(&self, replica: &Replica, key: &[u8]) -> Result<Cached, Rejection> {
        let Replica { partition, ref gate, generation } = *replica;
        gate.check_key(partition, key)?;
        if serve::may_be_locked(self, gate, (partition, generation), key).await? {
            return Ok(Cached::Miss);
        }

        let row = self.cached_row(partition, generation, key).await?;
        Ok(match row {
            Cached::Hit(record) if replica.is_current(self) => {
                let clock_ms = gate.clock_ms(clock::now());
                Cached::Hit(record.filter(|record| expires_ms(record) > clock_ms))
            }
            Cached::Hit(_) | Cached::Miss => Cached::Miss,
        })
    }

    /// Returns the staleness bound for a stale read that starts now. Returns `None` if this node
    /// does not own the partition, has not caught up since the process started, or cannot tell yet what
    /// has expired.
    fn staleness_bound(&self, partition: PartitionId) -> Option<StalenessBound> {
        let gate = self.replica(partition).filter(|_| self.owns(partition))?.gate;
        if gate.is_clock_guessed() {
            return None;
        }

        let ticket = gate.begin_read(clock::now(), Duration::ZERO);
        let complete_at = gate.complete_at();
        (ticket.is_some() || complete_at.is_some()).then_some(StalenessBound {
            gate,
            ticket,
            complete_at,
        })
    }
}
