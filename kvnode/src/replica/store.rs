//! Executes reads and writes on this node's replicas, and rejects requests that need another node.
//!
//! A write passes admission control and is submitted to the core, which replies once the write is
//! applied.
//!
//! A linearizable read under the leader's lease needs no other thread. The lease is checked when
//! the read arrives, and again after the value is read. Without a valid lease, the core confirms
//! leadership first.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvapi::Consistency;
use kvcore::cluster::{ClusterCommand, ClusterOutcome};
use kvcore::partition::WriteOutcome;
use kvcore::partition::{Command, RecordHead};
use kvcore::read_gate::{ReadGate, ReadTicket};
use kvcore::{ClusterClock, Event, Faults, Generation, GroupId, Rejection, Reply};
use placement::{NodeId, PartitionId};
use storage::{CacheLookup, Database, StorageError, chain};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout_at;

use super::counters::ServedCounters;
use super::events::EventReads;
use super::scan::Scans;
use super::scripts::Scripts;
use super::sizes::check_key;
use super::staleness::StalenessBound;
use super::transactions::TransactionQueues;
use crate::core_handle::groups::{GroupTable, LocalReplica};
use crate::core_handle::{CoreHandle, ReplyTo, Reservation, TimedReply};
use crate::observability::hot_keys::HotKeys;
use crate::rate_limits::{Limiter, RatesByPrefix};
use crate::rpc::timings::WriteTimings;
use crate::runtime::clock;
use crate::runtime::memory::Purpose;
use crate::transport::Responder;
use crate::view::ViewHandle;

/// Maximum attempts of a read whose replica or generation is replaced during the read.
const READ_RETRIES_MAX: usize = 8;

/// Maximum concurrent disk reads. Each takes a thread, and each thread retains memory of its own.
const DISK_READS_MAX: usize = 64;

/// Executes requests on this node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LocalStore {
    pub node: NodeId,
    pub view: ViewHandle,
    pub groups: GroupTable,
    pub core: CoreHandle,
    pub database: Database,
    /// The cluster's wall clock.
    pub clock: Arc<ClusterClock>,
    /// The maximum value size in bytes.
    pub value_bytes_max: usize,
    /// A lease that expires within this time is renewed early. Scaled with the election timeout.
    pub renew_within: Duration,
    pub counters: ServedCounters,
    pub hot_keys: HotKeys,
    pub limiter: Limiter,
    /// Fault injection for tests.
    pub faults: Faults,
    pub scans: Scans,
    pub disk_reads: DiskReads,
    pub event_reads: EventReads,
    pub transactions: TransactionQueues,
    pub scripts: Scripts,
    /// Set during shutdown. The node then rejects client reads and writes.
    pub closing: Arc<AtomicBool>,
}

/// Limits concurrent disk reads.
#[derive(Clone, Debug)]
pub(crate) struct DiskReads(Arc<Semaphore>);

impl Default for DiskReads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(DISK_READS_MAX)))
    }
}

/// The response to an executed write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteResponse {
    pub outcome: WriteOutcome,
    /// The latency breakdown, if the write was slow.
    pub timings: Option<WriteTimings>,
}

impl WriteResponse {
    /// Builds the response from an applied command's outcome. A `ReadOnly` outcome becomes a
    /// rejection.
    pub fn of(outcome: WriteOutcome, timings: Option<WriteTimings>) -> Result<Self, Rejection> {
        match outcome {
            WriteOutcome::ReadOnly { until_ms } => Err(Rejection::ReadOnly { until_ms }),
            outcome => Ok(Self { outcome, timings }),
        }
    }
}

/// The response to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadResponse {
    /// The encoded record, or `None` if the key does not exist.
    pub record: Option<Bytes>,
    /// For a stale read: milliseconds since the replica last had every committed entry.
    pub staleness_ms: Option<u64>,
}

