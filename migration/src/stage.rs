//! The stages of a move, and the transition function between them.
//!
//! ```text
//! pending -> copying -> catching_up -> verified -> [published] -> swapping -> serving -> retiring -> done
//!                ^-------------'------------'          blocked: from any step and back
//!             pending .. verified -> aborted
//! ```

use std::fmt;

use placement::NodeId;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::PlanId;

/// A non-terminal step of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Step {
    /// The move waits for a free slot in the transfer budget.
    Pending,
    /// The new replica is created and receives a snapshot.
    Copying,
    /// The new replica replays the log up to the watermark.
    CatchingUp,
    /// The new replica's digest matched that of every remaining voter at one index.
    Verified,
    /// The epoch is published, and the group is changing its voters.
    Swapping,
    /// The new owner votes. The old owner is a learner until the grace period ends.
    Serving,
    /// The old replica leaves the group and its data is destroyed.
    Retiring,
}

impl Step {
    /// All steps, in order.
    pub const ALL: [Self; 7] = [
        Self::Pending,
        Self::Copying,
        Self::CatchingUp,
        Self::Verified,
        Self::Swapping,
        Self::Serving,
        Self::Retiring,
    ];

    /// Returns the stable name that operators see.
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
        }
    }

    #[must_use]
    pub fn is_before_publication(self) -> bool {
        self < Self::Swapping
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The reason why a move is blocked. It clears automatically when the cause does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Obstacle {
    /// The new replica's node is not responding.
    #[error("the target {0} is down")]
    TargetDown(NodeId),
    /// A remaining voter is not responding, or is far behind.
    #[error("the remaining voter on {0} is down or far behind")]
    VoterDown(NodeId),
    /// The node of a replica that must be destroyed is not responding.
    #[error("the old owner {0} is down and still holds its replica")]
    OldOwnerDown(NodeId),
    #[error("the disk of the target {0} is full")]
    TargetDiskFull(NodeId),
    /// The log was truncated past the snapshot being transferred, and no later attempt has progressed.
    #[error("the transfer to {0} fell behind new writes {1} times")]
    TransferTooSlow(NodeId, u32),
    /// The transfer keeps failing for another reason.
    #[error("the transfer to {0} is failing: {1}")]
    TransferFailing(NodeId, String),
    /// Digests differed after the epoch was published.
    #[error("the replica on {node} differs in {range} after the cut-over")]
    Mismatch {
        /// The node of the differing replica.
        node: NodeId,
        /// The first sub-range that differs.
        range: String,
    },
    #[error("a majority of the partition's replicas is down")]
    NoMajority,
    /// A remaining voter accepts no entries.
    #[error("the disk of the remaining voter {0} is full")]
    VoterDiskFull(NodeId),
}

/// The reason why a move was aborted. Only unpublished moves can abort.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum AbortReason {
    /// An operator canceled the plan.
    #[error("cancelled")]
    Cancelled,
    /// A digest comparison before publication found a mismatch.
    #[error("the replica on {node} differs in {range}")]
    Mismatch {
        /// The node of the differing replica.
        node: NodeId,
        /// The first sub-range that differs.
        range: String,
    },
    #[error("another move of the plan was aborted")]
    PlanAborted,
    #[error("superseded by plan {0}")]
    Superseded(PlanId),
    /// A member that the plan was evicting is up again.
    #[error("{0} is back")]
    Returned(NodeId),
}

/// The state of a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    Running(Step),
    Blocked {
        /// The step that the move resumes from.
        at: Step,
        reason: Obstacle,
    },
    /// The move completed.
    Done,
    /// The move was aborted before the epoch was published.
    Aborted(AbortReason),
}

/// An event that takes a move from one stage to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transition {
    /// The budget has a free slot, so the transfer starts.
    Admit,
    /// The move adds no replica, and has no old replica to compare.
    Skip,
    /// The snapshot is installed.
    Installed,
    /// The new replica fell so far behind that it needs another snapshot.
    Lost,
    /// A mismatch has refuted the move's reused gate. Before version 0.6.0, lag caused this too.
    FellBehind,
    /// The checksum gate is passed.
    Verified,
    /// The epoch is published.
    Published,
    /// The group's voters are the owners of the published epoch.
    Swapped,
    /// The old replica may be removed.
    Retire,
    /// The old replica is destroyed.
    Retired,
    /// Nothing is left to retire: a later plan has taken over the old replica, or the move has no
    /// old replica.
    Ended,
    Block(Obstacle),
    Unblock,
    Abort(AbortReason),
}

/// A transition that the current stage does not allow.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{transition:?} does not follow {stage:?}")]
pub struct OutOfOrder {
    pub stage: Stage,
    pub transition: Transition,
}

impl Stage {
    /// Returns the step that the move is running or blocked at, or `None` if it has ended.
    #[must_use]
    pub fn step(&self) -> Option<Step> {
        match self {
            Self::Running(step) | Self::Blocked { at: step, .. } => Some(*step),
            Self::Done | Self::Aborted(_) => None,
        }
    }

    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.step().is_none()
    }

    /// Returns whether the move is blocked because its partition has no majority. Such a move does
    /// not delay other moves.
    #[must_use]
    pub fn lacks_majority(&self) -> bool {
        matches!(self, Self::Blocked { reason: Obstacle::NoMajority, at: _ })
    }

    /// Returns the stable name that operators see.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Running(step) => step.name(),
            Self::Blocked { .. } => "blocked",
            Self::Done => "done",
            Self::Aborted(_) => "aborted",
        }
    }

    /// Returns the stage after a transition. This is the complete transition relation. A blocked
    /// move continues from its step.
    ///
    /// # Errors
    /// Returns [`OutOfOrder`] if the transition is not legal in this stage.
    pub fn after(&self, transition: &Transition) -> Result<Self, OutOfOrder> {
        use Step::{CatchingUp, Copying, Pending, Retiring, Serving, Swapping, Verified};

        let out_of_order = || OutOfOrder { stage: self.clone(), transition: transition.clone() };
        let step = self.step().ok_or_else(out_of_order)?;
        if self.lacks_majority() && step.is_before_publication() {
            // The transfer runs under the new ring, once the partition has a leader again.
            if let Transition::Published = transition {
                return Ok(Self::Blocked { at: Swapping, reason: Obstacle::NoMajority });
            }
        }

        let next = match (step, transition) {
            (Pending, Transition::Admit) => Self::Running(Copying),
            (Pending, Transition::Skip) => Self::Running(Verified),
            (Copying, Transition::Installed) => Self::Running(CatchingUp),
            (CatchingUp | Verified, Transition::Lost) => Self::Running(Copying),
            (Verified, Transition::FellBehind) => Self::Running(CatchingUp),
            (CatchingUp, Transition::Verified) => Self::Running(Verified),
            (Verified, Transition::Published) => Self::Running(Swapping),
            (Swapping, Transition::Swapped) => Self::Running(Serving),
            (Serving, Transition::Retire) => Self::Running(Retiring),
            (Retiring, Transition::Retired) | (Serving, Transition::Ended) => Self::Done,
            (at, Transition::Block(reason)) => Self::Blocked { at, reason: reason.clone() },
            (at, Transition::Unblock) => Self::Running(at),
            (Pending | Copying | CatchingUp | Verified, Transition::Abort(reason)) => {
                Self::Aborted(reason.clone())
            }
            (Pending | Copying | CatchingUp | Verified | Swapping | Serving | Retiring, _) => {
                return Err(out_of_order());
            }
        };
        Ok(next)
    }
}
