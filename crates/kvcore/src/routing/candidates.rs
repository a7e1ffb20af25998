//! Chooses the node to which a request is sent next.

use std::time::{Duration, Instant};

use placement::NodeId;

use super::Network;
use crate::cluster::{ClusterState, Health};
use crate::ids::GroupId;

/// How long an unresponsive node is tried last. If it still hangs after that, node heartbeats will have
/// detected it.
pub const AVOIDED_FOR: Duration = Duration::from_secs(5);
/// How long to avoid unhealthy nodes after the first `NotLeader` response, unless they are reported
/// as the leader. A write sent to a hung node would time out with an unknown outcome. After this
/// time, the responding replicas may themselves be cut off. Scaled with the election timeout, and
/// capped at half of the request's remaining time.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Picks the next untried node: the `hint`, then the known leader, then the group's members in
/// order, fit members first. Unresponsive nodes and nodes that are not up come last.
pub fn choose(
    network: &impl Network,
    state: &ClusterState,
    group: GroupId,
    hint: Option<NodeId>,
    tried: &[NodeId],
) -> Option<NodeId> {
    let owners = state.members(group).iter().map(|member| member.node);
    let fit = owners.clone().filter(|node| network.is_fit(*node));
    let candidates = hint.into_iter().chain(network.known_leader(group)).chain(fit).chain(owners);
    let mut candidates = candidates.filter(|node| !tried.contains(node));

    let first = candidates.next()?;
    let is_healthy = |node: &NodeId| is_healthy(network, state, *node);
    if is_healthy(&first) { Some(first) } else { candidates.find(is_healthy).or(Some(first)) }
}

/// Returns until when a request avoids unhealthy nodes, if it has just missed the leader.
pub fn leader_change_deadline(network: &impl Network, deadline: Instant) -> Instant {
    let now = network.now();
    let timeout = network.scaled(LEADER_CHANGE_TIMEOUT);
    now + timeout.min(deadline.saturating_duration_since(now) / 2)
}

/// During a leader change, an unhealthy node is skipped unless it is reported as the leader.
pub fn should_skip(
    network: &impl Network,
    state: &ClusterState,
    group: GroupId,
    node: NodeId,
    leader_change_deadline: Option<Instant>,
) -> bool {
    leader_change_deadline.is_some_and(|until| network.now() < until)
        && !is_healthy(network, state, node)
        && network.known_leader(group) != Some(node)
}

fn is_healthy(network: &impl Network, state: &ClusterState, node: NodeId) -> bool {
    let is_up = state.nodes.get(&node).is_none_or(|record| record.health == Health::Up);
    is_up && !network.is_unresponsive(node)
}