/// The result of a read from memory only.
enum FastRead {
    /// The encoded record, or `None` if the key does not exist.
    Value(Option<Bytes>),
    /// The lease is valid, but the value is not in memory.
    NeedsDisk,
    /// The lease is not valid, or the value has expired by the leader's clock but not yet according
    /// to the log.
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
    /// Executes a write and waits until it is applied.
    pub async fn write(
        &self,
        partition: PartitionId,
        mut command: Command,
        deadline: Instant,
    ) -> Result<WriteResponse, Rejection> {
        command.limit_values(self.value_bytes_max);
        let (reply, receiver) =
            ReplyTo::task(Some(self.admit(partition, &command, deadline).await?));
        self.submit(partition, command, reply);
        match self.wait_for_reply(receiver, deadline).await? {
            (Reply::Written(outcome), timings) => WriteResponse::of(outcome, timings),
            (reply, _) => Err(reply.into_rejection()),
        }
    }

    /// Executes a write forwarded by another node. The core's reply goes directly to `responder`.
    pub fn write_for_peer(
        &self,
        partition: PartitionId,
        mut command: Command,
        deadline: Instant,
        responder: Responder,
    ) {
        command.limit_values(self.value_bytes_max);
        let Some(admitted) = self.admit_fast(partition, &command, deadline) else {
            let store = self.clone();
            tokio::spawn(async move {
                let admitted = store.admit(partition, &command, deadline).await;
                store.write_admitted(partition, command, admitted, responder);
            });
            return;
        };
        self.write_admitted(partition, command, admitted, responder);
    }

    fn write_admitted(
        &self,
        partition: PartitionId,
        command: Command,
        admitted: Result<Reservation, Rejection>,
        responder: Responder,
    ) {
        match admitted {
            Ok(reservation) => {
                self.submit(partition, command, ReplyTo::peer(responder, reservation));
            }
            Err(rejection) => responder.reject(rejection),
        }
    }

