//! What a change of membership must satisfy, checked where it is decided: a plan that was sound when an
//! operator looked at it may not be when it is applied.

use std::collections::BTreeSet;

use migration::Plan;
use placement::{Change, NodeId, Ring, Topology, check_protection};

use super::command::ClusterRefusal;
use super::state::ClusterState;
use crate::level::Level;

/// Whether changes only give up nodes as lost. Such a plan restores redundancy and goes first: it takes the
/// place of one whose ring is not published yet.
#[must_use]
pub fn is_repair(changes: &[Change]) -> bool {
    !changes.is_empty() && changes.iter().all(|change| change.lost().is_some())
}

/// A member that changes give up as lost, and that is not down.
#[must_use]
pub fn returned(state: &ClusterState, changes: &[Change]) -> Option<NodeId> {
    let mut lost = changes.iter().filter_map(Change::lost);
    lost.find(|node| !state.is_down(*node))
}

/// Whoever lives is not lost, however long ago the change was staged.
pub(super) fn check_lost(state: &ClusterState, changes: &[Change]) -> Result<(), ClusterRefusal> {
    match returned(state, changes) {
        Some(node) => Err(ClusterRefusal::NotDown { node }),
        None => Ok(()),
    }
}

/// Only a node that is down can be given up.
pub(super) fn check_down(state: &ClusterState, node: NodeId) -> Result<(), ClusterRefusal> {
    if state.is_down(node) { Ok(()) } else { Err(ClusterRefusal::NotDown { node }) }
}

/// A ring is made of nodes of the directory alone, and never of one that was given up.
pub(super) fn check_nodes(state: &ClusterState, topology: &Topology) -> Result<(), ClusterRefusal> {
    for node in topology.nodes().iter().map(|spec| spec.id) {
        if state.is_barred(node) {
            return Err(ClusterRefusal::Barred { node });
        }
        if !state.nodes.contains_key(&node) {
            return Err(ClusterRefusal::NoSuchNode { node });
        }
    }
    Ok(())
}

/// No ring protects its data worse than the one before, a rollback's as little as any other. Copies on
/// nodes that are given up are lost already.
pub(super) fn check_protected(
    base: &Ring,
    target: &Ring,
    changes: &[Change],
) -> Result<(), ClusterRefusal> {
    let lost: BTreeSet<NodeId> = changes.iter().filter_map(Change::lost).collect();
    check_protection(base, target, &lost).map_err(|refusal| ClusterRefusal::Unprotected {
        rule: refusal.rule().to_owned(),
        reason: refusal.to_string(),
    })
}

/// The cluster evicts one more node at a time, but for those that a recovery has barred. It begins no repair during
/// another, unless that one is stalled.
pub(super) fn check_alone(state: &ClusterState, changes: &[Change]) -> Result<(), ClusterRefusal> {
    if changes.iter().all(|change| change.lost().is_some_and(|node| state.is_barred(node))) {
        return Ok(());
    }
    let mut earlier = BTreeSet::new();
    if let Some(plan) = state.repair_under_way() {
        if state.stalling(plan).next().is_none() {
            return Err(ClusterRefusal::PlanUnderWay { plan: plan.id });
        }
        earlier.extend(plan.lost());
    }
    let further = changes.iter().filter_map(Change::lost).filter(|node| !earlier.contains(node));
    if is_repair(changes) && further.count() <= 1 {
        return Ok(());
    }
    Err(ClusterRefusal::IllegalRing { reason: "a repair must evict exactly one node".to_owned() })
}

/// The directory has each member in the zone that the ring has for it.
pub(super) fn follow_zones(state: &mut ClusterState) {
    for spec in state.ring.nodes().iter().filter(|_| state.level >= Level::REZONING) {
        let known = state.nodes.get_mut(&spec.id).map(|record| &mut record.registration.zone);
        if let Some(zone) = known.filter(|zone| **zone != spec.zone) {
            *zone = spec.zone.clone();
            state.directory_revision += 1;
        }
    }
}

impl ClusterState {
    /// The nodes of an unpublished plan's ring that are down. Earlier versions wait for them.
    pub(crate) fn stalling<'a>(&'a self, plan: &'a Plan) -> impl Iterator<Item = NodeId> + 'a {
        let nodes = plan.topology.nodes().iter().map(|node| node.id);
        nodes.filter(|node| {
            plan.is_moving() && self.level >= Level::STALLED_PLAN_DETECTION && self.is_down(*node)
        })
    }

    /// The evictions that have yet to be published. A plan that evicts another node takes the place of theirs, so it has
    /// to carry them on.
    #[must_use]
    pub fn pending_evictions(&self) -> Vec<Change> {
        let moving = self.plans.iter().filter(|plan| plan.is_moving()).flat_map(|it| &it.changes);
        let mut changes: Vec<Change> = moving.filter(|it| it.lost().is_some()).cloned().collect();
        changes.retain(|it| it.nodes().all(|node| (Some(node) == it.lost()) == self.is_down(node)));
        let mut barred = self.barred_members();
        barred.retain(|node| changes.iter().all(|change| change.lost() != Some(*node)));
        changes.extend(barred.into_iter().map(Change::Remove));
        changes
    }

    /// A plan that rebuilds the replicas of a node that is gone, and has yet to get there by itself.
    pub(crate) fn repair_under_way(&self) -> Option<&Plan> {
        let mut open = self.plans.iter().filter(|plan| !plan.is_over());
        open.find(|plan| plan.lost().next().is_some() && plan.is_under_way())
    }
}
