//! Who votes in group 0: few nodes, spread over zones, replaced when one leaves the ring or is down for long.

use std::collections::BTreeSet;

use migration::Member;
use placement::{Epoch, NodeId, Zone};

use super::command::{ClusterOutcome, ClusterRefusal};
use super::plans::new_replica;
use super::rules::check_down;
use super::state::{ClusterState, Health};
use crate::level::Level;

/// How many of so many nodes vote: fewer than three have one voter, and the number is odd.
fn wanted(nodes: usize, voters: u32) -> usize {
    match nodes {
        0 => 0,
        1 | 2 => 1,
        many if many < voters as usize => 3,
        _ => voters as usize,
    }
}

/// Chooses the nodes of group 0 among these: those of `current` that are still there stay as far as they are
/// wanted, then new zones come first, then lower identities.
pub(super) fn group0_nodes(
    nodes: &[(NodeId, Zone)],
    current: &[NodeId],
    voters: u32,
) -> Vec<NodeId> {
    let mut chosen: Vec<&(NodeId, Zone)> = Vec::new();
    while chosen.len() < wanted(nodes.len(), voters) {
        let in_zone = |zone: &Zone| chosen.iter().filter(|(_, other)| other == zone).count();
        let next = nodes
            .iter()
            .filter(|(node, _)| chosen.iter().all(|(other, _)| other != node))
            .min_by_key(|(node, zone)| (in_zone(zone), !current.contains(node), *node))
            .expect("there are at least as many nodes as voters wanted");
        chosen.push(next);
    }
    chosen.into_iter().map(|(node, _)| *node).collect()
}

/// Group 0's voters follow the ring: those that left it are replaced, by nodes that live if there are enough.
pub(super) fn choose_group0(state: &mut ClusterState) {
    let chosen = of_the_living(state, &BTreeSet::new()).unwrap_or_else(|| {
        // Who is down may come back, but not who was given up. Earlier versions did not tell them apart.
        let may_return =
            |node: NodeId| state.level < Level::STRICT_MEMBERSHIP || !state.is_barred(node);
        let members = state.ring.nodes().iter().filter(|it| may_return(it.id));
        let members: Vec<_> = members.map(|it| (it.id, it.zone.clone())).collect();
        let now = current(state);
        match members.is_empty() {
            true => now,
            false => group0_nodes(&members, &now, state.settings.group0_voters()),
        }
    });
    put_in_place(state, chosen);
}

/// The nodes that should vote in group 0 once these, which are down, have lost their vote; those that vote now if
/// too few live to take their place.
pub(crate) fn group0_without(state: &ClusterState, gone: &BTreeSet<NodeId>) -> Vec<NodeId> {
    of_the_living(state, gone).unwrap_or_else(|| current(state))
}

/// The best voters among the members that are up or vote already; none if there are fewer than the ring should have.
fn of_the_living(state: &ClusterState, gone: &BTreeSet<NodeId>) -> Option<Vec<NodeId>> {
    let (now, voters) = (current(state), state.settings.group0_voters());
    let is_fit = |node: NodeId| {
        let is_up = state.nodes.get(&node).is_some_and(|it| it.health == Health::Up);
        !gone.contains(&node) && !state.is_barred(node) && (is_up || now.contains(&node))
    };
    let members = state.ring.nodes();
    let fit = members.iter().filter(|it| is_fit(it.id)).map(|it| (it.id, it.zone.clone()));
    let chosen = group0_nodes(&fit.collect::<Vec<_>>(), &now, voters);
    (chosen.len() == wanted(members.len(), voters)).then_some(chosen)
}

fn current(state: &ClusterState) -> Vec<NodeId> {
    state.group0.iter().map(|member| member.node).collect()
}

fn put_in_place(state: &mut ClusterState, chosen: Vec<NodeId>) {
    let mut known = std::mem::take(&mut state.group0);
    known.append(&mut state.group0_former);
    for node in chosen {
        // Who still follows goes on under its id: a node holds one replica of a group at a time.
        let member = match known.iter().position(|member| member.node == node) {
            Some(place) => known.remove(place),
            None => Member { replica: new_replica(state), node },
        };
        state.group0.push(member);
    }
    state.group0_former = known;
}

/// Chooses the voters anew, without some that are down. One change is made at a time.
pub(super) fn choose_again(
    state: &mut ClusterState,
    gone: &BTreeSet<NodeId>,
) -> Result<ClusterOutcome, ClusterRefusal> {
    for node in gone {
        check_down(state, *node)?;
    }
    let chosen = group0_without(state, gone);
    let is_new = chosen.len() != state.group0.len()
        || state.group0.iter().any(|member| !chosen.contains(&member.node));
    if is_new && state.group0_former.is_empty() {
        put_in_place(state, chosen);
    }
    Ok(ClusterOutcome::Done)
}

/// Group 0's new voters vote: the former ones may go, and never come back under their ids.
pub(super) fn retire_group0(
    state: &mut ClusterState,
    epoch: Epoch,
) -> Result<ClusterOutcome, ClusterRefusal> {
    if epoch != state.epoch() {
        return Err(ClusterRefusal::StaleEpoch { base: epoch, epoch: state.epoch() });
    }
    state.group0_former.clear();
    Ok(ClusterOutcome::Done)
}
