//! Which node the cluster gives up by itself, since it has been down for long, and what keeps it from that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use migration::Plan;
use placement::{NodeId, Zone};
use thiserror::Error;

use super::state::ClusterState;
use super::voters::group0_without;
use crate::level::Level;

/// Why a node that has been down for long is not given up.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RepairObstacle {
    /// Whatever stopped a zone ends for all of its nodes, and the others could hardly take its data.
    #[error("all nodes of zone {0} are down, and a zone outage is not repaired automatically")]
    ZoneDown(Zone),
}

/// The members that are to be given up now, if there are any, with what stands against it.
///
/// `down_for` tells for how long nodes have been down. One is given up at a time, the longest absent first; those that
/// a recovery has barred go at once and together. Whoever is in maintenance is expected back.
#[must_use]
pub fn overdue(
    state: &ClusterState,
    down_for: &BTreeMap<NodeId, Duration>,
) -> Option<(BTreeSet<NodeId>, Result<(), RepairObstacle>)> {
    let barred = state.barred_members();
    if !barred.is_empty() {
        let leave = |plan: &Plan| barred.iter().all(|node| plan.lost().any(|lost| lost == *node));
        let is_under_way = state.plans.iter().any(|plan| plan.is_moving() && leave(plan));
        return (!is_under_way).then_some((barred, Ok(())));
    }
    let after = state.settings.repair_after().filter(|_| state.level >= Level::SECOND)?;
    if repair_under_way(state).is_some() {
        return None;
    }
    let is_overdue = |node: &NodeId| {
        state.is_down(*node)
            && !state.maintenance.contains(node)
            && down_for.get(node).is_some_and(|it| *it >= after)
    };
    let members = state.ring.nodes().iter().map(|node| node.id).filter(is_overdue);
    let node = members.max_by_key(|node| (down_for[node], *node))?;
    Some((BTreeSet::from([node]), obstacle(state, node).map_or(Ok(()), Err)))
}

/// A plan that restores the copies of a node that is gone, and has yet to get there by itself.
pub(super) fn repair_under_way(state: &ClusterState) -> Option<&Plan> {
    let mut open = state.plans.iter().filter(|plan| !plan.is_over());
    open.find(|plan| plan.lost().next().is_some() && plan.is_under_way())
}

fn obstacle(state: &ClusterState, node: NodeId) -> Option<RepairObstacle> {
    let zone = &state.ring.topology().get(node)?.zone;
    let in_zone: Vec<_> = state.ring.nodes().iter().filter(|other| other.zone == *zone).collect();
    // Where a zone has one node, the rules for plans say whether the others can do without it.
    let is_down = in_zone.len() > 1 && in_zone.iter().all(|other| state.is_down(other.id));
    is_down.then(|| RepairObstacle::ZoneDown(zone.clone()))
}

/// The nodes without which the voters of group 0 are to be chosen anew, if they are: some have been down for long, or
/// others are spread better over zones.
#[must_use]
pub fn outdated_group0(
    state: &ClusterState,
    down_for: &BTreeMap<NodeId, Duration>,
) -> Option<BTreeSet<NodeId>> {
    let after = state.settings.repair_after().filter(|_| state.level >= Level::SECOND)?;
    let gone = down_for.iter().filter(|(node, it)| **it >= after && state.is_down(**node));
    let barred = state.group0.iter().map(|it| it.node).filter(|node| state.is_barred(*node));
    let gone: BTreeSet<NodeId> = gone.map(|(node, _)| *node).chain(barred).collect();
    let chosen = group0_without(state, &gone);
    let votes = |node: &NodeId| state.group0.iter().any(|member| member.node == *node);
    let is_as_chosen = chosen.len() == state.group0.len() && chosen.iter().all(votes);
    (!is_as_chosen && state.group0_former.is_empty()).then_some(gone)
}
