//! Routes watch requests to the nodes that have the events.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use kvcore::GroupId;
use kvcore::partition::{Prefixes, Record};
use kvcore::routing::Policy;
use kvcore::watch::events::{EventCursor, EventsFound, Probe, RESPONSE_MARGIN, Retention};
use placement::{NodeId, PartitionId};
use rand::seq::SliceRandom;
use tokio::time::timeout_at;

use super::request::{Request, unpack};
use super::{Consistency, RequestOptions, Router};
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::reads::{Part, ReplicaRead};

/// Number of peers queried at a time about leaders that this node cannot reach.
const QUERIED_PEERS: usize = 4;

impl Router {
    /// Starts or renews the retention of a partition's events. Also returns the leader.
    pub(crate) async fn keep_events(
        &self,
        partition: PartitionId,
        is_for_backup: bool,
        deadline: Instant,
    ) -> Result<(Retention, NodeId), RequestError> {
        let message = PeerRequest::KeepEvents { partition, is_for_backup };
        // Not a read, but repeating the request is harmless.
        let request = Request::new(message, Policy::READ, unpack!(PeerResponse::Retention));
        let options = RequestOptions { direct: false, deadline };
        self.route(GroupId::of_partition(partition), request, options).await
    }

    /// Requests events from a node, which waits for new events until `wait_until`. If a peer has
    /// not responded `grace` after that, all partitions are returned as `unserved`.
    pub(crate) async fn events(
        &self,
        node: NodeId,
        cursors: Vec<EventCursor>,
        prefixes: Option<Prefixes>,
        wait_until: Instant,
        grace: Duration,
    ) -> EventsFound {
        if node == self.node.id() {
            return self.store.events(cursors, prefixes, wait_until).await;
        }
        let unserved = cursors.iter().map(|cursor| cursor.partition).collect();
        // The peer derives its wait from the deadline of the call.
        let call = self.peers.call(
            node,
            PeerRequest::Events { cursors, prefixes },
            wait_until + RESPONSE_MARGIN,
        );
        match timeout_at((wait_until + grace).into(), call).await {
            Ok(Ok(PeerResponse::ConfirmedEvents(found, anchors, confirmations))) => {
                EventsFound { anchors, confirmations, ..found }
            }
            Ok(Ok(_) | Err(_)) | Err(_) => EventsFound { unserved, ..EventsFound::default() },
        }
    }

    /// Tells all leaders which changes this node's replicas need without delay.
    pub(crate) async fn report_watched(&self, prefixes: Prefixes) {
        let request = PeerRequest::Events { cursors: Vec::new(), prefixes: Some(prefixes) };
        self.broadcast(&request).count().await;
    }

    /// Returns the partitions whose leader is reachable from a peer. Queries a few random peers.
    pub(crate) async fn find_leaders_via_peers(
        &self,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> Vec<PartitionId> {
        let Some(view) = self.view() else { return Vec::new() };
        let failing = self.peers.failing_for();
        let mut peers: Vec<NodeId> = view.state.nodes.keys().copied().collect();
        peers.retain(|node| *node != self.node.id());
        peers.shuffle(&mut rand::rng());
        peers.sort_by_key(|node| failing.get(node).is_some_and(|time| !time.is_zero()));
        let query = async |node: NodeId| {
            let request = PeerRequest::FindLeaders { partitions: partitions.clone() };
            match self.peers.call(node, request, deadline).await {
                Ok(PeerResponse::Leaders(found)) => found,
                Ok(_) | Err(_) => Vec::new(),
            }
        };
        let responses = join_all(peers.into_iter().take(QUERIED_PEERS).map(query)).await;
        responses.into_iter().flatten().collect()
    }

    /// Queries all owners of a partition, and waits at most `grace` for each.
    pub(crate) async fn probe(&self, partition: PartitionId, grace: Duration) -> Probe {
        let Some(view) = self.view() else { return Probe::default() };
        let (owners, now): (Vec<NodeId>, _) = (view.owners(partition).collect(), Instant::now());
        let mut requests = Vec::new();
        for &node in &owners {
            requests.push(self.events(node, vec![EventCursor::probe(partition)], None, now, grace));
        }
        let responses = join_all(requests).await;
        let mut probe = Probe::default();
        for (node, found) in owners.into_iter().zip(responses) {
            probe.add(node, &found);
        }
        probe
    }

    /// Reads a key's record from one node's replica, as a stale read. Returns `None` if that node
    /// cannot serve it.
    pub(crate) async fn read_replica(
        &self,
        node: NodeId,
        partition: PartitionId,
        key: &Bytes,
        deadline: Instant,
    ) -> Option<Option<Record>> {
        let read = ReplicaRead::of_key(partition, key.clone(), Consistency::Stale, Part::Value);
        let response = self.call(node, PeerRequest::ReadSnapshots(read), deadline).await.ok()?;

        let PeerResponse::Value { record, .. } = response else { return None };
        record.map(Record::decode).transpose().ok()
    }
}
