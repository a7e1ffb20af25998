//! Decides whether a load balancer should send requests to a node.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;

use crate::cluster::ClusterState;
use crate::ids::GroupId;
use crate::read_gate::ReadGate;

/// The maximum number of reasons that are listed individually.
const REASONS_MAX: usize = 8;
/// A peer counts as unreachable once dialing it has failed for this long. Nodes that start together
/// fail to connect at first.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

/// The state of a node's replica of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalGroup {
    /// The node has no replica.
    Missing,
    /// The replica has no known leader.
    Leaderless,
    /// The replica is a voter with a known leader, and has not caught up yet.
    CatchingUp,
    /// Any other replica with a known leader.
    Led,
}

impl LocalGroup {
    /// Classifies a replica. Catching up matters only until the node has been ready once
    /// (`was_ready`). Later lag is no reason to take the node out of a load balancer.
    #[must_use]
    pub fn of(has_leader: bool, gate: &ReadGate, was_ready: bool) -> Self {
        match has_leader {
            false => Self::Leaderless,
            true if !was_ready && gate.is_catching_up() => Self::CatchingUp,
            true => Self::Led,
        }
    }
}

/// Checks that a node can reach another member, if there is one, and that every local group with a
/// reachable majority has a leader and has caught up. Groups without a majority are ignored,
/// because no other node could serve them either.
///
/// `failing` holds, for each peer that the node has dialed, how long dialing has been failing. A hung
/// peer keeps its connections, so `is_silent` reports it long before that.
///
/// # Errors
/// Returns the reasons why the node is not ready.
pub fn check(
    state: &ClusterState,
    this_node: NodeId,
    failing: &BTreeMap<NodeId, Duration>,
    is_silent: impl Fn(NodeId) -> bool,
    local: impl Fn(GroupId) -> LocalGroup,
) -> Result<(), Vec<String>> {
    let fails = |node: NodeId| failing.get(&node).map(|time| *time >= UNREACHABLE_AFTER);
    let dialled: Vec<bool> = state.ring.nodes().iter().filter_map(|it| fails(it.id)).collect();
    if !dialled.is_empty() && !dialled.contains(&false) {
        return Err(vec!["no other member can be reached".to_owned()]);
    }

    let is_reachable =
        |node| node == this_node || fails(node) != Some(true) && !state.is_down(node);
    if !state.groups().any(|group| has_majority(state, group, is_reachable)) {
        return Err(vec!["no partition has a reachable majority".to_owned()]);
    }

    // If no group has a responsive majority, the silence may be this node's own fault.
    let is_responsive = |node| is_reachable(node) && !is_silent(node);
    let trusts_silence = state.groups().any(|group| has_majority(state, group, is_responsive));
    let can_vote = |node| if trusts_silence { is_responsive(node) } else { is_reachable(node) };

    let should_serve = |group: &GroupId| {
        let is_local = state.members(*group).iter().any(|member| member.node == this_node);
        is_local && has_majority(state, *group, can_vote)
    };
    let mut missing = state.groups().filter(should_serve).filter_map(|group| match local(group) {
        LocalGroup::Missing => {
            Some(format!("{} has no replica on this node yet", group.describe()))
        }
        LocalGroup::Leaderless => Some(format!("{} has no known leader", group.describe())),
        LocalGroup::CatchingUp => Some(format!("{} is catching up", group.describe())),
        LocalGroup::Led => None,
    });

    let mut reasons: Vec<String> = missing.by_ref().take(REASONS_MAX).collect();
    if let more @ 1.. = missing.count() {
        reasons.push(format!("{more} more groups"));
    }
    if reasons.is_empty() { Ok(()) } else { Err(reasons) }
}

fn has_majority(state: &ClusterState, group: GroupId, counts: impl Fn(NodeId) -> bool) -> bool {
    let members = state.members(group);
    2 * members.iter().filter(|member| counts(member.node)).count() > members.len()
}
