//! What a node asks of the others, one by one or all at once.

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
    /// What the nodes that answer in time tell of their disks and replicas; only this one's unless
    /// `others` are asked.
    pub async fn reports(&self, others: bool, deadline: Instant) -> BTreeMap<NodeId, NodeReport> {
        match self.local.view().load() {
            Some(view) if others => self.reporter.all(&view, deadline).await,
            Some(_) | None => BTreeMap::from([(self.id(), self.reporter.own().await)]),
        }
    }

    /// The hottest keys of the nodes that answer in time; only this one's unless `others` are asked.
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

    /// What all nodes answered lately; of those that do not answer in time, what they told before.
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

    /// The newest feature level that each node supports, of those that answer in time.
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

    /// Has group 0, which has lost its majority, go on from one node alone.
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

    /// Has a node replace its data of these partitions by that of other nodes.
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
        // Ordered twice it is done twice, which is no harm.
        let ordered = self.order(node, PeerRequest::ReplaceData { partitions }, deadline).await;
        ordered.map_err(|_| RequestError::OutcomeUnknown)
    }

    /// Has another node do something that has no answer but that it is done.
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