    /// Executes a command for group 0.
    pub async fn execute_cluster_command(
        &self,
        command: ClusterCommand,
        deadline: Instant,
    ) -> Result<ClusterOutcome, Rejection> {
        let (reply, receiver) = ReplyTo::task(None);
        self.core.cluster(command, reply);
        match self.wait_for_reply(receiver, deadline).await? {
            (Reply::Cluster(outcome), _) => Ok(outcome),
            (reply, _) => Err(reply.into_rejection()),
        }
    }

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
                let mut record = self.read_linearizable(partition, key, deadline).await?;
                if record.as_ref().is_some_and(|record| self.has_expired(partition, record)) {
                    // Commit the current time, so that no later leader can return the expired
                    // value.
                    self.commit_tick(partition, deadline).await?;
                    record = self.read_linearizable(partition, key, deadline).await?;
                }
                (record, None)
            }
            Consistency::Stale => {
                let no_replica = || Rejection::NoReplica { epoch: self.view.epoch() };
                let staleness_bound = self.staleness_bound(partition).ok_or_else(no_replica)?;
                let record = self.read_applied(partition, key).await?;
                self.counters.stale.increment(1);
                let record = record.filter(|it| !self.has_expired(partition, it));
                (record, Some(staleness_bound.age_ms().ok_or_else(no_replica)?))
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

    /// Advances the partition's time by committing a `Tick`.
    pub(crate) async fn commit_tick(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        let (reply, receiver) = ReplyTo::task(None);
        self.core.write(partition, Command::Tick, reply);
        match self.wait_for_reply(receiver, deadline).await? {
            (Reply::Written(_), _) => Ok(()),
            (reply, _) => Err(reply.into_rejection()),
        }
    }

    /// Transfers the leadership of a group to another node.
    pub async fn transfer_leadership(
        &self,
        group: GroupId,
        to: NodeId,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        let (reply, receiver) = ReplyTo::task(None);
        self.core.request(Event::TransferLeadership { group, to, reply });
        match self.wait_for_reply(receiver, deadline).await? {
            (Reply::Done, _) => Ok(()),
            (reply, _) => Err(reply.into_rejection()),
        }
    }

    /// Recovers group 0 from this node's replica alone.
    pub async fn recover_group0(
        &self,
        evicted: BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        let (reply, receiver) = ReplyTo::task(None);
        self.core.request(Event::RecoverGroup0 { lost_nodes: evicted, reply });
        match self.wait_for_reply(receiver, deadline).await? {
            (Reply::Done, _) => Ok(()),
            (reply, _) => Err(reply.into_rejection()),
        }
    }

    /// Returns a node's shares of the rate limits, given its clients' demand. Only group 0's leader
    /// serves this.
    pub fn rate_shares(
        &self,
        node: NodeId,
        demand: RatesByPrefix,
    ) -> Result<RatesByPrefix, Rejection> {
        let view = self.view.load().ok_or(Rejection::NotInitialised)?;
        let group0 = self.groups.load().get(GroupId::CLUSTER).cloned();
        if !group0.as_ref().is_some_and(|group| group.is_leader) {
            let leader = group0.and_then(|group| group.leader);
            return Err(Rejection::NotLeader { leader, epoch: view.epoch() });
        }
        Ok(self.limiter.assign_shares(node, demand, &view.state).unwrap_or_default())
    }

    /// Replaces the local replicas of these partitions with data from other nodes.
    pub async fn replace_data(&self, partitions: Vec<PartitionId>) {
        tracing::warn!(
            "replacing the replicas of {} partitions at an operator's request",
            partitions.len()
        );
        // The replica of group 0 is replaced only if it was set aside because its log contradicts
        // its leader's.
        for group in partitions.into_iter().map(GroupId::of_partition).chain([GroupId::CLUSTER]) {
            self.core.deliver(Event::ReplaceData { group }).await;
        }
    }

    /// Waits for the core's reply until the deadline.
    pub(crate) async fn wait_for_reply(
        &self,
        receiver: oneshot::Receiver<TimedReply>,
        deadline: Instant,
    ) -> Result<TimedReply, Rejection> {
        match timeout_at(deadline.into(), receiver).await {
            Ok(Ok(reply)) => Ok(reply),
            // The core has stopped, or the deadline has passed.
            Ok(Err(_)) | Err(_) => Err(Rejection::OutcomeUnknown),
        }
    }

    /// Returns the local replica of a partition, if it has data. Also marks the replica as being
    /// read, so that a follower applies entries without delay.
    pub(crate) fn replica(&self, partition: PartitionId) -> Option<LocalReplica> {
        let groups = self.groups.load();
        let replica = groups.of_partition(partition)?.replica.as_ref()?;
        replica.gate.note_reader();
        // A replica that is waiting for its first snapshot has applied nothing and cannot serve
        // reads.
        (replica.gate.applied().get() > 0).then(|| replica.clone())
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

    /// Starts a read if the lease is valid, and requests a renewal if the lease expires soon.
    pub(crate) fn begin_lease_read(
        &self,
        gate: &ReadGate,
        partition: PartitionId,
    ) -> Option<ReadTicket> {
        let ticket = gate.begin_read(clock::now(), self.view.scaled(self.renew_within))?;
        if ticket.renew {
            self.core.try_deliver(Event::RenewLease { partition });
        }
        Some(ticket)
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

    /// Performs a linearizable read: from disk under the lease, or else after the core has
    /// confirmed leadership.
    async fn read_linearizable(
        &self,
        partition: PartitionId,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Rejection> {
        if let Some(LocalReplica { gate, .. }) = self.replica(partition)
            && let Some(ticket) = self.begin_lease_read(&gate, partition)
        {
            let (generation, clock_ms) = (gate.generation(), gate.applied_clock_ms());
            let record = live_at(clock_ms, self.read_disk(partition, generation, key).await?);
            if gate.generation() == generation && gate.is_lease_still_valid(&ticket, clock::now()) {
                self.counters.lease.increment(1);
                return Ok(record);
            }
        }
        self.confirm_leadership(partition, deadline).await?;
        self.counters.round.increment(1);
        self.read_applied(partition, key).await
    }

    /// Waits until the core confirms that this replica is the leader and has applied everything
    /// committed before this call.
    pub(crate) async fn confirm_leadership(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        let (reply, receiver) = ReplyTo::task(None);
        self.core.read(partition, reply);
        match timeout_at(deadline.into(), receiver).await {
            Ok(Ok((Reply::Readable, _))) => Ok(()),
            Ok(Ok((reply, _))) => Err(reply.into_rejection()),
            Ok(Err(_stopped)) => Err(Rejection::ShuttingDown),
            Err(_elapsed) => Err(Rejection::DeadlineExceeded),
        }
    }

    /// Reads a key from the replica's applied state, from memory or disk. Does not check
    /// leadership.
    async fn read_applied(
        &self,
        partition: PartitionId,
        key: &Bytes,
    ) -> Result<Option<Bytes>, Rejection> {
        for _ in 0..READ_RETRIES_MAX {
            let no_replica = || Rejection::NoReplica { epoch: self.view.epoch() };
            let replica = self.replica(partition).ok_or_else(no_replica)?;
            let generation = replica.gate.generation();
            let clock_ms = replica.gate.applied_clock_ms();
            let cached = self.database.get_cached(partition, generation, key);
            let record = match cached.map_err(|error| self.read_failed(partition, &error))? {
                CacheLookup::Hit(record) => record,
                CacheLookup::NotInMemory => self.read_disk(partition, generation, key).await?,
            };
            if self.is_current(partition, &replica, generation) {
                return Ok(live_at(clock_ms, record));
            }
        }
        Err(Rejection::Overloaded)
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
        let CacheLookup::Hit(record) = self.database.get_cached(partition, generation, key)? else {
            return Ok(None);
        };
        let current = self.is_current(partition, &replica, generation);
        let record = live_at(replica.gate.clock_ms(clock::now()), record);
        Ok(current.then_some(FastRead::Value(record)))
    }

    /// Whether the replica and its generation are still current. Call it after a read, because the
    /// data of a removed replica or a replaced generation may be swept during the read.
    pub(crate) fn is_current(
        &self,
        partition: PartitionId,
        replica: &LocalReplica,
        generation: Generation,
    ) -> bool {
        let same = |now: LocalReplica| Arc::ptr_eq(&now.gate, &replica.gate);
        self.replica(partition).is_some_and(same) && replica.gate.generation() == generation
    }

    pub(crate) async fn read_disk(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &Bytes,
    ) -> Result<Option<Bytes>, Rejection> {
        self.counters.disk.increment(1);
        let (database, key) = (self.database.clone(), key.clone());
        let permit = self.disk_read_permit(self.value_bytes_max).await;
        let (pacer, began) = (self.core.pacer().clone(), Instant::now());
        let read = move || {
            let record = database.get(partition, generation, &key);
            // Return the permit with the record, so that the record stays accounted for until the
            // task has received it.
            (record.inspect(|_| pacer.note_disk_read(began.elapsed())), permit)
        };
        match tokio::task::spawn_blocking(read).await {
            Ok((read, _permit)) => read.map_err(|error| self.read_failed(partition, &error)),
            Err(interrupted) => Err(Rejection::Storage { reason: interrupted.to_string() }),
        }
    }

    /// Waits for the permits of a disk read that may return up to `bytes_max` bytes.
    pub(super) async fn disk_read_permit(&self, bytes_max: usize) -> Option<OwnedSemaphorePermit> {
        let permits = self.permits_for(bytes_max, DISK_READS_MAX);
        Arc::clone(&self.disk_reads.0).acquire_many_owned(permits).await.ok()
    }

    /// Returns how many of a semaphore's permits a read of up to `bytes_max` bytes takes. All
    /// permits together represent twice the scan pool, because few reads reach their maximum size.
    /// Two reads always fit.
    pub(super) fn permits_for(&self, bytes_max: usize, permits_total: usize) -> u32 {
        let budget = 2 * self.core.memory().pool(Purpose::Scans).limit();
        let permits = (permits_total * bytes_max).div_ceil(budget.max(1));
        u32::try_from(permits.clamp(1, permits_total / 2)).expect("there are few permits")
    }

    /// Logs a failed read, reports it to the core, and returns the rejection.
    pub(crate) fn read_failed(&self, partition: PartitionId, error: &StorageError) -> Rejection {
        let reason = error.to_string();
        if self.counters.failures.failed(partition, &reason) {
            tracing::error!(%partition, "a read failed: {reason}");
        }
        let group = GroupId::of_partition(partition);
        self.core.try_deliver(Event::DataUnreadable { group, reason: chain(error) });
        Rejection::Storage { reason }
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
