//! The protocol that moves replicas between nodes: plans, their moves, the stage transitions, the
//! gates, and the reconciliation of a Raft group's configuration.
//!
//! The crate is pure: it uses no I/O and no clock. Two leaders drive it:
//!
//! - Group 0's leader compares each [`Move`] with the partition leader's report ([`Observed`]), and
//!   proposes the resulting [`Advance`] to group 0's log.
//! - A partition's leader compares its group's configuration with the [`Desired`] configuration,
//!   and takes the next step toward it.
//!
//! Neither leader keeps workflow state. Every step is derived from replicated records and
//! configurations, so a plan resumes after any crash.
//!
//! These invariants hold despite lost messages and failed nodes:
//! - An epoch is published only when every move of its plan is verified, except for partitions
//!   without a majority.
//! - Every transition goes through [`Stage::after`], which defines the legal transitions.
//! - A replica is never retired while it is an owner, or while an unfinished move needs it.

mod advance;
mod budget;
mod comparison;
mod estimate;
mod gate;
mod ids;
mod moves;
mod observed;
mod plan;
mod reconcile;
mod rollback;
pub mod since;
mod stage;
mod stall;
mod why;

pub use advance::{
    Advance, AdvanceContext, Progress, comparison_useful_from, next_advance, verification_wanted,
};
pub use budget::{BYTES_AHEAD_MAX, MoveBudget, admit};
pub use comparison::ComparisonRoles;
pub use estimate::{Estimate, Meter, transferred_bytes};
pub use gate::{Gate, PublishObstacle, RetireObstacle, may_publish, may_retire};
pub use ids::{LogIndex, Member, PlanId, ReplicaId};
pub use moves::{Move, MoveId};
pub use observed::{
    Follower, Installation, Milestones, Observed, ObservedTransfer, TransferProblem, Verification,
};
pub use plan::{Phase, Plan, PlanKind, Policy, PolicyChange, Signals};
pub use reconcile::{ChangeObstacle, Desired, GroupStep, LAG_MAX, Next, reconcile};
pub use rollback::{EarlierGate, installation_wanted};
pub use stage::{AbortReason, Obstacle, OutOfOrder, Stage, Step, Transition};
pub use stall::{Awaited, WaitContext};
pub use why::{Explanation, Remedy, grace_period_commands, readable_bytes, why};

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
