//! Advances, pauses, aborts and finishes plans.

use migration::{
    AbortReason, Advance, Member, Move, MoveId, Phase, Plan, PlanId, Signals, Stage, Step,
    Transition,
};
use placement::{NodeId, PartitionId};

use super::Applied;
use super::departures::record_departure;
use super::draft::restage_after_return;
use crate::cluster::command::{ClusterOutcome, ClusterRejection};
use crate::cluster::state::ClusterState;

/// Applies updates to the moves that are in their expected step, and returns whether any was
/// applied. An aborted move aborts its whole plan.
pub(crate) fn advance(
    state: &mut ClusterState,
    moves: Vec<(MoveId, Option<Step>, Advance)>,
    at_ms: u64,
) -> bool {
    let mut changed = false;
    for (id, from, advance) in moves {
        let retires = advance.transition == Some(Transition::Retire);
        let lose = state.plan(id.plan).and_then(|plan| plan.moves.get(id.number as usize)?.lose);
        if retires && lose.is_some_and(|lose| state.is_reused(lose)) {
            continue;
        }

        let Some(plan) = state.plans.iter_mut().find(|plan| plan.id == id.plan) else { continue };
        let Some(mv) = plan.move_mut(id.number) else { continue };
        if mv.stage.step() != from || mv.advance(&advance, at_ms).is_err() {
            continue;
        }
        changed = true;

        let partition = mv.partition;
        if let Stage::Aborted(reason) = mv.stage.clone()
            && plan.is_moving()
        {
            abort(state, id.plan, &reason, at_ms);
            if matches!(reason, AbortReason::Mismatch { .. }) {
                invalidate_gates(state, partition);
            }
            if matches!(reason, AbortReason::Returned(_)) {
                restage_after_return(state, id.plan);
            }
        }
    }

    changed
}

/// After a mismatch, no rollback may reuse an earlier gate of the partition.
fn invalidate_gates(state: &mut ClusterState, partition: PartitionId) {
    let moves = state.plans.iter_mut().flat_map(|plan| &mut plan.moves);
    moves.filter(|it| it.partition == partition).for_each(|it| it.old_replica_generation = None);
}

/// Aborts an unpublished plan. Its new replicas become residue, which must be destroyed. A replica
/// reused from an earlier move is exempt, because that move is still responsible for it.
pub(super) fn abort(state: &mut ClusterState, id: PlanId, reason: &AbortReason, at_ms: u64) {
    let others = state.plans.iter().filter(|plan| plan.id != id).flat_map(|plan| &plan.moves);
    let old_replica = |mv: &Move| if mv.stage.is_ended() { mv.residue } else { mv.lose };
    let earlier_old_replicas: Vec<Member> = others.filter_map(old_replica).collect();
    if let Some(plan) = state.plans.iter_mut().find(|plan| plan.id == id) {
        plan.abort(reason, at_ms);
        for mv in &mut plan.moves {
            mv.residue = mv.residue.filter(|residue| !earlier_old_replicas.contains(residue));
        }
    }
}

/// Aborts a plan before its ring is published.
pub(crate) fn cancel(state: &mut ClusterState, id: PlanId, at_ms: u64) -> Applied {
    let plan = plan_mut(state, id)?;
    if !plan.is_moving() {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: id, phase });
    }
    abort(state, id, &AbortReason::Cancelled, at_ms);
    Ok(ClusterOutcome::Done)
}

/// Pauses or resumes a plan.
pub(crate) fn pause(state: &mut ClusterState, id: PlanId, paused: bool) -> Applied {
    let plan = plan_mut(state, id)?;
    if plan.is_over() {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: id, phase });
    }
    plan.paused = paused;
    Ok(ClusterOutcome::Done)
}

/// Ends a plan's grace period early.
pub(crate) fn end_grace(state: &mut ClusterState, id: PlanId) -> Applied {
    let plan = plan_mut(state, id)?;
    match plan.phase {
        Phase::Published { .. } => {
            plan.grace_ended = true;
            Ok(ClusterOutcome::Done)
        }
        Phase::Moving | Phase::Finished { .. } | Phase::Aborted { .. } => {
            let phase = plan.phase.name().to_owned();
            Err(ClusterRejection::WrongPhase { plan: id, phase })
        }
    }
}

/// Records a published plan's health signals. Finishes the plan if all signals pass, it is
/// complete, and no open move involves a leaving node, other than a lost node.
pub(crate) fn record_signals(
    state: &mut ClusterState,
    id: PlanId,
    signals: Signals,
    at_ms: u64,
) -> Applied {
    let partitions = state.ring.partition_bits().count();
    let grace_ms = state.settings.grace_ms;

    // A lost node cannot confirm that its replicas are destroyed, so the plan does not wait for it.
    let are_leaving_nodes_clear = state.plan(id).is_some_and(|plan| {
        let must_confirm = |node: &NodeId| !is_still_lost(state, plan, *node);
        plan.leaving().filter(must_confirm).all(|node| !state.open_moves().any(|mv| mv.is_on(node)))
    });

    let plan = plan_mut(state, id)?;
    let Phase::Published { epoch, .. } = plan.phase else {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: id, phase });
    };

    plan.signals = Some(signals);
    if signals.pass(partitions) && are_leaving_nodes_clear && plan.is_complete(grace_ms, at_ms) {
        plan.phase = Phase::Finished { epoch, at_ms };
        plan.base = None;
        let plan = plan.clone();
        for node in plan.leaving() {
            let is_evicted = is_still_lost(state, &plan, node);
            record_departure(state, node, is_evicted, epoch);
        }
    }

    Ok(ClusterOutcome::Done)
}

/// Returns whether a plan evicts a node, and the node has not returned to help a partition without
/// a majority.
fn is_still_lost(state: &ClusterState, plan: &Plan, node: NodeId) -> bool {
    plan.lost().any(|lost| lost == node) && (state.is_down(node) || state.is_evicted(node))
}

fn plan_mut(state: &mut ClusterState, id: PlanId) -> Result<&mut Plan, ClusterRejection> {
    let found = state.plans.iter_mut().find(|plan| plan.id == id);
    found.ok_or(ClusterRejection::NoSuchPlan { plan: id })
}
