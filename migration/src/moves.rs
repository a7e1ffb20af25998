//! The durable record of one move.

use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::advance::{Advance, Progress};
use crate::gate::Gate;
use crate::ids::{LogIndex, Member, PlanId};
use crate::rollback::EarlierGate;
use crate::since::Since;
use crate::stage::{Obstacle, OutOfOrder, Stage, Step, Transition};

/// A move's unique ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MoveId {
    pub plan: PlanId,
    /// The move's index in `Plan::moves`.
    pub number: u32,
}

/// A change to one partition: it gains a replica on one node, loses a replica on another, or both.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub partition: PartitionId,
    /// The new replica, also called the target.
    pub gain: Option<Member>,
    /// The old replica.
    pub lose: Option<Member>,
    /// Whether the old replica's node is permanently lost. If so, the move skips the grace period,
    /// and does not wait for confirmation that the data is destroyed.
    pub is_old_node_lost: bool,
    pub stage: Stage,
    /// When the move entered its stage, in Unix milliseconds.
    pub since_ms: u64,
    pub progress: Progress,
    /// The log index that the new replica must apply before it can be verified.
    pub watermark: Option<LogIndex>,
    /// The checksum gate that the move passed before publication.
    pub gate: Option<Gate>,
    /// The checksum gate that all owners passed after the swap.
    pub after_swap: Option<Gate>,
    /// The new replica of an aborted move, until its data is destroyed.
    pub residue: Option<Member>,
    /// The generation of the old replica whose digest matched at `gate`, if it was compared.
    #[serde(with = "Since::<14>")]
    pub old_replica_generation: Option<u64>,
    /// Only in a rollback: the gate that the returning replica passed in the plan being undone.
    #[serde(with = "Since::<14>")]
    pub earlier_gate: Option<EarlierGate>,
    /// Set if the plan lowers the replication factor. Too few owners may remain to show a difference among themselves, so
    /// the gate includes the old replica.
    #[serde(with = "Since::<16>")]
    pub compares_old_replica: bool,
}

impl Move {
    /// Returns a pending move.
    #[must_use]
    pub fn new(
        partition: PartitionId,
        gain: Option<Member>,
        lose: Option<Member>,
        now_ms: u64,
    ) -> Self {
        Self {
            partition,
            gain,
            lose,
            is_old_node_lost: false,
            stage: Stage::Running(Step::Pending),
            since_ms: now_ms,
            progress: Progress::default(),
            watermark: None,
            gate: None,
            after_swap: None,
            residue: None,
            old_replica_generation: None,
            earlier_gate: None,
            compares_old_replica: false,
        }
    }

    /// Returns a move back to a replica that is still replicating. The move skips `Pending`,
    /// because it needs no transfer and the replica must stay in the group throughout.
    #[must_use]
    pub fn back_to(
        partition: PartitionId,
        gain: Member,
        lose: Option<Member>,
        now_ms: u64,
    ) -> Self {
        let stage = Stage::Running(Step::Copying);
        Self { stage, ..Self::new(partition, Some(gain), lose, now_ms) }
    }

    /// Returns the old replica if the move's gate cannot do without its digest.
    #[must_use]
    pub fn witness(&self) -> Option<Member> {
        let is_unpublished = self.stage.step().is_some_and(Step::is_before_publication);
        self.lose.filter(|_| self.compares_old_replica && is_unpublished && !self.is_old_node_lost)
    }

    /// Returns the gate that the old replica passed, for a rollback to reuse.
    #[must_use]
    pub fn gate_of_old_replica(&self) -> Option<EarlierGate> {
        Some(EarlierGate { gate: self.gate?, generation: self.old_replica_generation? })
    }

    /// Returns whether the transfer runs after publication, because the partition had no majority
    /// before.
    #[must_use]
    pub fn is_transferred_late(&self) -> bool {
        self.stage.step() == Some(Step::Swapping) && self.gain.is_some() && self.gate.is_none()
    }

