//! The durable record of one plan.

use placement::{
    BalanceBy, Change, Checksum, Epoch, NodeId, ReplicationFactor, RingSnapshot, Token, Topology,
};
use serde::{Deserialize, Serialize};

use crate::ids::PlanId;
use crate::moves::{Move, MoveId};
use crate::since::Since;
use crate::stage::{AbortReason, Stage, Step};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlanKind {
    /// Changes that an operator staged.
    Changes,
    /// A return to the ring that preceded the given plan.
    Rollback(PlanId),
    /// The automatic eviction of a member that has been down for too long.
    Repair,
}

/// A plan's lifecycle phase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// New replicas are being transferred and verified. The old ring is still current.
    Moving,
    /// The new ring is current.
    Published {
        epoch: Epoch,
        /// In Unix milliseconds.
        at_ms: u64,
    },
    /// All moves have ended and all signals have passed.
    Finished {
        /// The epoch that the plan published.
        epoch: Epoch,
        /// In Unix milliseconds.
        at_ms: u64,
    },
    /// The plan was aborted before its ring was published.
    Aborted {
        reason: AbortReason,
        /// In Unix milliseconds.
        at_ms: u64,
    },
}

impl Phase {
    /// Returns the stable name that operators see.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Moving => "moving",
            Self::Published { .. } => "published",
            Self::Finished { .. } => "finished",
            Self::Aborted { .. } => "aborted",
        }
    }
}

/// Cluster health measurements that must all pass before a plan is finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signals {
    /// Nodes that are up and have not adopted the plan's epoch.
    pub nodes_behind: u32,
    /// Partitions with fewer healthy voters than owners.
    pub under_replicated: u32,
    /// Log entries that followers lack, summed over all partitions.
    pub backlog: u64,
    /// The share of requests that nodes forward because of a stale route, per mille.
    pub misrouted_per_mille: u32,
    /// Moves whose owners have not been compared after the swap.
    pub unverified: u32,
    /// Old replicas that are not destroyed yet.
    pub copies_left: u32,
}

impl Signals {
    /// The highest share of misrouted requests that counts as normal, per mille. Ordinary leader
    /// changes also make routing hints stale.
    pub const MISROUTED_MAX: u32 = 20;
    /// The backlog allowed per partition, to account for entries in flight under write load.
    pub const BACKLOG_PER_PARTITION_MAX: u64 = 64;

    /// Returns whether all signals pass for a cluster with this many partitions.
    #[must_use]
    pub fn pass(&self, partitions: u32) -> bool {
        self.nodes_behind == 0
            && self.under_replicated == 0
            && self.backlog <= Self::BACKLOG_PER_PARTITION_MAX * u64::from(partitions)
            && self.misrouted_per_mille <= Self::MISROUTED_MAX
            && self.unverified == 0
            && self.copies_left == 0
    }
}

/// How a cluster places its partitions, apart from its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub factor: ReplicationFactor,
    pub balanced_by: BalanceBy,
}

/// The policy before and after a plan. A repeated rebalance leaves it the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChange {
    pub before: Policy,
    pub after: Policy,
}

/// An applied membership change and its moves. The record is kept for a while after the plan ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub id: PlanId,
    pub kind: PlanKind,
    /// The staged changes. Empty for a rollback.
    pub changes: Vec<Change>,
    /// The epoch that the plan starts from.
    pub base_epoch: Epoch,
    /// A checksum over the base ring, the changes and the target ring.
    pub digest: Checksum,
    /// The nodes of the target ring.
    pub topology: Topology,
    /// The tokens of the target ring.
    pub tokens: Vec<Token>,
    /// The previous ring, kept while a rollback may need it.
    pub base: Option<RingSnapshot>,
    /// The lower bound on the number of replicas that must move to reach the new balance.
    pub copies_min: u64,
    /// In Unix milliseconds.
    pub applied_at_ms: u64,
    pub phase: Phase,
    /// While the plan is paused, no transfer starts and the ring is not published.
    pub paused: bool,
    /// Whether the grace period was ended early.
    pub grace_ended: bool,
    /// The moves, ordered by partition.
    pub moves: Vec<Move>,
    /// The last recorded signals.
    pub signals: Option<Signals>,
    /// Set for a rebalance, a change of the replication factor, and their rollbacks.
    #[serde(with = "Since::<16>")]
    pub policy: Option<PolicyChange>,
}

impl Plan {
    /// Returns whether the plan has ended and has nothing left to clean up.
    #[must_use]
    pub fn is_over(&self) -> bool {
        match self.phase {
            Phase::Finished { .. } => true,
            Phase::Aborted { .. } => self.moves.iter().all(Move::is_over),
            Phase::Moving | Phase::Published { .. } => false,
        }
    }

