//! Chooses the node to which a request is sent next.

use std::time::{Duration, Instant};

use kvcore::GroupId;
use kvcore::cluster::Health;
use placement::NodeId;

use super::Router;
use crate::view::View;

/// How long to avoid unhealthy nodes after the first `NotLeader` response, unless they are reported
/// as the leader. A write sent to a hung node would time out with an unknown outcome. After this
/// time, the responding replicas may themselves be cut off. Scaled with the election timeout, and
/// capped at half of the request's remaining time.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

impl Router {
    /// Picks the next untried node: the `hint`, then the known leader, then the group's members in
    /// order, fit members first. Unresponsive nodes and nodes that are not up come last.
    pub(super) fn choose(
        &self,
        view: &View,
        group: GroupId,
        hint: Option<NodeId>,
        tried: &[NodeId],
    ) -> Option<NodeId> {
        let owners = view.state.members(group).iter().map(|member| member.node);
        let fit = owners.clone().filter(|node| self.store.core.health().is_fit(*node));
        let candidates = hint.into_iter().chain(self.known_leader(group)).chain(fit).chain(owners);
        let mut candidates = candidates.filter(|node| !tried.contains(node));
        let first = candidates.next()?;
        let is_healthy = |node: &NodeId| self.is_healthy(view, *node);
        if is_healthy(&first) { Some(first) } else { candidates.find(is_healthy).or(Some(first)) }
    }

    /// Returns until when a request avoids unhealthy nodes, if it has just missed the leader.
    pub(super) fn leader_change_deadline(&self, deadline: Instant) -> Instant {
        let now = Instant::now();
        let timeout = self.node.view().scaled(LEADER_CHANGE_TIMEOUT);
        now + timeout.min(deadline.saturating_duration_since(now) / 2)
    }

    /// During a leader change, an unhealthy node is skipped unless it is reported as the leader.
    pub(super) fn should_skip(
        &self,
        view: &View,
        group: GroupId,
        node: NodeId,
        leader_change_deadline: Option<Instant>,
    ) -> bool {
        leader_change_deadline.is_some_and(|until| Instant::now() < until)
            && !self.is_healthy(view, node)
            && self.known_leader(group) != Some(node)
    }

    fn is_healthy(&self, view: &View, node: NodeId) -> bool {
        let is_up = view.node(node).is_none_or(|record| record.health == Health::Up);
        is_up && !self.unresponsive.contains(node)
    }

    /// Caches a group's leader, unless a local replica already tracks it.
    pub(super) fn note_leader(&self, group: GroupId, leader: Option<NodeId>) {
        let groups = self.store.groups.load();
        if groups.get(group).is_none_or(|known| !known.tracks_leader()) {
            self.hints.set(group, leader);
        }
    }
}
