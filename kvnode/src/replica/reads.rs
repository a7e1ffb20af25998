//! Reads single keys from this node's replicas.
//!
//! A linearizable read under the leader's lease needs no other thread. The lease is checked when
//! the read arrives, and again after the value is read. Without a valid lease, the core confirms
//! leadership first. A read looks at the applied clock, the key's lock and its record, in that
//! order.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvapi::Consistency;
use kvcore::Rejection;
use kvcore::partition::RecordHead;
use kvcore::partition::transaction::Lock;
use kvcore::read_gate::ReadGate;
use kvcore::transaction::reads::must_wait;
use placement::PartitionId;
use storage::{CacheLookup, StorageError};

use super::sizes::check_key;
use super::staleness::StalenessBound;
use super::store::LocalStore;
use crate::core_handle::groups::LocalReplica;
use crate::runtime::clock;

/// Maximum attempts of a read whose replica or generation is replaced during the read.
const READ_RETRIES_MAX: usize = 8;

/// The response to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadResponse {
    /// The encoded record, or `None` if the key does not exist.
    pub record: Option<Bytes>,
    /// For a stale read: milliseconds since the replica last had every committed entry.
    pub staleness_ms: Option<u64>,
}

/// What a replica stores for a key.
pub(super) struct Stored {
    /// The encoded record, unless it has expired according to the log.
    pub record: Option<Bytes>,
    pub lock: Option<Lock>,
    /// Whether there is a record that has expired according to the log.
    pub is_expired: bool,
}

/// The result of a read from memory only.
enum FastRead {
    /// The encoded record, or `None` if the key does not exist.
    Value(Option<Bytes>),
    /// The lease is valid, but the value is not in memory.
    NeedsDisk,
    /// The lease is not valid, the key may be locked, or the value has expired by the leader's clock
    /// but not yet according to the log.
    NeedsCore,
}

/// Returns a record's expiry time in Unix milliseconds, or `u64::MAX` if it has none. A corrupt
/// record also yields `u64::MAX`, and is reported when it is decoded in full.
pub(crate) fn expires_ms(record: &Bytes) -> u64 {
    RecordHead::decode(record).ok().and_then(|head| head.expires_at_ms).unwrap_or(u64::MAX)
}

/// Returns the record unless it has expired at the partition time `clock_ms`.
fn live_at(clock_ms: u64, record: Option<Bytes>) -> Option<Bytes> {
    record.filter(|record| expires_ms(record) > clock_ms)
}

