//! Requests from this node to one peer or to all peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures_util::future::join_all;
use kvadmin::hot_keys::HottestKeys;
use kvcore::report::NodeReport;
use kvcore::{Level, Rejection};
use placement::NodeId;

use super::Node;
use crate::observability::traffic::RecentTraffic;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::clock;
use crate::transport::CallError;

impl Node {
    /// Collects the disk and replica reports of the nodes that respond in time. Without `others`,
    /// returns only this node's report.
    pub async fn reports(&self, others: bool, deadline: Instant) -> BTreeMap<NodeId, NodeReport> {
        match self.local.view().load() {
            Some(view) if others => self.reporter.all(&view, deadline).await,
            Some(_) | None => BTreeMap::from([(self.id(), self.reporter.own().await)]),
        }
    }

    /// Collects the hottest keys of the nodes that respond in time. Without `others`, returns only
    /// this node's keys.
    pub async fn hot_keys(&self, others: bool, deadline: Instant) -> BTreeMap<NodeId, HottestKeys> {
        let own = (self.id(), self.router.store().hot_keys.hottest());
        let view = self.local.view().load().filter(|_| others);
        let Some(view) = view else { return BTreeMap::from([own]) };
        let query = async |node: NodeId| match self
            .peers
            .call(node, PeerRequest::HotKeys, deadline)
            .await
        {
            Ok(PeerResponse::HotKeys(keys)) => Some((node, keys)),
            Ok(_) | Err(_) => None,
        };
        let nodes = view.state.nodes.keys().copied().filter(|node| *node != self.id());
        let responses = join_all(nodes.map(query)).await;
        responses.into_iter().flatten().chain([own]).collect()
    }

    /// Sums the recent request counts of all nodes. For a node that does not respond in time, uses
    /// the counts that it reported earlier.
    pub async fn recent_traffic(&self, deadline: Instant) -> RecentTraffic {
        let view = self.local.view().load();
        let nodes = view.iter().flat_map(|view| view.state.nodes.keys().copied());
        let others = nodes.filter(|node| *node != self.id());
        let query_traffic = async |node: NodeId| {
            let after = self.traffic.last_step_of(node);
            let request = PeerRequest::Traffic { after };
            match self.peers.call(node, request, deadline).await {
                Ok(PeerResponse::Traffic(series)) => self.traffic.record_peer(node, series),
                Ok(_) | Err(_) => return Some(node),
            }
            None
        };
        let unresponsive =
            join_all(others.map(query_traffic)).await.into_iter().flatten().collect();
        RecentTraffic { steps: self.traffic.aggregate(clock::wall_ms()), unresponsive }
    }

    /// Collects the newest feature level that each node supports, from the nodes that respond in
    /// time.
    pub async fn supported_levels(&self, deadline: Instant) -> BTreeMap<NodeId, Level> {
        let Some(view) = self.local.view().load() else { return BTreeMap::new() };
        let query = async |node: NodeId| {
            if node == self.id() {
                return Some((node, Level::NEWEST));
            }
            let response = self.peers.call(node, PeerRequest::SupportedLevel, deadline).await;
            Some((node, response.ok()?.supported_level()))
        };
        let responses = join_all(view.state.nodes.keys().map(|node| query(*node))).await;
        responses.into_iter().flatten().collect()
    }

    /// Recovers group 0, which has lost its majority, from the replica on `node` alone.
    pub(crate) async fn recover_group0(
        &self,
        node: NodeId,
        lost_nodes: BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let request = PeerRequest::RecoverGroup0 { evicted: lost_nodes };
        let may_have_run = match self.router.call(node, request, deadline).await {
            Ok(PeerResponse::Done) => return Ok(()),
            Ok(other) => other.into_rejection() == Rejection::OutcomeUnknown,
            Err(error) => matches!(error, CallError::Lost | CallError::Deadline),
        };
        Err(if may_have_run { RequestError::OutcomeUnknown } else { RequestError::NoClusterLeader })
    }

    /// Makes a node start a repair of its replicas. Executing the request twice is harmless.
    pub(crate) async fn start_repair(
        &self,
        node: NodeId,
        request: PeerRequest,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        match self.router.call(node, request, deadline).await {
            Ok(PeerResponse::Done) => Ok(()),
            Ok(_) | Err(_) => Err(RequestError::OutcomeUnknown),
        }
    }
}
