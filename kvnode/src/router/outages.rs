//! Bounds the memory of requests that wait for a partition without a leader.
//!
//! Any request may wait for an election. Once a partition has failed all requests for longer than
//! an election takes, its requests need memory from a small pool to keep waiting. If the pool is
//! full, a request fails with `no-leader`, but only after a probe that started after the request
//! has also found no leader.

use std::collections::HashMap;
use std::future::{pending, ready};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvcore::GroupId;
use kvcore::cluster::Health;
use kvcore::routing::reads::Reader;
use kvcore::routing::shared;
use kvcore::transaction::driver::Cluster;
use kvcore::transaction::serve;
use kvcore::watch::events::LEADER_SEARCHES_MAX;
use parking_lot::RwLock;
use placement::{NodeId, PartitionId};
use tokio::time::{sleep, timeout_at};

use super::Router;
use super::coalesce::Coalesced;
use super::route::{ATTEMPT_TIMEOUT, no_leader};
use crate::admission::Ticket;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::memory::{Memory, Permit, Pool, Purpose};
use crate::transport::CallError;

/// A partition is unavailable after it has failed all requests for this long, which is more than
/// two election timeouts. Scaled with the election timeout.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(2);
/// Failures further apart than this belong to different outages. Longer than any attempt. Scaled
/// with the election timeout.
const OUTAGE_RESET_AFTER: Duration = Duration::from_secs(10);
/// How long a probe waits for a node that is up, and for a node that is down. Scaled with the
/// election timeout.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT_DOWN: Duration = Duration::from_millis(50);
/// Estimated memory of a waiting request, excluding its payload.
pub(super) const REQUEST_BYTES: usize = 16 << 10;

/// The partitions whose last request failed.
#[derive(Debug)]
pub(super) struct Outages {
    by_partition: RwLock<HashMap<PartitionId, Outage>>,
    /// The number of outages. Requests skip the lock while there are none.
    count: AtomicUsize,
    /// Memory for the requests that wait for an unavailable partition or a hung leader.
    pub waiting: Pool,
    probes: Coalesced<PartitionId, bool>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    first_failure: Instant,
    last_failure: Instant,
}

impl Outages {
    pub fn new(memory: &Memory) -> Self {
        Self {
            by_partition: RwLock::default(),
            count: AtomicUsize::new(0),
            // An eighth of the default request buffer, which also counts the payloads.
            waiting: Pool::new(memory.pool(Purpose::Writes).limit() / 4),
            probes: Coalesced::default(),
        }
    }

    /// Returns the permit for a request, with a payload of `bytes`, to keep waiting.
    pub fn try_wait(&self, ticket: &Ticket, bytes: usize) -> Option<Permit> {
        let permit = self.waiting.try_reserve(REQUEST_BYTES + bytes)?;
        if !ticket.may_wait_in_outage() {
            return None;
        }

        ticket.note_waiting();
        Some(permit)
    }
}

impl Router {
    /// Records that a request failed to reach the leader of each of these partitions.
    pub(super) fn note_failures(&self, partitions: &[PartitionId]) {
        if partitions.is_empty() {
            return;
        }
        let now = Instant::now();
        let reset_after = self.node.view().scaled(OUTAGE_RESET_AFTER);
        let new = Outage { first_failure: now, last_failure: now };
        let mut outages = self.outages.by_partition.write();
        for partition in partitions {
            let outage = outages.entry(*partition).or_insert(new);
            if now.saturating_duration_since(outage.last_failure) >= reset_after {
                *outage = new;
            }
            outage.last_failure = now;
        }
        self.outages.count.store(outages.len(), Ordering::Relaxed);
    }

    /// Records that the leaders of these partitions have responded.
    pub(super) fn note_successes(&self, partitions: &[PartitionId]) {
        if self.find_outage(partitions, |_| true).is_none() {
            return;
        }
        let mut outages = self.outages.by_partition.write();
        for partition in partitions {
            outages.remove(partition);
        }
        self.outages.count.store(outages.len(), Ordering::Relaxed);
    }

