//! The part of an operator's command that needs only a view: which changes it stages, why it is rejected,
//! and what to do instead.

mod problem;
mod rejection;
pub mod staging;

use kvapi::plans::PlanAction;
use migration::{PlanId, PlanKind};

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
