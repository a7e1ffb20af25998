//! Connects the [transaction driver](kvcore::transaction::driver) to the router.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kvcore::partition::transaction::{Holder, Lock, TransactionId};
use kvcore::partition::{Command, WriteOutcome};
use kvcore::routing::Policy;
use kvcore::stamp::Stamp;
use kvcore::transaction::driver::{ATTEMPT_TIMEOUT, Cluster, DriverState};
use kvcore::transaction::reads::{ReaderId, SnapshotRequest, SnapshotResponse};
use kvcore::transaction::runtime::{Observation, Runtime};
use kvcore::{Faults, Level};
use placement::{NodeId, PartitionId};
use tokio::runtime::Handle;

use super::Router;
use super::request::{Request, unpack};
use crate::observability::clients::trace;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::memory::Permit;
use crate::runtime::{stall, wakes};

impl Router {
    /// Replaces `NoLeader` if the partition has served a call since, or if the call had too little time
    /// to tell that from an overload.
    pub(super) fn blame_deadline(
        &self,
        error: RequestError,
        began: Instant,
        deadline: Instant,
    ) -> RequestError {
        let RequestError::NoLeader { partition } = error else { return error };
        let was_short = deadline < began + self.scaled(ATTEMPT_TIMEOUT);
        if self.first_failing(&[partition]).is_none()
            || (was_short && self.first_unavailable(&[partition]).is_none())
        {
            RequestError::TimedOut
        } else {
            error
        }
    }
}

impl Runtime for Router {
    fn now(&self) -> Instant {
        self.store.now()
    }

    fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
        self.store.sleep_until(at)
    }

    fn scaled(&self, time: Duration) -> Duration {
        self.store.scaled(time)
    }

    fn level(&self) -> Level {
        self.store.level()
    }

    fn faults(&self) -> Faults {
        self.store.faults
    }

    fn observe(&self, observation: Observation) {
        self.store.observe(observation);
    }
}

impl Cluster for Router {
    type Error = RequestError;
    type Permit = Permit;

    fn node(&self) -> NodeId {
        self.node.id()
    }

    fn partitioner(&self) -> Result<impl Fn(&[u8]) -> PartitionId + Send, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        Ok(move |key: &[u8]| view.ring.partition_of(key))
    }

    fn clock_ms(&self) -> u64 {
        Router::clock_ms(self)
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut DriverState) -> T) -> T {
        access(&mut self.coordination.state.lock())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        // A guard that is dropped while the node stops has no runtime.
        if let Ok(runtime) = Handle::try_current() {
            let task = self.ticket.run(trace::propagate(stall::propagate(task)));
            runtime.spawn(wakes::absorb(task));
        }
    }

    fn first_failing(&self, partitions: &[PartitionId]) -> Option<PartitionId> {
        self.find_outage(partitions, |_| true)
    }

    fn admit_waiting(&self, bytes: usize) -> Option<Permit> {
        self.outages.try_wait(&self.ticket, bytes)
    }

    fn spare_memory(&self, bytes: usize) -> Option<Permit> {
        let pool = self.store.transactions.pool();
        (pool.used() + bytes <= pool.limit() / 4).then(|| pool.charge(bytes))
    }

    async fn reserve_memory(&self, bytes: usize) -> Permit {
        let pool = self.store.transactions.pool();
        let mut permit = pool.reserve_in_order(bytes.min(pool.limit() / 2)).await;
        permit.cover(bytes);
        permit
    }

    async fn admit_contended(&self, keys: usize) -> Permit {
        /// The requests of a pass cost about as much as this many keys.
        const OVERHEAD: usize = 16;
        let pool = &self.coordination.contended_keys;
        // The widest reader leaves room for others.
        pool.reserve_in_order((OVERHEAD + keys).min(pool.limit() / 2)).await
    }

    async fn wait_for_leader(
        &self,
        partition: PartitionId,
        bytes: usize,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        self.transaction_status(partition, false, (bytes, deadline)).await.map(drop)
    }

    async fn send_stamped(
        &self,
        partition: PartitionId,
        command: Command,
        stamp: Option<Stamp>,
        deadline: Instant,
    ) -> Result<WriteOutcome, RequestError> {
        self.call_leader(partition, Request::write(partition, command, stamp), deadline).await
    }

    async fn read_snapshots(
        &self,
        requests: Vec<(PartitionId, SnapshotRequest)>,
        deadline: Instant,
    ) -> Result<Vec<SnapshotResponse>, RequestError> {
        let began = Instant::now();
        let read = self.route_snapshots(requests, deadline).await;
        read.map_err(|error| self.blame_deadline(error, began, deadline))
    }

    fn try_read_snapshots(
        &self,
        requests: &[(PartitionId, SnapshotRequest)],
        deadline: Instant,
    ) -> impl Future<Output = Vec<Option<SnapshotResponse>>> + Send {
        self.read_on_leaders(requests, deadline)
    }

    async fn resume_writes(&self, reader: ReaderId, partitions: Vec<PartitionId>) {
        self.route_resume(reader, partitions).await;
    }

    async fn is_uncommitted(&self, holder: Holder, deadline: Instant) -> bool {
        let message = PeerRequest::IsUncommitted(holder);
        let request = Request::new(message, Policy::READ, unpack!(PeerResponse::IsUncommitted));
        self.call_leader(holder.home, request, deadline).await == Ok(true)
    }

    async fn report_wound(&self, coordinator: NodeId, id: TransactionId) {
        if coordinator == self.node.id() {
            return self.with_state(|state| state.note_wounded(id));
        }
        let deadline = Instant::now() + self.scaled(ATTEMPT_TIMEOUT);
        let _ = self.peers.call(coordinator, PeerRequest::Wounded(id), deadline).await;
    }

    async fn writing_locks(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<Vec<Lock>, RequestError> {
        Ok(self.transaction_status(partition, true, (0, deadline)).await?.writing_locks)
    }
}
