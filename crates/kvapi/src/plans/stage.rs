//! Plan phases and move stages.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The phase of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PlanPhase {
    /// Replicas are being transferred and verified. The new ring is not published yet.
    Moving,
    /// The new ring is published. Groups switch to their new owners, and old replicas remain until
    /// the grace period ends.
    Published,
    /// The plan is complete.
    Finished,
    /// The plan was aborted, and the previous ring remains current.
    Aborted,
}

impl fmt::Display for PlanPhase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Moving => "moving",
            Self::Published => "published",
            Self::Finished => "finished",
            Self::Aborted => "aborted",
        })
    }
}

/// The stage of a move: the steps in order, followed by the blocked and final states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MoveStage {
    /// The move is waiting to start.
    Pending,
    /// The target is receiving a snapshot.
    Copying,
    /// The target is replaying the log up to the watermark.
    CatchingUp,
    /// The new replica matches the others. Publication waits for the remaining moves.
    Verified,
    /// The group changes its voters.
    Swapping,
    /// The new owner is serving. The old replica remains until the grace period ends.
    Serving,
    /// The old replica is being deleted.
    Retiring,
    /// The move cannot currently make progress.
    Blocked,
    /// The move is complete.
    Done,
    /// The move was aborted.
    Aborted,
}

impl MoveStage {
    /// All stages.
    pub const ALL: [Self; 10] = [
        Self::Pending,
        Self::Copying,
        Self::CatchingUp,
        Self::Verified,
        Self::Swapping,
        Self::Serving,
        Self::Retiring,
        Self::Blocked,
        Self::Done,
        Self::Aborted,
    ];

    /// The stage's name on the wire.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Copying => "copying",
            Self::CatchingUp => "catching_up",
            Self::Verified => "verified",
            Self::Swapping => "swapping",
            Self::Serving => "serving",
            Self::Retiring => "retiring",
            Self::Blocked => "blocked",
            Self::Done => "done",
            Self::Aborted => "aborted",
        }
    }
}

/// The human-readable name, such as `catching up`.
impl fmt::Display for MoveStage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::CatchingUp => "catching up",
            other => other.name(),
        })
    }
}
