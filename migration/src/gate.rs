//! The gates: the preconditions for publishing an epoch and for retiring a replica.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{LogIndex, Member};
use crate::moves::Move;
use crate::observed::Observed;
use crate::plan::{Phase, Plan};
use crate::reconcile::LAG_MAX;
use crate::stage::{Stage, Step};

/// A passed checksum gate: the compared replicas had the same digest at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gate {
    pub index: LogIndex,
    pub digest: u128,
}

/// The reason why an epoch cannot be published yet.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PublishObstacle {
    /// The plan is not in the `Moving` phase.
    #[error("the plan is {0}")]
    Phase(&'static str),
    #[error("the plan is paused")]
    Paused,
    #[error("{0} moves are not verified")]
    Unverified(usize),
}

/// Checks whether a plan's epoch may be published, based only on the plan's record. Partitions
/// without a majority do not delay publication, unless the plan changes the policy, which is never urgent.
pub fn may_publish(plan: &Plan) -> Result<(), PublishObstacle> {
    match plan.phase {
        Phase::Moving => {}
        Phase::Published { .. } | Phase::Finished { .. } | Phase::Aborted { .. } => {
            return Err(PublishObstacle::Phase(plan.phase.name()));
        }
    }
    if plan.paused {
        return Err(PublishObstacle::Paused);
    }
    let waits = |stage: &Stage| {
        *stage != Stage::Running(Step::Verified)
            && (plan.policy.is_some() || !stage.lacks_majority())
    };
    match plan.moves.iter().filter(|mv| waits(&mv.stage)).count() {
        0 => Ok(()),
        unverified => Err(PublishObstacle::Unverified(unverified)),
    }
}

/// The reason why a replica cannot be retired yet.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RetireObstacle {
    /// The old owners keep replicating, to allow a rollback.
    #[error("the grace period has not ended")]
    Grace,
    #[error("the owners are not verified after the swap")]
    Unverified,
    /// An owner is not a voter yet, or a non-owner still is.
    #[error("the voters are not the owners")]
    NotOwners,
    #[error("the owner on {0} is down or behind")]
    OwnerDown(placement::NodeId),
}

/// Checks whether a move's old replica may be retired.
///
/// The grace period must be over, unless the old replica's node is lost. The owners in the
/// published epoch must be the only voters, must be live and caught up, and must have had matching
/// digests after the swap.
pub fn may_retire(
    mv: &Move,
    owners: &[Member],
    observed: &Observed,
    grace_over: bool,
) -> Result<(), RetireObstacle> {
    if !grace_over && !mv.is_old_node_lost {
        return Err(RetireObstacle::Grace);
    }
    if mv.after_swap.is_none() {
        return Err(RetireObstacle::Unverified);
    }
    let votes = |owner: &Member| observed.voters.contains(&owner.replica);
    if observed.is_joint() || observed.voters.len() != owners.len() || !owners.iter().all(votes) {
        return Err(RetireObstacle::NotOwners);
    }
    match owners.iter().find(|owner| !observed.is_caught_up(owner.replica, LAG_MAX)) {
        Some(owner) => Err(RetireObstacle::OwnerDown(owner.node)),
        None => Ok(()),
    }
}
