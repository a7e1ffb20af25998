//! The part of an operator's command that needs only a view: which changes it stages, why it is rejected,
//! and what to do instead.

mod problem;
mod rejection;
pub mod staging;

use kvapi::plans::PlanAction;
use migration::{PlanId, PlanKind};
use placement::NodeId;

pub use self::rejection::CommandRejection;
use crate::status::plans::last_in_grace;
use crate::view::View;

/// Returns the plan that an action applies to if the operator names none.
#[must_use]
pub fn default_plan(view: &View, action: PlanAction) -> Option<PlanId> {
    let current = view.state.current_plan()?;
    // A rollback in progress still needs the old replicas of the plan that it undoes.
    let skips_repair = action == PlanAction::EndGrace && current.kind == PlanKind::Repair;

    Some(last_in_grace(view).filter(|_| skips_repair).unwrap_or(current).id)
}

/// Returns the plan that the maintenance of `node` cancels, because it would evict the node. A node that
/// has a successor has lost its disk, so its replacement continues.
#[must_use]
pub fn plan_cancelled_by_maintenance(view: &View, node: NodeId) -> Option<PlanId> {
    let state = &view.state;
    let plan = state.moving_plan().filter(|plan| plan.lost().any(|lost| lost == node))?;
    let may_return = !state.is_evicted(node) && state.successor(node).is_none();
    may_return.then_some(plan.id)
}
