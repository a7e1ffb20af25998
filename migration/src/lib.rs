//! The protocol that moves partitions between nodes: plans and their moves, one total transition
//! function, the gates, and the reconciliation of a group's configuration with what is desired.
//!
//! Pure: no I/O, no clock. Group 0 keeps the records and applies every transition as a logged
//! command; the leader of a partition compares what its group has with what is desired and takes the
//! next step. Neither remembers what ran: everything follows from records and configurations.
//!
//! Invariants, whatever messages are lost and whoever dies:
//! - an epoch is published only when every move of its plan is verified;
//! - a move leaves a stage only by [`Stage::after`], which names every legal transition;
//! - a replica that is owner, or part of a move that has not ended, is never retired.

mod advance;
mod budget;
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
mod why;

pub use advance::{Advance, Progress, Standing, next_advance, verification_wanted};
pub use budget::{Budget, admit};
pub use estimate::{Estimate, Meter, transferred_bytes};
pub use gate::{Gate, PublishObstacle, RetireObstacle, may_publish, may_retire};
pub use ids::{LogIndex, Member, PlanId, ReplicaId};
pub use moves::{Move, MoveId};
pub use observed::{Copy, CopyTrouble, Follower, Installation, Observed, Verification};
pub use plan::{Phase, Plan, PlanKind, Signals};
pub use reconcile::{ChangeObstacle, Desired, GroupStep, LAG_MAX, Next, reconcile};
pub use rollback::{EarlierGate, installation_wanted};
pub use stage::{AbortReason, Obstacle, OutOfOrder, Stage, Step, Transition};
pub use why::{Explanation, WayOut, during_grace, readable_bytes, why};

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
