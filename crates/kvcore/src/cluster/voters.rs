//! Chooses group 0's voters: a few nodes spread over zones. A voter is replaced when it leaves the
//! ring or is down for too long.

use std::collections::BTreeSet;

use migration::Member;
use placement::{Epoch, NodeId, Zone};

use super::command::{ClusterOutcome, ClusterRejection};
use super::plans::allocate_replica_id;
use super::rules::check_down;
use super::state::{ClusterState, Health};
use crate::level::Level;

/// Returns the number of voters for a cluster of this size. The number is odd, and is 1 for fewer
/// than three nodes.
#[must_use]
pub fn voter_count(nodes: usize, voters: u32) -> usize {
    match nodes {
        0 => 0,
        1 | 2 => 1,
        many if many < voters as usize => 3,
        _ => voters as usize,
    }
}

/// Chooses group 0's nodes from `nodes`. Spreading over zones has the highest priority, then
/// keeping the `current` voters, then avoiding `full` disks, then lower node IDs.
pub(super) fn group0_nodes(
    nodes: &[(NodeId, Zone)],
    current: &[NodeId],
    full: &BTreeSet<NodeId>,
    voters: u32,
) -> Vec<NodeId> {
    let mut chosen: Vec<&(NodeId, Zone)> = Vec::new();
    while chosen.len() < voter_count(nodes.len(), voters) {
        let in_zone = |zone: &Zone| chosen.iter().filter(|(_, other)| other == zone).count();
        let next = nodes
            .iter()
            .filter(|(node, _)| chosen.iter().all(|(other, _)| other != node))
            .min_by_key(|(node, zone)| {
                (in_zone(zone), !current.contains(node), full.contains(node), *node)
            })
            .expect("there are at least as many nodes as voters wanted");
        chosen.push(next);
    }
    chosen.into_iter().map(|(node, _)| *node).collect()
}

/// Updates group 0's voters after a ring change. Voters that left the ring are replaced, by live
/// nodes if there are enough.
pub(super) fn choose_group0(state: &mut ClusterState, full: &BTreeSet<NodeId>) {
    let chosen = choose_among_live(state, &BTreeSet::new(), full).unwrap_or_else(|| {
        // A node that is down may return, but an evicted node cannot. Below feature level 4, both
        // are eligible.
        let may_return =
            |node: NodeId| state.level < Level::STRICT_MEMBERSHIP || !state.is_evicted(node);
        let members = state.ring.nodes().iter().filter(|it| may_return(it.id));
        let members: Vec<_> = members.map(|it| (it.id, it.zone.clone())).collect();
        let current_nodes = current(state);
        match members.is_empty() {
            true => current_nodes,
            false => group0_nodes(&members, &current_nodes, full, state.settings.group0_voters()),
        }
    });
    set_voters(state, chosen);
}

/// Returns the nodes that should vote in group 0 without the `excluded` nodes, which are down.
/// Returns the current voters if there are too few live replacements.
pub(crate) fn group0_without(
    state: &ClusterState,
    excluded: &BTreeSet<NodeId>,
    full: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    choose_among_live(state, excluded, full).unwrap_or_else(|| current(state))
}

/// Returns the best voters among the members that are up or already vote, or `None` if there are
/// too few for the ring's size.
fn choose_among_live(
    state: &ClusterState,
    excluded: &BTreeSet<NodeId>,
    full: &BTreeSet<NodeId>,
) -> Option<Vec<NodeId>> {
    let current_nodes = current(state);
    let voters = state.settings.group0_voters();
    let is_eligible = |node: NodeId| {
        let is_up = state.nodes.get(&node).is_some_and(|it| it.health == Health::Up);
        !excluded.contains(&node)
            && !state.is_evicted(node)
            && (is_up || current_nodes.contains(&node))
    };
    let members = state.ring.nodes();
    let eligible =
        members.iter().filter(|it| is_eligible(it.id)).map(|it| (it.id, it.zone.clone()));
    let chosen = group0_nodes(&eligible.collect::<Vec<_>>(), &current_nodes, full, voters);
    (chosen.len() == voter_count(members.len(), voters)).then_some(chosen)
}

fn current(state: &ClusterState) -> Vec<NodeId> {
    state.group0.iter().map(|member| member.node).collect()
}

fn set_voters(state: &mut ClusterState, chosen: Vec<NodeId>) {
    let mut existing = std::mem::take(&mut state.group0);
    existing.append(&mut state.group0_former);
    for node in chosen {
        // A node that is still in the group keeps its replica ID, because a node holds only one
        // replica of a group.
        let member = match existing.iter().position(|member| member.node == node) {
            Some(index) => existing.remove(index),
            None => Member { replica: allocate_replica_id(state), node },
        };
        state.group0.push(member);
    }
    state.group0_former = existing;
}

/// Chooses the voters again without the `excluded` nodes, which must be down. Does nothing while an
/// earlier change is in progress.
pub(super) fn choose_again(
    state: &mut ClusterState,
    excluded: &BTreeSet<NodeId>,
    full: &BTreeSet<NodeId>,
) -> Result<ClusterOutcome, ClusterRejection> {
    for node in excluded {
        check_down(state, *node)?;
    }
    let chosen = group0_without(state, excluded, full);
    let is_new = chosen.len() != state.group0.len()
        || state.group0.iter().any(|member| !chosen.contains(&member.node));
    if is_new && state.group0_former.is_empty() {
        set_voters(state, chosen);
    }
    Ok(ClusterOutcome::Done)
}

/// Drops group 0's former voters once the new voters have taken over. Their replica IDs are never
/// used again.
pub(super) fn retire_group0(
    state: &mut ClusterState,
    epoch: Epoch,
) -> Result<ClusterOutcome, ClusterRejection> {
    if epoch != state.epoch() {
        return Err(ClusterRejection::StaleEpoch { base: epoch, epoch: state.epoch() });
    }
    state.group0_former.clear();
    Ok(ClusterOutcome::Done)
}
