//! What a change of membership must satisfy, checked where it is decided: a plan that was sound when an
//! operator looked at it may not be when it is applied.

use std::collections::BTreeSet;

use migration::Plan;
use placement::{Change, NodeId, Ring, Topology, check_protection};

use super::command::ClusterRefusal;
use super::state::ClusterState;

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

impl ClusterState {
    /// A plan that rebuilds the replicas of a node that is gone, and has yet to get there by itself.
    pub(crate) fn repair_under_way(&self) -> Option<&Plan> {
        let mut open = self.plans.iter().filter(|plan| !plan.is_over());
        open.find(|plan| plan.lost().next().is_some() && plan.is_under_way())
    }
}
