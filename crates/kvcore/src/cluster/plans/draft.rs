//! Stages changes, and restages those of a plan that a repair supersedes.

use std::collections::BTreeSet;

use migration::{AbortReason, PlanId};
use placement::{CHANGES_MAX, Change, Subject};

use super::Applied;
use super::progress::abort;
use crate::cluster::command::{ClusterOutcome, ClusterRejection, PlanProposal};
use crate::cluster::rules::check_lost_nodes_are_down;
use crate::cluster::state::ClusterState;
use crate::level::Level;

/// Adds changes to the draft atomically.
pub(crate) fn stage_changes(state: &mut ClusterState, changes: Vec<Change>) -> Applied {
    check_not_staged(state.draft.iter().flat_map(Change::subjects).collect(), &changes)?;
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
    let mut restaged = Vec::new();
    let moving = state.plans.iter().filter(|plan| plan.is_moving()).map(|plan| plan.id);
    for id in moving.collect::<Vec<_>>() {
        abort(state, id, &AbortReason::Superseded(by), proposal.at_ms);
        if state.direct_plan == Some(id) {
            continue;
        }

        let unaffected = |change: &&Change| outlives(change, &proposal.changes);
        let plan = state.plan(id).expect("it was found above");
        let is_spared = |change: &&Change| change.lost().is_some_and(|node| state.is_spared(node));
        restaged
            .extend(plan.changes.iter().filter(unaffected).filter(|it| !is_spared(it)).cloned());
    }
    restaged
}

/// Updates the draft for an automatic repair. Keeps the staged changes and restages those of the
/// superseded plan, if they outlive the repair.
pub(super) fn restage_for_repair(
    state: &mut ClusterState,
    restaged: Vec<Change>,
    repair: &[Change],
) {
    state.draft.retain(|change| outlives(change, repair));
    restage(state, restaged);
}

/// Stages the other changes of a plan that was aborted because a node that it evicts has returned.
pub(super) fn restage_after_return(state: &mut ClusterState, id: PlanId) {
    let Some(plan) = state.plan(id).filter(|_| state.level >= Level::RESTAGED_PLANS) else {
        return;
    };
    let (evictions, mut others): (Vec<_>, Vec<_>) =
        plan.changes.iter().cloned().partition(|change| change.lost().is_some());

    others.retain(|change| outlives(change, &evictions));
    restage(state, others);
}

/// Updates the draft for a direct plan. Only the changes that the plan makes itself leave the draft.
pub(super) fn restage_for_direct(state: &mut ClusterState, restaged: Vec<Change>, plan: &[Change]) {
    state.draft.retain(|change| !plan.contains(change));
    restage(state, restaged);
}

/// Rejects a direct plan if a different change of one of its subjects is staged.
pub(super) fn check_no_conflict(draft: &[Change], plan: &[Change]) -> Result<(), ClusterRejection> {
    let others = draft.iter().filter(|change| !plan.contains(change));
    check_not_staged(others.flat_map(Change::subjects).collect(), plan)
}

fn check_not_staged(
    mut staged: BTreeSet<Subject>,
    changes: &[Change],
) -> Result<(), ClusterRejection> {
    match changes.iter().flat_map(Change::subjects).find(|it| !staged.insert(*it)) {
        Some(Subject::Node(node)) => Err(ClusterRejection::AlreadyStaged { node }),
        Some(subject) => Err(ClusterRejection::SubjectStaged { subject }),
        None => Ok(()),
    }
}

fn restage(state: &mut ClusterState, restaged: Vec<Change>) {
    let mut staged: BTreeSet<Subject> = state.draft.iter().flat_map(Change::subjects).collect();
    for change in restaged {
        if change.subjects().all(|it| staged.insert(it)) && state.draft.len() < CHANGES_MAX {
            state.draft.push(change);
        }
    }
}

/// Returns whether a change still applies after a repair. A rebalance does not, because its measurements are then outdated.
fn outlives(change: &Change, repair: &[Change]) -> bool {
    change.rebalance().is_none()
        && repair.iter().flat_map(Change::nodes).all(|node| change.nodes().all(|it| it != node))
}
