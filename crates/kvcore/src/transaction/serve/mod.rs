//! Serves linearizable reads on a replica, beside the locks of transactions.
//!
//! A read begins with a ticket, which proves that the replica still led after the read had arrived. It
//! writes to the log only to record that a value has expired.
//!
//! - `confirm`: getting a ticket.
//! - [`rounds`]: asking the followers for confirmations.
//! - `key`: reads of one key.
//! - `memory`: the reads of one key that need only memory.
//! - `snapshot`: reads of several keys of a partition.
//! - `locks`: waiting for locks.

mod confirm;
mod key;
mod locks;
mod memory;
pub mod rounds;
mod snapshot;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use placement::PartitionId;

pub use self::confirm::{
    begin_forwarded_read, begin_read, begin_read_in_core, join_round, try_begin_read,
};
pub use self::key::{Stored, expires_ms, read_as_follower, read_key, read_stored};
pub use self::locks::{
    Holders, is_uncommitted, lock_deadline, reject_if_stuck, wait_for_holders, wait_for_key,
};
pub use self::memory::{Cached, may_be_locked, read_from_memory};
use self::rounds::WaitingRead;
pub use self::snapshot::{Filter, Found, Query, QueryError, Rows, SharedLimit, read_snapshot};
use super::runtime::{Observation, Runtime};
use crate::ids::Generation;
use crate::overload::Overload;
use crate::partition::transaction::{Holder, Lock};
use crate::read_gate::{ReadGate, ReadTicket};
use crate::rejection::Rejection;
use crate::time::Time;
use crate::write_delay::WriteDelay;

/// Maximum attempts of a read that restarts because the replica's data was replaced, a value has
/// expired, or a key was locked.
pub const ATTEMPTS_MAX: usize = 8;

/// A node's replicas and its core.
pub trait Store: Runtime {
    /// A snapshot of the store.
    type ReadPoint: Send;

    /// Returns the time on the core's clock.
    fn core_time(&self) -> Time;

    /// Returns the gate of the local replica, if that has data.
    fn gate(&self, partition: PartitionId) -> Result<Arc<ReadGate>, Rejection>;

    /// Returns whether the cluster has enabled leases.
    fn has_leases(&self) -> bool;

    /// Passes a read to this node's [rounds](rounds::run).
    fn queue_for_round(&self, read: WaitingRead);

    /// Starts a read if the lease is valid, and requests a renewal if the lease expires soon.
    fn begin_lease_read(&self, gate: &ReadGate, partition: PartitionId) -> Option<ReadTicket>;

    /// Waits until the core confirms that this replica is the leader and has applied everything
    /// committed before this call.
    fn confirm_in_core(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Rejection>> + Send;

    /// Commits the current time, so that no later leader can return a value that has expired.
    fn commit_tick(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Rejection>> + Send;

    /// Reads a key's encoded record.
    fn record(
        &self,
        replica: &Replica,
        key: &Bytes,
    ) -> impl Future<Output = Result<Option<Bytes>, Rejection>> + Send;

    /// Reads a row from memory. On a real node, the future is ready immediately.
    fn cached_row(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> impl Future<Output = Result<Cached, Rejection>> + Send;

    /// Reads and decodes a system row.
    fn system_row<T: serde::de::DeserializeOwned + Send + 'static>(
        &self,
        replica: &Replica,
        row: Bytes,
    ) -> impl Future<Output = Result<Option<T>, Rejection>> + Send;

    fn read_point(&self, replica: &Replica) -> impl Future<Output = Self::ReadPoint> + Send;

    /// Calls [`Query::run`] on a snapshot. Returns `None` if the values exceed the query's limit.
    fn run_query(
        &self,
        point: Self::ReadPoint,
        query: Query,
    ) -> impl Future<Output = Result<Option<Found>, Rejection>> + Send;

    /// Returns a future that completes with the first [`Effect::Unlocked`](crate::Effect::Unlocked)
    /// after this call.
    fn next_unlock(&self, partition: PartitionId) -> impl Future<Output = ()> + Send;

    /// Delivers [`Event::DelayWrites`](crate::Event::DelayWrites).
    fn delay_writes(&self, partition: PartitionId, delay: WriteDelay);

    /// Calls [`Cluster::is_uncommitted`](super::driver::Cluster::is_uncommitted).
    fn query_home(&self, holder: Holder, deadline: Instant) -> impl Future<Output = bool> + Send;

    /// Starts to [recover](super::driver::cleanup::recover) a lock, unless that is in progress.
    fn request_recovery(&self, partition: PartitionId, lock: Lock);
}

/// The data of a local replica, as it was when a read began.
#[derive(Clone, Debug)]
pub struct Replica {
    pub partition: PartitionId,
    pub gate: Arc<ReadGate>,
    pub generation: Generation,
}

impl Replica {
    pub fn of(store: &impl Store, partition: PartitionId) -> Result<Self, Rejection> {
        let gate = store.gate(partition)?;
        Ok(Self { partition, generation: gate.generation(), gate })
    }

    /// Call this after a read, because the data of a removed replica or a replaced generation may
    /// be swept during the read.
    pub fn is_current(&self, store: &impl Store) -> bool {
        store.gate(self.partition).is_ok_and(|gate| Arc::ptr_eq(&gate, &self.gate))
            && self.gate.generation() == self.generation
    }

    /// Returns the partition's time according to the leader's clock.
    fn clock_ms(&self, store: &impl Store) -> u64 {
        self.gate.clock_ms(store.core_time())
    }
}

/// Calls `read` on a state that includes everything committed before the request arrived. Begins the read,
/// unless the request already has a ticket.
pub async fn as_leader<S: Store, T, F: Future<Output = Result<T, Rejection>>>(
    store: &S,
    (partition, mut ticket): (PartitionId, Option<ReadTicket>),
    keys: usize,
    deadline: Instant,
    read: impl Fn(Replica) -> F,
) -> Result<T, Rejection> {
    for attempt in 0..ATTEMPTS_MAX {
        let ticket = match ticket.take() {
            Some(ticket) => ticket,
            None if attempt == 0 => begin_read(store, partition, deadline).await?,
            // A slow read would outlast each lease. Boxed to keep the future small.
            None => Box::pin(begin_read_in_core(store, partition, deadline)).await?,
        };
        let replica = Replica::of(store, partition)?;
        if !replica.gate.has_applied(&ticket) {
            continue;
        }

        let found = read(replica.clone()).await?;
        if replica.gate.is_lease_still_valid(&ticket, store.core_time())
            && replica.is_current(store)
        {
            store.observe(Observation::Read { keys, is_leased: ticket.is_leased() });
            return Ok(found);
        }
    }
    Err(Rejection::Overloaded(Overload::ReplicaChanged))
}