    /// Returns whether the plan is still unpublished, and can therefore be canceled.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        matches!(self.phase, Phase::Moving)
    }

    /// Returns whether the plan is published, and every group with a majority has its new voters.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        let swapped = |stage: &Stage| stage.step().is_none_or(|step| step >= Step::Serving);
        matches!(self.phase, Phase::Published { .. })
            && self.moves.iter().all(|mv| swapped(&mv.stage) || mv.stage.lacks_majority())
    }

    /// Returns whether the plan is still installing its new voters: it is unpublished, or has a
    /// swap that is not blocked.
    #[must_use]
    pub fn is_in_progress(&self) -> bool {
        let swaps = |mv: &Move| mv.stage == Stage::Running(Step::Swapping);
        self.is_moving() || self.moves.iter().any(swaps)
    }

    /// Returns whether the plan is published and keeps its old replicas for a rollback, for as long
    /// as the cluster's settings allow. A plan that evicts nodes has no grace period, because it
    /// cannot be rolled back.
    #[must_use]
    pub fn has_grace(&self) -> bool {
        matches!(self.phase, Phase::Published { .. })
            && !self.grace_ended
            && self.lost().next().is_none()
    }

    /// Returns whether the old replicas are no longer kept for a rollback.
    #[must_use]
    pub fn is_grace_over(&self, grace_ms: u64, now_ms: u64) -> bool {
        match self.phase {
            Phase::Published { at_ms, .. } => {
                !self.has_grace() || now_ms >= at_ms.saturating_add(grace_ms)
            }
            Phase::Moving => false,
            Phase::Finished { .. } | Phase::Aborted { .. } => true,
        }
    }

    /// Returns whether only the signals keep a published plan from finishing. A plan that changes the policy stays open for
    /// its grace period even if it has no old replicas, so that it can be rolled back.
    #[must_use]
    pub fn is_complete(&self, grace_ms: u64, now_ms: u64) -> bool {
        self.moves.iter().all(Move::is_over)
            && (self.policy.is_none() || self.is_grace_over(grace_ms, now_ms))
    }

    /// Returns the command that undoes the plan. Undoing a higher replication factor needs an override.
    #[must_use]
    pub fn rollback_command(&self) -> &'static str {
        match self.policy.is_some_and(|it| it.after.factor > it.before.factor) {
            true => "kvctl migrate rollback --reduce-redundancy",
            false => "kvctl migrate rollback",
        }
    }

    #[must_use]
    pub fn has_old_replicas(&self) -> bool {
        self.moves.iter().any(|mv| mv.lose.is_some() && !mv.is_over())
    }

    /// Returns the moves with their IDs.
    pub fn numbered(&self) -> impl Iterator<Item = (MoveId, &Move)> {
        let plan = self.id;
        (0..).zip(&self.moves).map(move |(number, it)| (MoveId { plan, number }, it))
    }

    pub fn move_mut(&mut self, number: u32) -> Option<&mut Move> {
        self.moves.get_mut(number as usize)
    }

    /// Returns the nodes that this plan removes from the ring.
    pub fn leaving(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.changes.iter().filter_map(|change| match change {
            Change::Drain(node) | Change::Remove(node) => Some(*node),
            Change::Replace { old, .. } | Change::ReplaceLost { old, .. } => Some(*old),
            Change::Join(_)
            | Change::Reweight { .. }
            | Change::Rezone { .. }
            | Change::Rebalance(_)
            | Change::ReplicationFactor { .. } => None,
        })
    }

    /// Returns the nodes that this plan evicts as permanently lost.
    pub fn lost(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.changes.iter().filter_map(Change::lost)
    }

    /// Aborts the plan and its moves. Only valid in the `Moving` phase.
    pub fn abort(&mut self, reason: &AbortReason, now_ms: u64) {
        for it in &mut self.moves {
            let reason = match reason {
                AbortReason::Mismatch { .. } => AbortReason::PlanAborted,
                AbortReason::Cancelled
                | AbortReason::PlanAborted
                | AbortReason::Superseded(_)
                | AbortReason::Returned(_) => reason.clone(),
            };
            let abort = crate::advance::Advance::to(crate::stage::Transition::Abort(reason));
            // A move that has already aborted keeps its own reason.
            let _ = it.advance(&abort, now_ms);
        }
        self.phase = Phase::Aborted { reason: reason.clone(), at_ms: now_ms };
    }
}