    /// Returns whether the move has ended and has no replica left to destroy.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.stage.is_ended() && self.residue.is_none()
    }

    /// Returns whether the move involves a replica on `node`. After the move ends, only its residue
    /// counts.
    #[must_use]
    pub fn is_on(&self, node: NodeId) -> bool {
        let is_on_node = |member: &Option<Member>| member.is_some_and(|it| it.node == node);
        match self.stage.is_ended() {
            true => is_on_node(&self.residue),
            false => is_on_node(&self.gain) || is_on_node(&self.lose),
        }
    }

    /// Returns the replicas that must be learners unless they are owners: the new replica from
    /// `Copying` until publication, and the old replica until it is retired.
    pub fn followers(&self) -> impl Iterator<Item = Member> + use<> {
        let (gain, lose) = match self.stage.step() {
            Some(Step::Copying | Step::CatchingUp | Step::Verified) => (self.gain, self.lose),
            Some(Step::Pending | Step::Swapping | Step::Serving) => (None, self.lose),
            Some(Step::Retiring) | None => (None, None),
        };
        gain.into_iter().chain(lose)
    }

    /// Returns the replica that is due to be destroyed, if any.
    #[must_use]
    pub fn replica_to_destroy(&self) -> Option<Member> {
        match self.stage.step() {
            Some(Step::Retiring) => self.lose,
            Some(_) => None,
            None => self.residue,
        }
    }

    /// Applies an update to the move.
    ///
    /// # Errors
    /// Returns [`OutOfOrder`] and leaves the move unchanged if the stage does not allow the
    /// transition.
    pub fn advance(&mut self, advance: &Advance, now_ms: u64) -> Result<(), OutOfOrder> {
        if let Some(transition) = &advance.transition {
            let previous = self.stage.step();
            let next = self.stage.after(transition)?;
            if next != self.stage {
                self.since_ms = now_ms;
            }
            self.stage = next;
            self.clear_stale_fields(previous);
        }
        if let Some(progress) = &advance.progress {
            self.progress = progress.clone();
        }
        self.watermark = advance.watermark.or(self.watermark);
        if advance.gate.is_some() {
            self.gate = advance.gate;
            self.old_replica_generation = advance.old_replica_generation;
        }
        // The leader clears a mismatch once the voters agree, but that does not prove that the old
        // replica is correct.
        if matches!(advance.transition, Some(Transition::Block(Obstacle::Mismatch { .. }))) {
            self.old_replica_generation = None;
        }
        self.after_swap = advance.after_swap.or(self.after_swap);
        if advance.residue_destroyed {
            self.residue = None;
        }
        Ok(())
    }

    /// Restarts the move after its partition was recovered from one surviving replica. An
    /// unpublished new replica is transferred and verified again.
    pub fn restart(&mut self, now_ms: u64) {
        let Some(step) = self.stage.step() else { return };
        // The survivor may lack entries that were compared.
        self.old_replica_generation = None;
        self.earlier_gate = None;
        let needs_transfer = matches!(step, Step::CatchingUp | Step::Verified)
            && self.gain.or(self.witness()).is_some();
        self.stage = Stage::Running(if needs_transfer { Step::Copying } else { step });
        self.since_ms = now_ms;
        self.clear_stale_fields(Some(step));
    }

    /// Resets the fields that a stage change invalidates, and records the residue of an aborted
    /// move.
    fn clear_stale_fields(&mut self, previous: Option<Step>) {
        match (&self.stage, previous) {
            (Stage::Running(Step::Copying), Some(_)) => {
                self.watermark = None;
                self.gate = None;
                self.old_replica_generation = None;
            }
            (Stage::Running(Step::CatchingUp), Some(Step::Verified)) => {
                self.gate = None;
                self.old_replica_generation = None;
            }
            (Stage::Aborted(_), Some(step)) if step != Step::Pending => self.residue = self.gain,
            _ => {}
        }
    }
}
