//! Routes the reads of several keys. They are split by leader, and then by count and bytes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use kvcore::partition::Limits;
use kvcore::routing::candidates;
use kvcore::transaction::driver::{ATTEMPT_TIMEOUT, Cluster};
use kvcore::transaction::reads::{ReaderId, SnapshotRequest, SnapshotResponse};
use kvcore::transaction::runtime::Runtime;
use kvcore::{GroupId, Rejection};
use placement::{NodeId, PartitionId};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Router;
use super::request::Request;
use crate::observability::clients::trace::{Phase, Timer};
use crate::replica::serve::HomeQuery;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::reads::ReplicaRead;
use crate::transport::CallError;

/// A node gets another request once the keys have this size, so that no frame holds up its connection.
const BATCH_BYTES_MAX: usize = 1 << 20;

impl Router {
    /// Reads from the presumed leaders, and then routes each request that they have not served.
    pub(super) async fn route_snapshots(
        &self,
        requests: Vec<(PartitionId, SnapshotRequest)>,
        deadline: Instant,
    ) -> Result<Vec<SnapshotResponse>, RequestError> {
        let responses = match requests.len() {
            1 => vec![None],
            _ => self.read_on_leaders(&requests, deadline).await,
        };

        let mut routed = Vec::new();
        for ((partition, request), response) in requests.into_iter().zip(&responses) {
            if response.is_none() {
                let read = ReplicaRead::of_snapshots([(partition, request)]);
                let request = Request::read(read, PeerResponse::into_snapshot);
                routed.push(Box::pin(self.call_leader(partition, request, deadline)));
            }
        }
        let mut routed = try_join_all(routed).await?.into_iter();
        Ok(responses.into_iter().filter_map(|it| it.or_else(|| routed.next())).collect())
    }

    /// Makes one attempt on each presumed leader. Returns `None` for the requests that were not served.
    pub(super) async fn read_on_leaders(
        &self,
        requests: &[(PartitionId, SnapshotRequest)],
        deadline: Instant,
    ) -> Vec<Option<SnapshotResponse>> {
        let mut responses = vec![None; requests.len()];
        let _working = self.ticket.working();
        let read = |(node, indexes): (NodeId, Vec<usize>)| {
            let batch = ReplicaRead::of_snapshots(indexes.iter().map(|it| requests[*it].clone()));
            async move { (indexes, self.read_on(node, batch, deadline).await) }
        };
        let mut batches = Vec::new();
        for (node, indexes) in self.by_leader(requests.iter().map(|(partition, _)| *partition)) {
            let parts = split(indexes, |index| requests[index].1.size());
            batches.extend(parts.into_iter().map(|part| (node, part)));
        }

        for (indexes, results) in join_all(batches.into_iter().map(read)).await {
            for (index, result) in indexes.into_iter().zip(results) {
                responses[index] = result.ok();
            }
        }
        responses
    }

    pub(super) async fn route_resume(&self, reader: ReaderId, all: Vec<PartitionId>) {
        let deadline = Instant::now() + self.scaled(ATTEMPT_TIMEOUT);
        let mut calls = Vec::new();
        for (node, indexes) in self.by_leader(all.iter().copied()) {
            let partitions: Vec<_> = indexes.into_iter().map(|index| all[index]).collect();
            if node == self.node.id() {
                self.store.resume_writes(reader, &partitions);
            } else {
                calls.push(self.peers.call(
                    node,
                    PeerRequest::ResumeWrites { reader, partitions },
                    deadline,
                ));
            }
        }

        let _working = self.ticket.working();
        join_all(calls).await;
    }

    /// Serves the queries of the local replicas' readers. Runs until the node stops.
    pub(crate) async fn query_homes(self: Arc<Self>, mut queries: mpsc::Receiver<HomeQuery>) {
        let mut running = JoinSet::new();
        while let Some(HomeQuery { holder, deadline, mut reply }) = queries.recv().await {
            while running.try_join_next().is_some() {}
            let router = Arc::clone(&self);
            running.spawn(async move {
                tokio::select! {
                    () = reply.closed() => None,
                    response = router.is_uncommitted(holder, deadline) => reply.send(response).ok(),
                }
            });
        }
    }

    /// Groups the indexes of partitions by presumed leader, with this node last, so that the other
    /// nodes work while it does. Omits the partitions that are failing.
    fn by_leader(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Vec<(NodeId, Vec<usize>)> {
        let Some(view) = self.view() else { return Vec::new() };
        let mut batches: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, partition) in partitions.enumerate() {
            let leader =
                candidates::choose(self, &view.state, GroupId::of_partition(partition), None, &[]);
            if let Some(leader) = leader.filter(|_| self.first_failing(&[partition]).is_none()) {
                batches.entry(leader).or_default().push(index);
            }
        }
        let local = batches.remove_entry(&self.node.id());
        batches.into_iter().chain(local).collect()
    }

    /// Makes one attempt on a node. Returns no results if the node has not served the batch.
    async fn read_on(
        &self,
        node: NodeId,
        batch: ReplicaRead,
        deadline: Instant,
    ) -> Vec<Result<SnapshotResponse, Rejection>> {
        let deadline = deadline.min(Instant::now() + self.scaled(ATTEMPT_TIMEOUT));
        let _timer = Timer::start(Phase::Reading);
        match self.call(node, PeerRequest::ReadSnapshots(batch), deadline).await {
            Ok(PeerResponse::Snapshots(results)) => return results,
            Err(CallError::Lost | CallError::Deadline) => self.unresponsive.set(node, true),
            Ok(_) | Err(CallError::NotSent(_)) => {}
        }
        Vec::new()
    }
}

/// Splits the indexes of one node's requests into batches that it accepts.
fn split(indexes: Vec<usize>, bytes_of: impl Fn(usize) -> usize) -> Vec<Vec<usize>> {
    let mut batches: Vec<Vec<usize>> = Vec::new();
    let mut bytes = 0;
    for index in indexes {
        match batches.last_mut() {
            Some(batch) if batch.len() < Limits::BATCH_MAX && bytes < BATCH_BYTES_MAX => {
                batch.push(index);
            }
            Some(_) | None => {
                batches.push(vec![index]);
                bytes = 0;
            }
        }
        bytes += bytes_of(index);
    }
    batches
}
