//! Decides whether a load balancer should send requests to a node.

use std::collections::BTreeMap;
use std::time::Duration;

use migration::{Phase, Plan};
use placement::NodeId;

use crate::cluster::{ClusterState, replacement_in};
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
    /// The replica is a voter without a known leader.
    Leaderless,
    /// The replica is a voter with a known leader, and has not caught up yet.
    CatchingUp,
    /// The replica does not vote.
    Learner { has_leader: bool },
    /// The replica has a known leader, and the group is swapping voters.
    Joint,
    /// Any other replica with a known leader.
    Led,
}

impl LocalGroup {
    /// Classifies a replica. Catching up matters only until the node has been ready once
    /// (`was_ready`). Later lag is no reason to take the node out of a load balancer.
    #[must_use]
    pub fn of(has_leader: bool, gate: &ReadGate, was_ready: bool) -> Self {
        match has_leader {
            _ if gate.is_learner() => Self::Learner { has_leader },
            false => Self::Leaderless,
            true if !was_ready && gate.is_catching_up() => Self::CatchingUp,
            true if gate.is_joint() => Self::Joint,
            true => Self::Led,
        }
    }
}

/// Checks that a node can reach another member, if there is one, and that every local group with a
/// reachable majority has a leader and has caught up. Groups without a majority are ignored,
/// because no other node could serve them either. A node that replaces a member must also vote in its
/// groups, because a platform takes readiness as permission to stop the next node.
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
    if state.is_evicted(this_node) {
        return Err(vec!["this node was evicted".to_owned()]);
    }
    if is_replacing(state, this_node, &local) {
        let reason = "this node replaces a member, and does not vote in all its partitions yet";
        return Err(vec![reason.to_owned()]);
    }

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
        LocalGroup::Leaderless | LocalGroup::Learner { has_leader: false } => {
            Some(format!("{} has no known leader", group.describe()))
        }
        LocalGroup::CatchingUp => Some(format!("{} is catching up", group.describe())),
        LocalGroup::Learner { has_leader: true } | LocalGroup::Joint | LocalGroup::Led => None,
    });

    let mut reasons: Vec<String> = missing.by_ref().take(REASONS_MAX).collect();
    if let more @ 1.. = missing.count() {
        reasons.push(format!("{more} more groups"));
    }
    if reasons.is_empty() { Ok(()) } else { Err(reasons) }
}

/// Returns whether a node takes a member's place, and a group still counts on that member's vote.
fn is_replacing(
    state: &ClusterState,
    this_node: NodeId,
    local: impl Fn(GroupId) -> LocalGroup,
) -> bool {
    let lacks_vote = |group: GroupId| {
        let is_member = state.members(group).iter().any(|member| member.node == this_node);
        is_member
            && matches!(
                local(group),
                LocalGroup::Missing | LocalGroup::Learner { .. } | LocalGroup::Joint
            )
    };
    let is_unfinished = |plan: &Plan, old: NodeId| match plan.phase {
        Phase::Moving => true,
        // The old member's vote in group 0 may go to another node.
        Phase::Published { .. } => {
            state.group0_former.iter().any(|member| member.node == old)
                || plan.moves.iter().map(|mv| GroupId::of_partition(mv.partition)).any(lacks_vote)
        }
        Phase::Finished { .. } | Phase::Aborted { .. } => false,
    };
    let replaces_in = |plan: &Plan| {
        let old = plan.leaving().find(|old| replacement_in(plan, *old) == Some(this_node));
        old.is_some_and(|old| is_unfinished(plan, old))
    };

    state.predecessor(this_node).is_some() || state.plans.iter().any(replaces_in)
}

fn has_majority(state: &ClusterState, group: GroupId, counts: impl Fn(NodeId) -> bool) -> bool {
    let members = state.members(group);
    2 * members.iter().filter(|member| counts(member.node)).count() > members.len()
}
