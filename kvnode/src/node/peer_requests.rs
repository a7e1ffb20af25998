//! Requests from this node to one peer or to all peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures_util::future::join_all;
use kvcore::report::NodeReport;
use kvcore::{Level, Rejection};
use placement::{NodeId, PartitionId};

use super::Node;
use crate::observability::hot_keys::HottestKeys;
use crate::observability::traffic::Lately;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerAnswer, PeerRequest};
use crate::runtime::clock;
use crate::transport::CallError;

impl Node {
    /// Collects the disk and replica reports of the nodes that respond in time. Without `others`, returns only this node's report.
    pub async fn reports(&self, others: bool, deadline: Instant) -> BTreeMap<NodeId, NodeReport> {
        match self.local.view().load() {
            Some(view) if others => self.reporter.all(&view, deadline).await,
            Some(_) | None => BTreeMap::from([(self.id(), self.reporter.own().await)]),
        }
    }

    /// Collects the hottest keys of the nodes that respond in time. Without `others`, returns only this node's keys.
    pub async fn hot_keys(&self, others: bool, deadline: Instant) -> BTreeMap<NodeId, HottestKeys> {
        let own = (self.id(), self.router.store().hot_keys.hottest());
        let view = self
            .local
            .view()
            .load()
            .filter(|view| others && view.state.level >= Level::HOT_KEY_REPORTS);
        let Some(view) = view else { return BTreeMap::from([own]) };
        let ask = async |node: NodeId| match self
            .peers
            .call(node, PeerRequest::HotKeys, deadline)
            .await
        {
            Ok(PeerAnswer::HotKeys(keys)) => Some((node, keys)),
            Ok(_) | Err(_) => None,
        };
        let nodes = view.state.nodes.keys().copied().filter(|node| *node != self.id());
        let answers = join_all(nodes.map(ask)).await;
        answers.into_iter().flatten().chain([own]).collect()
    }

    /// Sums the recent request counts of all nodes. For a node that does not respond in time, uses the counts that it reported earlier.
    pub async fn answered_lately(&self, deadline: Instant) -> Lately {
        let view = self.local.view().load();
        let nodes = view.iter().flat_map(|view| view.state.nodes.keys().copied());
        let others = nodes.filter(|node| *node != self.id());
        let is_known = view.as_ref().is_some_and(|view| view.state.level >= Level::TRAFFIC_REPORTS);
        let is_silent = async |node: NodeId| {
            let after = self.traffic.known_of(node);
            let request = PeerRequest::Traffic { after };
            match self.peers.call(node, request, deadline).await {
                Ok(PeerAnswer::Traffic(history)) => self.traffic.learn(node, history),
                Ok(_) | Err(_) => return Some(node),
            }
            None
        };
        let silent = match is_known {
            true => join_all(others.map(is_silent)).await.into_iter().flatten().collect(),
            false => others.collect(),
        };
        Lately { steps: self.traffic.add_up(clock::wall_ms()), silent }
    }

    /// Collects the newest feature level that each node supports, from the nodes that respond in time.
    pub async fn supported_levels(&self, deadline: Instant) -> BTreeMap<NodeId, Level> {
        let Some(view) = self.local.view().load() else { return BTreeMap::new() };
        let ask = async |node: NodeId| {
            if node == self.id() {
                return Some((node, Level::NEWEST));
            }
            let answer = self.peers.call(node, PeerRequest::SupportedLevel, deadline).await;
            Some((node, answer.ok()?.supported_level()))
        };
        let answers = join_all(view.state.nodes.keys().map(|node| ask(*node))).await;
        answers.into_iter().flatten().collect()
    }

    /// Recovers group 0, which has lost its majority, from the replica on `node` alone.
    pub(crate) async fn recover_group0(
        &self,
        node: NodeId,
        gone: BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let refused = if node == self.id() {
            self.router.store().recover_group0(gone, deadline).await.err()
        } else {
            self.order(node, PeerRequest::RecoverGroup0 { gone }, deadline).await.err()
        };
        match refused {
            None => Ok(()),
            Some(Rejection::OutcomeUnknown) => Err(RequestError::OutcomeUnknown),
            Some(_) => Err(RequestError::NoClusterLeader),
        }
    }

    /// Makes a node replace its replicas of these partitions with data from other nodes.
    pub(crate) async fn replace_data(
        &self,
        node: NodeId,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        if node == self.id() {
            self.router.store().replace_data(partitions).await;
            return Ok(());
        }
        // Executing the request twice is harmless.
        let ordered = self.order(node, PeerRequest::ReplaceData { partitions }, deadline).await;
        ordered.map_err(|_| RequestError::OutcomeUnknown)
    }

    /// Sends a request whose only successful response is `Done`.
    async fn order(
        &self,
        node: NodeId,
        request: PeerRequest,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        match self.peers.call(node, request, deadline).await {
            Ok(PeerAnswer::Done) => Ok(()),
            Ok(other) => Err(other.into_refusal()),
            Err(CallError::NotSent(_)) => Err(Rejection::NotNow),
            Err(CallError::Lost | CallError::Deadline) => Err(Rejection::OutcomeUnknown),
        }
    }
}
