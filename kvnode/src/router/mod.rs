//! Where a request is executed: here, on the leader, or nowhere.
//!
//! Invariants
//! * A request that another node sent is executed or refused here, never forwarded again.
//! * A write goes to another node only after an explicit "not applied", or if no byte of it left.
//! * The view chooses whom to ask; whether the asked may answer is Raft's decision.

mod backup;
mod coalesce;
pub mod contents;
mod counts;
mod events;
mod follower_reads;
mod hints;
mod merge;
mod outages;
mod read_only;
mod request;
mod route;
mod scan;
mod several;
mod silent;
mod transactions;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use kvcore::cluster::{ClusterCommand, ClusterOutcome};
use kvcore::decisions::readiness::{self, LocalGroup};
use kvcore::partition::{Command, Record, WriteOutcome};
use kvcore::{GroupId, LogIndex};
use placement::{Epoch, NodeId, NodeName, PartitionId, Placement};
use tokio::sync::Semaphore;

use crate::identity::local::LocalNode;
use crate::rate_limits::RatesByPrefix;
use crate::replica::sizes::{check_command, check_key};
use crate::replica::store::Written;
use crate::replica::store::{LocalStore, Stored};
use crate::rpc::error::RequestError;
use crate::rpc::timings::WriteTimings;
use crate::runtime::clock;
use crate::transport::Peers;
use crate::view::View;
use coalesce::Coalesced;
use counts::RouteCounts;
use hints::LeaderHints;
pub use kvapi::Consistency;
use outages::Outages;
use request::{Order, Read, Shares, Transfer, Write};
pub use scan::KeyPage;
use silent::SilentNodes;

/// How a request is to be served.
#[derive(Clone, Copy, Debug)]
pub struct RequestOptions {
    /// Execute it here or refuse it, instead of forwarding it.
    pub direct: bool,
    /// When to give up.
    pub deadline: Instant,
}

/// An answer with where it came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Served<T> {
    /// The answer.
    pub value: T,
    /// The key's partition.
    pub partition: PartitionId,
    /// The node that executed the request.
    pub served_by: NodeName,
    /// The epoch in force here when the request was answered.
    pub epoch: Epoch,
    /// For a stale read: milliseconds since the replica that served it last had everything
    /// committed, 0 on the leader. What was committed later than that may be missing.
    pub staleness_ms: Option<u64>,
    /// For a write that took long: where the time went.
    pub spent: Option<WriteTimings>,
}

/// Where a key lives, and who leads there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The ring's word.
    pub placement: Placement,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
}

/// Executes requests for keys, on this node or on the one that leads.
#[derive(Debug)]
pub struct Router {
    node: LocalNode,
    store: LocalStore,
    peers: Peers,
    hints: LeaderHints,
    silent: SilentNodes,
    outages: Outages,
    routed: RouteCounts,
    listings: Semaphore,
    /// Turns of the listings that do not fit into their memory pool.
    large_listings: Semaphore,
    /// Places for those who read whole partitions.
    readers: Arc<Semaphore>,
    /// Places for those who have a snapshot of one, and wait to read it.
    snapshots: Arc<Semaphore>,
    /// Reads of a key that wait for its leader.
    reads: Coalesced<Bytes, Result<(Stored, NodeId), RequestError>>,
    /// Questions how far the leader of a partition is.
    indexes: Coalesced<(PartitionId, NodeId), Option<LogIndex>>,
    /// Whether the node has been ready since it started.
    was_ready: AtomicBool,
}

impl Router {
    pub(crate) fn new(node: LocalNode, store: LocalStore, peers: Peers) -> Self {
        let (hints, silent) = (LeaderHints::default(), SilentNodes::default());
        let (routed, listings) = (RouteCounts::default(), Semaphore::new(scan::LISTINGS_MAX));
        let (reads, indexes) = (Coalesced::default(), Coalesced::default());
        let readers = Arc::new(Semaphore::new(backup::READERS_MAX));
        let snapshots = Arc::new(Semaphore::new(backup::SNAPSHOTS_MAX));
        let outages = Outages::new(store.core.memory());
        Self {
            node,
            store,
            peers,
            hints,
            silent,
            outages,
            routed,
            listings,
            large_listings: Semaphore::new(scan::LARGE_LISTINGS_MAX),
            readers,
            snapshots,
            reads,
            indexes,
            was_ready: AtomicBool::new(false),
        }
    }

    /// Executes a command of a client.
    ///
    /// # Errors
    /// [`RequestError`], which knows what became of the command.
    pub async fn write(
        &self,
        command: Command,
        options: RequestOptions,
    ) -> Result<Served<WriteOutcome>, RequestError> {
        let key = check_command(&command, self.store.value_bytes_max)?
            .ok_or(RequestError::KeyLength { bytes: 0 })?;
        let partition = self.partition_of(key)?;
        let group = GroupId::of_partition(partition);
        let (written, node) = self.route(group, Write { partition, command }, options).await?;
        let Written { outcome, spent } = written;
        Ok(Served { spent, ..self.served(outcome, partition, node, None) })
    }

    /// Reads a key's record.
    ///
    /// # Errors
    /// [`RequestError`]; a read that fails has changed nothing.
    pub async fn read(
        &self,
        key: Bytes,
        consistency: Consistency,
        options: RequestOptions,
    ) -> Result<Served<Option<Record>>, RequestError> {
        check_key(&key)?;
        let partition = self.partition_of(&key)?;
        let (stored, node) = match self.read_here(partition, &key, consistency, options).await {
            Some(stored) => (stored, self.node.id()),
            None if !options.direct && consistency == Consistency::Linearizable => {
                // Boxed, as all that is rare: the reads that memory answers would carry its room around.
                Box::pin(self.read_elsewhere(partition, key, options)).await?
            }
            None => {
                let request = Read { partition, key, consistency };
                Box::pin(self.route(GroupId::of_partition(partition), request, options)).await?
            }
        };
        let Stored { record, staleness_ms } = stored;
        let record = record.map(Record::decode).transpose();
        let record = record.map_err(|error| RequestError::Storage { reason: error.to_string() })?;
        Ok(self.served(record, partition, node, staleness_ms))
    }

