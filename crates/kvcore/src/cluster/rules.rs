//! The safety rules for membership changes.
//!
//! They are checked when a command is applied, because a plan that was safe when an operator
//! reviewed it may be unsafe by then.

use std::collections::BTreeSet;

use migration::Plan;
use placement::{Change, NodeId, PlanRejection, Ring, Topology, check_protection};

use super::command::ClusterRejection;
use super::state::ClusterState;
use crate::level::Level;

/// Returns whether `changes` only evict lost nodes. Such a plan restores redundancy, so it has
/// priority and supersedes an unpublished plan.
#[must_use]
pub fn is_repair(changes: &[Change]) -> bool {
    !changes.is_empty() && changes.iter().all(|change| change.lost().is_some())
}

/// Returns a member that `changes` evict, but that is not down.
#[must_use]
pub fn returned_node(state: &ClusterState, changes: &[Change]) -> Option<NodeId> {
    let mut lost = changes.iter().filter_map(Change::lost);
    lost.find(|node| !state.is_down(*node))
}

/// Rejects changes that evict a live node, however long ago they were staged.
pub(super) fn check_lost_nodes_are_down(
    state: &ClusterState,
    changes: &[Change],
) -> Result<(), ClusterRejection> {
    match returned_node(state, changes) {
        Some(node) => Err(ClusterRejection::NotDown { node }),
        None => Ok(()),
    }
}

/// Rejects the eviction of a node that is not down.
pub(super) fn check_down(state: &ClusterState, node: NodeId) -> Result<(), ClusterRejection> {
    if state.is_down(node) { Ok(()) } else { Err(ClusterRejection::NotDown { node }) }
}

/// Checks that every node of a ring is in the directory and is not evicted.
pub(super) fn check_nodes(
    state: &ClusterState,
    topology: &Topology,
) -> Result<(), ClusterRejection> {
    for node in topology.nodes().iter().map(|spec| spec.id) {
        if state.is_evicted(node) {
            return Err(ClusterRejection::Evicted { node });
        }
        if !state.nodes.contains_key(&node) {
            return Err(ClusterRejection::NoSuchNode { node });
        }
    }
    Ok(())
}

/// Checks that the target ring protects data at least as well as the base ring. This applies to
/// rollbacks too. Replicas on the nodes that `changes` evict count as already lost.
pub(super) fn check_redundancy(
    base: &Ring,
    target: &Ring,
    changes: &[Change],
) -> Result<(), ClusterRejection> {
    let lost: BTreeSet<NodeId> = changes.iter().filter_map(Change::lost).collect();
    check_protection(base, target, &lost).map_err(|it| unprotected(&it))
}

pub(super) fn unprotected(rejection: &PlanRejection) -> ClusterRejection {
    ClusterRejection::Unprotected {
        rule: rejection.rule().to_owned(),
        reason: rejection.to_string(),
    }
}

/// Checks that an automatic repair evicts at most one more node, and does not start during another
/// repair unless that repair is stalled or blocked. A repair of nodes that a recovery already evicted is
/// exempt.
pub(super) fn check_single_eviction(
    state: &ClusterState,
    changes: &[Change],
) -> Result<(), ClusterRejection> {
    if changes.iter().all(|change| change.lost().is_some_and(|node| state.is_evicted(node))) {
        return Ok(());
    }

    let mut earlier = BTreeSet::new();
    if let Some(plan) = state.repair_in_progress() {
        if state.stalling_nodes(plan).next().is_none() && state.blocked_repair().is_none() {
            return Err(ClusterRejection::PlanInProgress { plan: plan.id });
        }
        earlier.extend(plan.lost());
    }
    earlier.extend(state.blocked_repair().into_iter().flat_map(Plan::lost));

    // The repair may need the nodes that an operator is adding.
    let mut evictions = changes.to_vec();
    if let Some(plan) = state.moving_plan().filter(|_| state.level >= Level::RESTRICTED_PLANS) {
        evictions.retain(|change| state.live_joins(plan).all(|join| join != *change));
    }

    let further = changes.iter().filter_map(Change::lost).filter(|node| !earlier.contains(node));
    if is_repair(&evictions) && further.count() <= 1 {
        return Ok(());
    }
    Err(ClusterRejection::IllegalRing { reason: "a repair must evict exactly one node".to_owned() })
}

/// Updates each member's zone in the directory to match the ring.
pub(super) fn sync_zones(state: &mut ClusterState) {
    for spec in state.ring.nodes().iter().filter(|_| state.level >= Level::REZONING) {
        let known = state.nodes.get_mut(&spec.id).map(|record| &mut record.registration.zone);
        if let Some(zone) = known.filter(|zone| **zone != spec.zone) {
            *zone = spec.zone.clone();
            state.directory_revision += 1;
        }
    }
}

impl ClusterState {
    /// Returns the nodes of an unpublished plan's ring that are down. Empty below feature level 9,
    /// where the plan waits for them.
    pub(crate) fn stalling_nodes<'a>(
        &'a self,
        plan: &'a Plan,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let nodes = plan.topology.nodes().iter().map(|node| node.id);
        nodes.filter(|node| {
            plan.is_moving() && self.level >= Level::STALLED_PLAN_DETECTION && self.is_down(*node)
        })
    }

    /// Returns the evictions that are not published yet. A plan that evicts another node supersedes
    /// their plan, so it must include them.
    #[must_use]
    pub fn pending_evictions(&self) -> Vec<Change> {
        let moving = self.plans.iter().filter(|plan| plan.is_moving()).flat_map(|it| &it.changes);
        let mut changes: Vec<Change> = moving.filter(|it| it.lost().is_some()).cloned().collect();
        changes.retain(|it| it.nodes().all(|node| (Some(node) == it.lost()) == self.is_down(node)));
        changes.retain(|it| it.lost().is_none_or(|node| !self.is_spared(node)));
        let mut evicted = self.evicted_members();
        evicted.retain(|node| changes.iter().all(|change| change.lost() != Some(*node)));
        changes.extend(evicted.into_iter().map(Change::Remove));
        changes
    }

    /// Returns the plan that is rebuilding the replicas of a lost node, if it is still in progress.
    pub(crate) fn repair_in_progress(&self) -> Option<&Plan> {
        let mut open = self.plans.iter().filter(|plan| !plan.is_over());
        open.find(|plan| plan.lost().next().is_some() && plan.is_in_progress())
    }
}