    /// Returns the first of these partitions that has failed all requests for longer than an
    /// election takes.
    pub(super) fn first_unavailable(&self, partitions: &[PartitionId]) -> Option<PartitionId> {
        self.find_outage(partitions, |outage| {
            outage.first_failure.elapsed() >= self.node.view().scaled(UNAVAILABLE_AFTER)
                && outage.last_failure.elapsed() < self.node.view().scaled(OUTAGE_RESET_AFTER)
        })
    }

    /// Returns whether the last request to a key's partition has failed.
    pub(crate) fn is_failing(&self, key: &[u8]) -> bool {
        self.view().is_some_and(|view| self.first_failing(&[view.ring.partition_of(key)]).is_some())
    }

    pub(super) fn find_outage(
        &self,
        partitions: &[PartitionId],
        is_wanted: impl Fn(Outage) -> bool,
    ) -> Option<PartitionId> {
        if self.outages.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let outages = self.outages.by_partition.read();
        partitions.iter().copied().find(|it| outages.get(it).copied().is_some_and(&is_wanted))
    }

    /// Fails unless a probe finds the partition's leader. Concurrent callers share a probe.
    pub(super) async fn require_leader(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let found = timeout_at(deadline.into(), self.has_leader(partition)).await;
        if found.unwrap_or(false) {
            self.note_successes(&[partition]);
            return Ok(());
        }
        self.note_failures(&[partition]);
        Err(no_leader(GroupId::of_partition(partition)))
    }

    /// Returns the partitions whose leader this node can reach. Concurrent callers share probes.
    pub(crate) async fn find_leaders(&self, partitions: Vec<PartitionId>) -> Vec<PartitionId> {
        let probe =
            async |partition: PartitionId| self.has_leader(partition).await.then_some(partition);
        let is_valid = |partition: &PartitionId| {
            self.view().is_some_and(|view| (partition.get() as usize) < view.state.replicas.len())
        };
        let partitions = partitions.into_iter().take(LEADER_SEARCHES_MAX).filter(is_valid);
        join_all(partitions.map(probe)).await.into_iter().flatten().collect()
    }

    /// Like [`Router::find_leader`], but concurrent callers share a probe.
    async fn has_leader(&self, partition: PartitionId) -> bool {
        let probe = Box::pin(self.find_leader(partition));
        shared::call(self, &self.outages.probes, &partition, probe).await
    }

    /// Whether any replica confirms that it leads the partition.
    async fn find_leader(&self, partition: PartitionId) -> bool {
        let Some(view) = self.view() else { return false };
        let group = GroupId::of_partition(partition);
        let mut nodes: Vec<NodeId> = view.state.members(group).iter().map(|it| it.node).collect();
        let leader = self.known_leader(group).filter(|leader| !nodes.contains(leader));
        nodes.extend(leader);
        let responses = FuturesUnordered::new();
        for node in nodes {
            let is_up = view.node(node).is_none_or(|record| record.health == Health::Up);
            let timeout = if is_up { PROBE_TIMEOUT } else { PROBE_TIMEOUT_DOWN };
            responses.push(self.leads(node, partition, timeout));
        }
        responses.any(ready).await
    }

    pub(super) async fn leads(
        &self,
        node: NodeId,
        partition: PartitionId,
        timeout: Duration,
    ) -> bool {
        let deadline = Instant::now() + self.node.view().scaled(timeout);
        match node == self.node.id() {
            true => serve::begin_read(&self.store, partition, deadline).await.is_ok(),
            false => self.read_index(node, partition, deadline).await.is_some(),
        }
    }

    /// Forwards a large request. Abandons the call, with an unknown outcome, if the node stops
    /// confirming its leadership and the pool for waiting requests is full.
    pub(super) async fn forward_large(
        &self,
        node: NodeId,
        partition: PartitionId,
        request: PeerRequest,
        deadline: Instant,
    ) -> Result<PeerResponse, CallError> {
        let bytes = request.size();
        let abandoned = async {
            sleep(self.node.view().scaled(ATTEMPT_TIMEOUT)).await;
            while self.leads(node, partition, ATTEMPT_TIMEOUT).await {
                sleep(self.node.view().scaled(ATTEMPT_TIMEOUT)).await;
            }
            if let Some(_permit) = self.outages.try_wait(&self.ticket, bytes) {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            response = self.peers.call(node, request, deadline) => response,
            () = abandoned => Err(CallError::Deadline),
        }
    }
}
