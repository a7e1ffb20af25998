//! Stages changes, and restages those of a plan that a repair supersedes.

use std::collections::BTreeSet;

use migration::{AbortReason, PlanId};
use placement::{CHANGES_MAX, Change, NodeId};

use super::Applied;
use super::progress::abort;
use crate::cluster::command::{ClusterOutcome, ClusterRejection, PlanProposal};
use crate::cluster::rules::check_lost_nodes_are_down;
use crate::cluster::state::ClusterState;

/// Adds changes to the draft atomically.
pub(crate) fn stage_changes(state: &mut ClusterState, changes: Vec<Change>) -> Applied {
    let mut named: BTreeSet<NodeId> = state.draft.iter().flat_map(Change::nodes).collect();
    if let Some(node) = changes.iter().flat_map(Change::nodes).find(|node| !named.insert(*node)) {
        return Err(ClusterRejection::AlreadyStaged { node });
    }
    if state.draft.len() + changes.len() > CHANGES_MAX {
        return Err(ClusterRejection::DraftFull);
    }
    check_lost_nodes_are_down(state, &changes)?;
    state.draft.extend(changes);
    Ok(ClusterOutcome::Done)
}

pub(super) fn is_same_draft(proposed: &[Change], draft: &[Change]) -> bool {
    proposed.len() == draft.len() && draft.iter().all(|change| proposed.contains(change))
}

/// Aborts the unpublished plan in favor of a repair. Returns the changes to stage again.
pub(super) fn supersede_moving(
    state: &mut ClusterState,
    by: PlanId,
    proposal: &PlanProposal,
) -> Vec<Change> {
    let lost: Vec<NodeId> = proposal.changes.iter().flat_map(Change::nodes).collect();
    let mut restaged = Vec::new();
    let moving = state.plans.iter().filter(|plan| plan.is_moving()).map(|plan| plan.id);
    for id in moving.collect::<Vec<_>>() {
        abort(state, id, &AbortReason::Superseded(by), proposal.at_ms);
        let unaffected = |change: &&Change| change.nodes().all(|node| !lost.contains(&node));
        let plan = state.plan(id).expect("it was found above");
        restaged.extend(plan.changes.iter().filter(unaffected).cloned());
    }
    restaged
}

/// Updates the draft for an automatic repair. Keeps the staged changes and restages those of the
/// superseded plan, except for changes to the repaired nodes.
pub(super) fn restage_for_repair(
    state: &mut ClusterState,
    restaged: Vec<Change>,
    repair: &[Change],
) {
    let repaired: BTreeSet<NodeId> = repair.iter().flat_map(Change::nodes).collect();
    state.draft.retain(|change| change.nodes().all(|node| !repaired.contains(&node)));
    let mut named: BTreeSet<NodeId> = state.draft.iter().flat_map(Change::nodes).collect();
    for change in restaged {
        if change.nodes().all(|node| named.insert(node)) && state.draft.len() < CHANGES_MAX {
            state.draft.push(change);
        }
    }
}