impl LocalStore {
    /// Reads a key's record. Try [`LocalStore::read_fast`] first, because this may use another
    /// thread even for a cached key.
    pub async fn read(
        &self,
        partition: PartitionId,
        key: &Bytes,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<ReadResponse, Rejection> {
        self.replica_to_read(partition, key)?;
        let (record, staleness_ms) = match consistency {
            Consistency::Linearizable => {
                (self.read_unlocked(partition, key, deadline).await?, None)
            }
            Consistency::Stale => {
                let no_replica = || Rejection::NoReplica { epoch: self.view.epoch() };
                let staleness_bound = self.staleness_bound(partition).ok_or_else(no_replica)?;
                let Stored { record, lock, .. } = self.read_applied(partition, key).await?;
                self.counters.stale.increment(1);
                let record = record.filter(|it| !self.has_expired(partition, it));
                (record, Some(staleness_bound.age_with_lock_ms(lock).ok_or_else(no_replica)?))
            }
        };
        let no_replica = || Rejection::NoReplica { epoch: self.view.epoch() };
        let record =
            self.finish_read(&self.replica(partition).ok_or_else(no_replica)?, key, record);
        Ok(ReadResponse { record, staleness_ms })
    }

    /// Reads a key's record without blocking. Returns `None` if the read needs the core or the
    /// disk.
    pub fn read_fast(
        &self,
        partition: PartitionId,
        key: &[u8],
        consistency: Consistency,
    ) -> Option<Result<ReadResponse, Rejection>> {
        let replica = match self.replica_to_read(partition, key) {
            Ok(replica) => replica,
            Err(rejection) => return Some(Err(rejection)),
        };
        let staleness_bound = match consistency {
            Consistency::Linearizable => None,
            Consistency::Stale => match self.staleness_bound(partition) {
                None => {
                    let epoch = self.view.epoch();
                    return Some(Err(Rejection::NoReplica { epoch }));
                }
                known => known,
            },
        };
        let fast = match consistency {
            Consistency::Linearizable => self.read_under_lease(&replica.gate, partition, key),
            Consistency::Stale => self.read_in_memory(partition, key).transpose()?,
        };
        match fast {
            Ok(FastRead::Value(record)) => {
                let staleness_ms = match staleness_bound {
                    None => {
                        self.counters.lease.increment(1);
                        None
                    }
                    Some(staleness_bound) => {
                        // If the staleness is unknown, fall back to the slow path.
                        let age_ms = staleness_bound.age_ms()?;
                        self.counters.stale.increment(1);
                        Some(age_ms)
                    }
                };
                Some(Ok(ReadResponse {
                    record: self.finish_read(&replica, key, record),
                    staleness_ms,
                }))
            }
            Ok(FastRead::NeedsDisk | FastRead::NeedsCore) => None,
            Err(error) => Some(Err(self.read_failed(partition, &error))),
        }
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
        self.replica(partition).ok_or_else(|| Rejection::NoReplica { epoch: self.view.epoch() })
    }

    /// Counts a read, and returns its record with the expiry time converted to wall time.
    pub(crate) fn finish_read(
        &self,
        replica: &LocalReplica,
        key: &[u8],
        record: Option<Bytes>,
    ) -> Option<Bytes> {
        replica.note_read();
        self.core.pacer().note_request();
        self.hot_keys.note_read(key, record.as_ref().map_or(0, Bytes::len));
        record.map(|record| replica.gate.offset().encoded_to_wall(record))
    }

    /// Whether a record has expired by the leader's clock.
    fn has_expired(&self, partition: PartitionId, record: &Bytes) -> bool {
        let clock = self.replica(partition).map(|replica| replica.gate.clock_ms(clock::now()));
        clock.is_some_and(|clock_ms| expires_ms(record) <= clock_ms)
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

    fn read_under_lease(
        &self,
        gate: &ReadGate,
        partition: PartitionId,
        key: &[u8],
    ) -> Result<FastRead, StorageError> {
        for _ in 0..READ_RETRIES_MAX {
            let Some(ticket) = self.begin_lease_read(gate, partition) else {
                return Ok(FastRead::NeedsCore);
            };
            let generation = gate.generation();
            // Read the clock before the value. Otherwise a key whose TTL is extended in between
            // could look expired.
            let clock_ms = gate.applied_clock_ms();
            if self.may_be_locked(gate, (partition, generation), key)? {
                return Ok(FastRead::NeedsCore);
            }
            let record = match self.database.get_cached(partition, generation, key)? {
                CacheLookup::Hit(record) => live_at(clock_ms, record),
                CacheLookup::NotInMemory => return Ok(FastRead::NeedsDisk),
            };
            if gate.generation() != generation {
                continue;
            }
            let now = clock::now();
            let has_expired =
                record.as_ref().is_some_and(|it| expires_ms(it) <= gate.clock_ms(now));
            return Ok(match gate.is_lease_still_valid(&ticket, now) && !has_expired {
                true => FastRead::Value(record),
                false => FastRead::NeedsCore,
            });
        }
        Ok(FastRead::NeedsCore)
    }

    /// Performs a linearizable read, and waits for a transaction that has locked the key.
    async fn read_unlocked(
        &self,
        partition: PartitionId,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Rejection> {
        let (wait_until, mut waited_for, mut has_ticked) =
            (self.lock_deadline(deadline), None, false);
        loop {
            let Stored { record, lock, is_expired } =
                self.read_confirmed(partition, key, deadline).await?;
            let needs_tick = record.as_ref().is_some_and(|it| self.has_expired(partition, it));
            if let Some(lock) =
                lock.filter(|it| must_wait(it, waited_for, is_expired || needs_tick))
            {
                self.wait_for_release(partition, key, lock, wait_until).await?;
                waited_for = Some(lock.holder);
            } else if needs_tick && !has_ticked {
                // Commit the current time, so that no later leader can return the expired value.
                self.commit_tick(partition, deadline).await?;
                has_ticked = true;
            } else {
                return Ok(record);
            }
        }
    }

    /// Reads a key under the lease, or else after the core has confirmed leadership.
    async fn read_confirmed(
        &self,
        partition: PartitionId,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<Stored, Rejection> {
        if let Some(replica) = self.replica(partition)
            && let Some(ticket) = self.begin_lease_read(&replica.gate, partition)
            && let Some(stored) = self.read_stored(partition, &replica, key).await?
            && replica.gate.is_lease_still_valid(&ticket, clock::now())
        {
            self.counters.lease.increment(1);
            return Ok(stored);
        }
        self.confirm_leadership(partition, deadline).await?;
        self.counters.round.increment(1);
        self.read_applied(partition, key).await
    }

    /// Reads a key from the replica's applied state. Does not check leadership.
    async fn read_applied(&self, partition: PartitionId, key: &Bytes) -> Result<Stored, Rejection> {
        for _ in 0..READ_RETRIES_MAX {
            let no_replica = || Rejection::NoReplica { epoch: self.view.epoch() };
            let replica = self.replica(partition).ok_or_else(no_replica)?;
            if let Some(stored) = self.read_stored(partition, &replica, key).await? {
                return Ok(stored);
            }
        }
        Err(Rejection::Overloaded)
    }

    /// Reads a key from memory or disk. Returns `None` if the replica's data was replaced meanwhile.
    pub(super) async fn read_stored(
        &self,
        partition: PartitionId,
        replica: &LocalReplica,
        key: &Bytes,
    ) -> Result<Option<Stored>, Rejection> {
        let (generation, clock_ms) = (replica.gate.generation(), replica.gate.applied_clock_ms());
        let lock = self.lock_of(&replica.gate, (partition, generation), key).await?;
        let stored = self.read_row(partition, generation, key).await?;
        let is_expired = stored.as_ref().is_some_and(|it| expires_ms(it) <= clock_ms);
        let stored = Stored { record: stored.filter(|_| !is_expired), lock, is_expired };
        Ok(self.is_current(partition, replica, generation).then_some(stored))
    }

    /// Like [`LocalStore::read_applied`], but returns `None` unless the read can be served from
    /// memory.
    fn read_in_memory(
        &self,
        partition: PartitionId,
        key: &[u8],
    ) -> Result<Option<FastRead>, StorageError> {
        let Some(replica) = self.replica(partition) else { return Ok(None) };
        let generation = replica.gate.generation();
        if self.may_be_locked(&replica.gate, (partition, generation), key)? {
            return Ok(None);
        }
        let CacheLookup::Hit(record) = self.database.get_cached(partition, generation, key)? else {
            return Ok(None);
        };
        let current = self.is_current(partition, &replica, generation);
        let record = live_at(replica.gate.clock_ms(clock::now()), record);
        Ok(current.then_some(FastRead::Value(record)))
    }

    /// Returns the staleness bound for a stale read that starts now. Returns `None` if this node
    /// does not own the partition, or has not caught up since the process started.
    fn staleness_bound(&self, partition: PartitionId) -> Option<StalenessBound> {
        let replica = self.replica(partition).filter(|_| self.owns(partition))?;
        let gate = Arc::clone(&replica.gate);
        let ticket = gate.begin_read(clock::now(), Duration::ZERO);
        let complete_at = gate.complete_at();
        (ticket.is_some() || complete_at.is_some()).then_some(StalenessBound {
            gate,
            ticket,
            complete_at,
        })
    }
}
