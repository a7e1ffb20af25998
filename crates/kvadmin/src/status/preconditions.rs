//! Checks whether the cluster would accept a command, so that advice suggests only valid commands.

use std::collections::BTreeSet;

use kvcore::cluster::rollback_proposal;
use kvcore::report::Reports;
use migration::{Move, Phase, Plan, PlanKind, Step};
use placement::{Change, NodeId, NodeName};

use super::draft::{Basis, DiskRule, DraftRejection, prepare_with};
use super::sizes::Shortage;
use crate::view::View;

/// Whether `migrate cancel` would end a plan. An automatic repair would just start again.
pub fn can_cancel(plan: &Plan) -> bool {
    plan.is_moving() && plan.kind != PlanKind::Repair
}

/// Returns the name of a node that lost its disk while it was joining, if `migrate cancel` would
/// let its successor join.
pub fn must_join_again(view: &View, node: NodeId) -> Option<&NodeName> {
    view.state.restarted_empty(node)?;
    let joins = |plan: &Plan| can_cancel(plan) && plan.topology.get(node).is_some();
    view.name_of(node).filter(|_| view.state.plans.iter().any(joins))
}

/// Whether `migrate rollback` would currently undo a plan. A ring with removed nodes cannot be
/// restored, and a rollback to old replicas that are down or being deleted would only block.
pub fn can_roll_back(view: &View, plan: &Plan) -> bool {
    let is_current = view.state.current_plan().is_some_and(|current| current.id == plan.id);
    let is_kept = |mv: &Move| {
        let is_serving = mv.stage.step() == Some(Step::Serving);
        mv.lose.is_none_or(|old| is_serving && !view.state.is_down(old.node))
    };
    // Undoing a raise compares all current replicas.
    let is_raise = plan.policy.is_some_and(|it| it.after.factor > it.before.factor);
    is_current
        && !(is_raise && view.ring.nodes().iter().any(|it| view.state.is_down(it.id)))
        && plan.is_serving()
        && plan.moves.iter().all(is_kept)
        && rollback_proposal(&view.state, plan.id, 0).is_ok()
}

/// Whether `remove` would evict a node. With other staged changes, that depends on the whole plan.
pub fn can_remove(view: &View, node: NodeId) -> bool {
    let state = &view.state;
    let may_leave = match state.ring.topology().get(node) {
        Some(_) => state.ring.nodes().len() > 1,
        None => !state.plans.iter().any(|it| it.is_moving() && it.topology.get(node).is_some()),
    };
    may_leave && state.nodes.contains_key(&node) && state.is_down(node) && state.draft.is_empty()
}

/// Returns the shortage for which `remove` would be rejected, if nothing else is staged.
///
/// Planning is slow on a large ring, so it is skipped if each member has space for all of the node's data.
pub fn removal_shortage(view: &View, reports: &Reports, node: NodeId) -> Option<Shortage> {
    let is_member = |shortage: &Shortage| view.state.ring.topology().get(shortage.node).is_some();
    if !Shortage::of_replacing(view, reports, node).iter().any(is_member) {
        return None;
    }

    match prepare_with(
        view,
        &[Change::Remove(node)],
        reports.clone(),
        DiskRule::Enforce,
        Basis::Fresh,
    ) {
        Err(DraftRejection::DiskSpace(shortage)) => Some(shortage),
        Ok(_) | Err(_) => None,
    }
}

/// Whether `replace NAME --now` would replace a dead member with a new node of the same name.
pub fn can_replace(view: &View, node: NodeId) -> bool {
    let state = &view.state;
    let is_ready = state.successor(node).is_some_and(|new| !state.is_down(new));
    let is_repairing = state.plans.iter().any(|it| it.is_moving() && it.lost().next().is_some());
    is_ready && state.is_down(node) && state.draft.is_empty() && !is_repairing
}

/// Whether the ring would keep its replica count and zone coverage without `node`, and without the
/// nodes that a plan in progress is evicting.
pub fn can_drain(view: &View, node: NodeId) -> bool {
    let Some(leaving) = view.state.ring.topology().get(node) else { return false };
    let moving_plans = view.state.plans.iter().filter(|plan| plan.is_moving());
    let evicted: BTreeSet<NodeId> = moving_plans.flat_map(Plan::lost).collect();

    let members = view.state.ring.nodes().iter();
    let remaining: Vec<_> =
        members.filter(|member| member.id != node && !evicted.contains(&member.id)).collect();
    let zones: BTreeSet<_> = remaining.iter().map(|member| &member.zone).collect();

    let replicas = view.state.ring.replication_factor().as_usize();
    remaining.len() >= replicas && (zones.contains(&leaving.zone) || zones.len() >= replicas)
}

/// Returns the plan that must be in effect before another plan is applied. A blocked repair can be
/// superseded instead.
pub fn plan_to_wait_for(view: &View) -> Option<&Plan> {
    if view.state.blocked_repair().is_some() {
        return None;
    }

    let is_pending = |plan: &&Plan| match plan.phase {
        Phase::Moving | Phase::Published { .. } => !plan.is_serving(),
        Phase::Finished { .. } | Phase::Aborted { .. } => false,
    };
    view.state.plans.iter().find(is_pending)
}

/// Whether a staged change names a node.
pub fn is_staged(view: &View, node: NodeId) -> bool {
    view.state.draft.iter().flat_map(Change::nodes).any(|named| named == node)
}

/// Whether `migrate rollback` would currently take a newly joined node out of the ring again.
pub fn can_undo_join(view: &View, node: NodeId) -> bool {
    let Some(plan) = view.state.current_plan() else { return false };
    let Some(base) = plan.base.as_ref().map(|it| it.topology()) else { return false };
    base.get(node).is_none()
        && plan.topology.get(node).is_some()
        && base.nodes().iter().all(|it| !view.state.is_down(it.id))
        && can_roll_back(view, plan)
}