    /// Executes a command for group 0, wherever its leader is.
    pub(crate) async fn cluster(
        &self,
        command: ClusterCommand,
        deadline: Instant,
    ) -> Result<ClusterOutcome, RequestError> {
        let options = RequestOptions { direct: false, deadline };
        let (outcome, _) = self.route(GroupId::CLUSTER, Order(command), options).await?;
        Ok(outcome)
    }

    /// Asks group 0's leader for this node's shares of the rate limits, by what clients ask of it.
    pub(crate) async fn rate_shares(
        &self,
        asked: RatesByPrefix,
        deadline: Instant,
    ) -> Result<RatesByPrefix, RequestError> {
        let options = RequestOptions { direct: false, deadline };
        let request = Shares { node: self.node.id(), asked };
        Ok(self.route(GroupId::CLUSTER, request, options).await?.0)
    }

    /// Moves the leadership of a partition to another of its nodes; returns when it has moved.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`] if nobody could be made to move it in time; it may still move after
    /// [`RequestError::OutcomeUnknown`].
    pub async fn transfer(
        &self,
        partition: PartitionId,
        to: NodeId,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let group = GroupId::of_partition(partition);
        if self.known_leader(group) == Some(to) {
            return Ok(());
        }
        let options = RequestOptions { direct: false, deadline };
        self.route(group, Transfer { group, to }, options).await?;
        Ok(())
    }

    /// What time it is for the cluster, in unix milliseconds.
    #[must_use]
    pub fn clock_ms(&self) -> u64 {
        self.store.clock.unix_ms(clock::now())
    }

    /// The view in force; none before the node knows a cluster.
    #[must_use]
    pub fn view(&self) -> Option<Arc<View>> {
        self.node.view().load()
    }

    /// The epoch in force; 0 before the node knows a cluster.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.node.view().epoch()
    }

    /// Whether a load balancer should send requests to this node.
    ///
    /// # Errors
    /// The reasons why not.
    pub fn ready(&self) -> Result<(), Vec<String>> {
        let view = self.view().ok_or_else(|| vec!["the cluster is not initialised".to_owned()])?;
        // The core cannot run meanwhile, so what it knows of leaders is outdated.
        if self.store.database.is_waiting_for_space() {
            return Err(vec!["the disk has no free space: waiting for space".to_owned()]);
        }
        let groups = self.store.groups.load();
        let was_ready = self.was_ready.load(Ordering::Relaxed);
        let local = |group| {
            let known = groups.get(group)?;
            Some(LocalGroup::of(known.leader.is_some(), &known.replica.as_ref()?.gate, was_ready))
        };
        let local = |group| local(group).unwrap_or(LocalGroup::Missing);
        readiness::check(&view.state, self.node.id(), &self.peers.failing_for(), local)?;
        self.was_ready.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Where a key lives; none before the node knows a cluster.
    #[must_use]
    pub fn locate(&self, key: &[u8]) -> Option<Located> {
        let placement = self.node.view().with(|view| view.map(|view| view.ring.locate(key)))?;
        let leader = self.known_leader(GroupId::of_partition(placement.partition));
        Some(Located { placement, leader })
    }

    /// The node that leads a group, as far as this node knows.
    #[must_use]
    pub fn known_leader(&self, group: GroupId) -> Option<NodeId> {
        let groups = self.store.groups.load();
        match groups.get(group) {
            Some(known) if known.replica.is_some() => known.leader,
            _ => self.hints.get(group),
        }
    }

    /// How the requests that were routed since the last call found their way.
    pub(crate) fn take_misrouted_per_mille(&self) -> u32 {
        self.routed.take_per_mille()
    }

    /// Executes nothing here any more; requests still go to other nodes.
    pub(crate) fn close(&self) {
        self.store.closing.store(true, Ordering::Release);
    }

    pub(crate) fn store(&self) -> &LocalStore {
        &self.store
    }

    fn partition_of(&self, key: &[u8]) -> Result<PartitionId, RequestError> {
        let look = || self.node.view().with(|view| view.map(|view| view.ring.partition_of(key)));
        self.routed.time(look).ok_or(RequestError::NotInitialised)
    }

    /// A read that this node can answer by itself: of what it leads under a lease, or stale.
    async fn read_here(
        &self,
        partition: PartitionId,
        key: &Bytes,
        consistency: Consistency,
        options: RequestOptions,
    ) -> Option<Stored> {
        let answer = match (self.store.read_quickly(partition, key, consistency), consistency) {
            (Some(answer), _) => answer,
            // Only the disk knows: still nearer than any other node.
            (None, Consistency::Stale) => {
                Box::pin(self.store.read(partition, key, consistency, options.deadline)).await
            }
            (None, Consistency::Linearizable) => return None,
        };
        answer.ok()
    }

    fn served<T>(
        &self,
        value: T,
        partition: PartitionId,
        node: NodeId,
        staleness_ms: Option<u64>,
    ) -> Served<T> {
        let own = &self.node.registration().name;
        self.node.view().with(|view| {
            let name = match view {
                Some(view) if node != self.node.id() => view.name_of(node).unwrap_or(own),
                Some(_) | None => own,
            };
            let epoch = view.map_or(Epoch::ZERO, View::epoch);
            Served { value, partition, served_by: name.clone(), epoch, staleness_ms, spent: None }
        })
    }
}
