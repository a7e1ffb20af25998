//! Refreshes the view: checks with group 0 that it is current, and fetches a newer view that a peer
//! uses.
//!
//! Cores also push and request views. This task covers what a core does not see: the epoch in a
//! frame header, and the age of a view that has not changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvcore::cluster::{ClusterState, Health};
use kvcore::message::PeerMessage;
use kvcore::{Event, GroupId, Revision};
use placement::{Epoch, NodeId};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::core_handle::CoreHandle;
use crate::identity::local::LocalNode;
use crate::router::Router;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::transport::Peers;
use crate::view::ViewHandle;

/// Interval for confirming the view.
const INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for querying one node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Capacity of the hint queue. One hint is enough to fetch the view that all of them announce.
const HINTS_MAX: usize = 8;

/// A newer epoch that was seen in a frame header.
#[derive(Debug)]
struct EpochHint {
    peer_address: String,
    epoch: Epoch,
}

/// Notifies the `ViewRefresher` of newer epochs. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct EpochNotifier {
    hints: mpsc::Sender<EpochHint>,
}

impl EpochNotifier {
    /// Reports that a peer uses a newer epoch.
    pub fn notify(&self, peer_address: &str, epoch: Epoch) {
        // If the queue is full, the view is already being fetched.
        if self.hints.capacity() > 0 {
            let peer_address = peer_address.to_owned();
            let _ = self.hints.try_send(EpochHint { peer_address, epoch });
        }
    }
}

/// Fetches newer views from peers. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ViewSource {
    pub local: LocalNode,
    pub peers: Peers,
    pub router: Arc<Router>,
    pub core: CoreHandle,
    pub seeds: Arc<[String]>,
}

/// The task that keeps the view up to date.
pub(crate) struct ViewRefresher {
    source: ViewSource,
    hints: mpsc::Receiver<EpochHint>,
}

/// The receiving end of the hint queue. It is a separate type because the notifier is needed before
/// the refresher can be created.
pub(crate) struct EpochHints(mpsc::Receiver<EpochHint>);

/// Creates the hint queue.
pub(crate) fn epoch_channel() -> (EpochNotifier, EpochHints) {
    let (sender, receiver) = mpsc::channel(HINTS_MAX);
    (EpochNotifier { hints: sender }, EpochHints(receiver))
}

impl ViewRefresher {
    pub fn new(source: ViewSource, hints: EpochHints) -> Self {
        Self { source, hints: hints.0 }
    }

    pub async fn run(mut self) {
        join(self.source.query_all(), self.source.query_seeds()).await;
        for round in 0.. {
            let before = self.source.local.view().revision();

            match timeout(INTERVAL, self.hints.recv()).await {
                Ok(Some(hint)) => self.source.fetch(hint).await,
                Ok(None) => return,
                Err(_elapsed) if receives_deltas(self.source.local.view(), before) => {
                    self.source.query_next_seed(round).await;
                }
                Err(_elapsed) => {
                    self.source.confirm().await;
                    join(self.source.query_next_node(round), self.source.query_next_seed(round))
                        .await;
                }
            }
        }
    }
}

/// Whether the core has received a view since the revision `before`, or is about to.
///
/// A query would then fetch the full state, where the core needs only a delta. In a large cluster,
/// these queries would slow down the nodes, so that still more of them fall behind.
fn receives_deltas(view: &ViewHandle, before: Revision) -> bool {
    let is_awaited = view.awaited_for().is_some_and(|time| time < view.scaled(INTERVAL));
    view.revision() > before || is_awaited
}

impl ViewSource {
    /// Queries group 0's leader for a newer view, and waits until that view is published locally.
    /// Returns whether the leader responded in time.
    pub async fn refresh(&self, max_wait: Duration) -> bool {
        timeout(max_wait, self.confirm()).await.unwrap_or(false)
    }

    /// Like [`ViewSource::refresh`], but also requires that a majority of group 0 responds. A leader that
    /// was cut off a moment ago still considers itself the leader.
    pub async fn refresh_with_majority(&self, max_wait: Duration) -> bool {
        let deadline = Instant::now() + max_wait;
        let (is_confirmed, has_majority) =
            join(self.refresh(max_wait), self.reaches_majority(deadline)).await;
        is_confirmed && has_majority
    }

    async fn reaches_majority(&self, deadline: Instant) -> bool {
        let Some(view) = self.local.view().load() else { return false };
        let responds = async |node: NodeId| {
            node == self.local.id()
                || self.peers.call(node, PeerRequest::Identify, deadline).await.is_ok()
        };

        let members = &view.state.group0;
        let mut responses: FuturesUnordered<_> =
            members.iter().map(|member| responds(member.node)).collect();

        let mut missing = members.len() / 2 + 1;
        while missing > 0
            && let Some(has_responded) = responses.next().await
        {
            missing -= usize::from(has_responded);
        }
        missing == 0
    }

    /// Fetches the view of a peer that uses a newer epoch.
    async fn fetch(&self, hint: EpochHint) {
        if self.local.view().epoch() < hint.epoch {
            self.query_address(&hint.peer_address).await;
        }
    }

    /// Queries the members of group 0 for a newer view until the leader responds. Returns whether
    /// it did.
    async fn confirm(&self) -> bool {
        let Some(view) = self.local.view().load() else { return false };
        let leader = self.router.known_leader(GroupId::CLUSTER);
        if leader == Some(self.local.id()) {
            self.local.view().note_verified();
            return true;
        }
        let members = view.state.group0.iter().map(|member| member.node);
        let others = members.filter(|node| Some(*node) != leader && *node != self.local.id());
        for node in leader.into_iter().chain(others) {
            if self.query(node, view.state.revision).await {
                return true;
            }
        }
        false
    }

    /// Queries all nodes at startup, so that a node that was evicted while down finds out before it
    /// takes part in anything.
    async fn query_all(&self) {
        let Some(view) = self.local.view().load() else { return };
        let others = view.state.nodes.keys().filter(|node| **node != self.local.id());
        join_all(others.map(|node| self.query(*node, view.state.revision))).await;
    }

    /// Queries the next node in round-robin order, whichever node leads group 0. If the cluster was
    /// recovered without this node, only the nodes that took part have the new view.
    async fn query_next_node(&self, round: usize) {
        let Some(view) = self.local.view().load() else { return };
        let others = view.state.nodes.keys().filter(|node| **node != self.local.id());
        let others: Vec<NodeId> = others.copied().collect();
        if let Some(node) = others.get(round % others.len().max(1)) {
            self.query(*node, view.state.revision).await;
        }
    }

    /// Queries all seeds, and returns the nodes that responded. They may have moved to addresses
    /// that the local view lacks.
    pub async fn query_seeds(&self) -> BTreeSet<NodeId> {
        // The first view comes from the bootstrap or the registration.
        if self.local.view().load().is_none() {
            return BTreeSet::new();
        }
        join_all(self.other_seeds().map(|seed| self.query_address(seed)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Queries the next seed while any node is missing, because that node may have recovered the
    /// cluster at another address.
    async fn query_next_seed(&self, round: usize) {
        let Some(view) = self.local.view().load() else { return };
        let is_one_missing = !self.peers.unreachable().is_empty()
            || view.state.nodes.values().any(|node| node.health != Health::Up);
        let seeds: Vec<_> = self.other_seeds().collect();
        if is_one_missing && let Some(seed) = seeds.get(round % seeds.len().max(1)) {
            self.query_address(seed).await;
        }
    }

    fn other_seeds(&self) -> impl Iterator<Item = &String> {
        self.seeds.iter().filter(|seed| **seed != self.local.registration().peer_address)
    }

    /// Queries the node at an address, and returns its ID. Does nothing until this node belongs to
    /// a cluster.
    async fn query_address(&self, address: &str) -> Option<NodeId> {
        self.local.cluster()?;
        let request = PeerRequest::FetchView { newer_than: self.local.view().revision() };
        let response =
            self.peers.call_address(address, request, Instant::now() + QUERY_TIMEOUT).await;
        let (node, response) = response
            .inspect_err(|error| tracing::debug!(%error, "cannot fetch a newer view"))
            .ok()?;
        if let PeerResponse::View { newer: Some(state), confirmed: _ } = response {
            self.adopt(node, *state).await;
        }
        Some(node)
    }

    /// Queries one node. Returns whether that node, as group 0's leader, confirmed the view.
    async fn query(&self, node: NodeId, known: Revision) -> bool {
        let request = PeerRequest::FetchView { newer_than: known };
        let deadline = Instant::now() + QUERY_TIMEOUT;
        match self.peers.call(node, request, deadline).await {
            Ok(PeerResponse::View { newer, confirmed }) => {
                match newer {
                    Some(state) => self.adopt(node, *state).await,
                    None if confirmed => self.local.view().note_verified(),
                    None => {}
                }
                confirmed
            }
            Ok(_) => false,
            Err(error) => {
                let node = self.local.view().name_of(node);
                tracing::debug!(%node, %error, "cannot confirm the view");
                false
            }
        }
    }

    /// Passes a view of this cluster to the core, and waits until it or a later view is published.
    async fn adopt(&self, from: NodeId, state: ClusterState) {
        if Some(state.cluster) == self.local.cluster() {
            let revision = state.revision;
            let messages = vec![PeerMessage::View(Arc::new(state))];
            self.core.deliver(Event::Peer { from, messages }).await;
            let adopted = self.local.view().wait_until(|view| view.state.revision >= revision);
            // The core may have rejected the view.
            let _ = timeout(QUERY_TIMEOUT, adopted).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use test_clock::TestClock;

    use super::*;
    use crate::transport::tests::support::{CLUSTER, registration, state};

    #[tokio::test]
    async fn queries_pause_only_while_the_core_receives_views() {
        let _clock = TestClock::fast_forward();
        let mut state = state(CLUSTER, vec![registration(1, "127.0.0.1:1")]);
        let view = ViewHandle::new();
        view.publish(Arc::new(state.clone()));
        let first = view.revision();
        assert!(!receives_deltas(&view, first));

        view.note_requested();
        assert!(receives_deltas(&view, first));

        // Repeated requests that bring no view do not prolong the pause.
        tokio::time::sleep(INTERVAL).await;
        view.note_requested();
        assert!(!receives_deltas(&view, first));

        state.revision = Revision(first.get() + 1);
        view.publish(Arc::new(state));
        assert!(receives_deltas(&view, first));
        assert!(!receives_deltas(&view, view.revision()));

        view.note_requested();
        assert!(receives_deltas(&view, view.revision()));
    }
}
