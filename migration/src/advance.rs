//! Decides what to log for a move, based on the report of the partition's leader.

use std::collections::BTreeSet;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use crate::gate::{Gate, may_retire};
use crate::ids::{LogIndex, Member, ReplicaId};
use crate::moves::Move;
use crate::observed::{Observed, TransferProblem, Verification};
use crate::reconcile::LAG_MAX;
use crate::rollback::{Reuse, is_reused_gate_refuted, reuse};
use crate::since::Since;
use crate::stage::{AbortReason, Obstacle, Stage, Step, Transition};

/// The last recorded progress of a move's snapshot transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub bytes_done: u64,
    /// The total size, or 0 while it is unknown.
    pub bytes_total: u64,
    /// The transfer rate since the previous record.
    pub bytes_per_second: u64,
    /// The number of failed attempts.
    pub failures: u32,
    pub last_error: Option<String>,
    /// The time of the next retry, in Unix milliseconds.
    pub retry_at_ms: Option<u64>,
    /// The time of this record, in Unix milliseconds.
    pub at_ms: u64,
}

/// An update to a move, replicated through group 0's log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    pub transition: Option<Transition>,
    pub progress: Option<Progress>,
    /// The log index that the new replica must reach before it is verified. Set when the move
    /// enters `CatchingUp`.
    pub watermark: Option<LogIndex>,
    /// Set when the move passes the checksum gate: the compared replicas have the same digest.
    pub gate: Option<Gate>,
    /// Set when the owners' digests match after the swap, which makes the new owners the voters.
    pub after_swap: Option<Gate>,
    /// Whether the replica left behind by an aborted move has been destroyed.
    pub residue_destroyed: bool,
    /// Set with `gate`: the generation of the old replica whose digest matched.
    #[serde(with = "Since::<14>")]
    pub old_replica_generation: Option<u64>,
}

impl Advance {
    /// Returns an update that contains only a transition.
    #[must_use]
    pub fn to(transition: Transition) -> Self {
        Self { transition: Some(transition), ..Self::default() }
    }

    /// Returns whether there is nothing to log.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The cluster-wide inputs of `next_advance`, which group 0's leader supplies.
#[derive(Clone, Debug)]
pub struct AdvanceContext<'a> {
    /// The owners of the move's partition in the published epoch.
    pub owners: &'a [Member],
    /// The owners that remain when the plan is done.
    pub staying: &'a [Member],
    /// The nodes that are down or evicted.
    pub down: &'a BTreeSet<NodeId>,
    /// The nodes whose disks are too full to accept entries.
    pub full: &'a BTreeSet<NodeId>,
    /// Whether the grace period of the move's plan is over.
    pub grace_over: bool,
    /// The current time, in Unix milliseconds.
    pub now_ms: u64,
}

/// The minimum interval between progress records, unless the stage changes.
const PROGRESS_INTERVAL_MS: u64 = 1000;

/// Returns the update to log for a move, given the report of its partition's leader.
#[must_use]
pub fn next_advance(mv: &Move, observed: &Observed, context: &AdvanceContext<'_>) -> Advance {
    let Some(step) = mv.stage.step() else {
        let destroyed = mv.residue.is_some_and(|it| is_destroyed(it, observed));
        return Advance { residue_destroyed: destroyed, ..Advance::default() };
    };
    let mut advance = match step {
        Step::Pending => Advance::default(),
        Step::Copying => copying(mv, observed),
        Step::CatchingUp => catching_up(mv, observed, context),
        Step::Verified => verified(mv, observed),
        Step::Swapping => swapping(observed, context),
        Step::Serving => serving(mv, observed, context),
        Step::Retiring => retiring(mv, observed, context),
    };
    if advance.transition.is_none() {
        advance.transition = block_transition(mv, step, observed, context);
    }
    if matches!(step, Step::Copying) || mv.is_transferred_late() {
        advance.progress = progress(mv, observed, &advance, context.now_ms);
    }
    advance
}

fn copying(mv: &Move, observed: &Observed) -> Advance {
    let installed = mv.gain.is_none_or(|gain| {
        observed
            .follower(gain.replica)
            .is_some_and(|it| !it.needs_snapshot && it.matched > LogIndex(0))
            || observed.voters.contains(&gain.replica)
    });
    match installed {
        true => {
            Advance { watermark: Some(observed.committed), ..Advance::to(Transition::Installed) }
        }
        false => Advance::default(),
    }
}

/// Returns whether the new replica needs another snapshot, or has dropped out of the configuration.
fn needs_new_snapshot(mv: &Move, observed: &Observed) -> bool {
    mv.gain.is_some_and(|gain| {
        observed.follower(gain.replica).is_some_and(|it| it.needs_snapshot)
            || !observed.contains(gain.replica)
    })
}

fn catching_up(mv: &Move, observed: &Observed, context: &AdvanceContext<'_>) -> Advance {
    if needs_new_snapshot(mv, observed) {
        return Advance::to(Transition::Lost);
    }

    let are_caught_up =
        || replicas_to_compare(mv, context.staying).all(|id| observed.is_caught_up(id, LAG_MAX));
    match reuse(mv, observed) {
        Reuse::Yes(gate) if are_caught_up() => {
            return Advance { gate: Some(gate), ..Advance::to(Transition::Verified) };
        }
        Reuse::Yes(_) | Reuse::Unknown(_) => return Advance::default(),
        Reuse::No => {}
    }

    let (Some(watermark), Some(verification)) = (mv.watermark, &observed.verification) else {
        return Advance::default();
    };
    match verification {
        Verification::Differs { index, .. } if *index < observed.conf_change_index => {
            Advance::default()
        }
        Verification::Differs { member, range, .. } => {
            let reason = AbortReason::Mismatch { node: member.node, range: range.clone() };
            Advance::to(Transition::Abort(reason))
        }
        Verification::Agreed { index, digest, replicas, generations } => {
            let is_leaving = |id: &ReplicaId| mv.lose.is_some_and(|lose| lose.replica == *id);
            let leaving =
                generations.iter().find(|(id, _)| is_leaving(id) && replicas.contains(id));

            let covered = replicas_to_compare(mv, context.staying).all(|id| replicas.contains(&id));
            let fresh = *index >= watermark && *index >= observed.conf_change_index;
            let caught_up = mv.gain.is_none_or(|it| observed.is_caught_up(it.replica, LAG_MAX));
            match covered && fresh && caught_up {
                true => Advance {
                    gate: Some(Gate { index: *index, digest: *digest }),
                    old_replica_generation: leaving.map(|(_, generation)| *generation),
                    ..Advance::to(Transition::Verified)
                },
                false => Advance::default(),
            }
        }
    }
}

/// Returns the replicas whose digests must match before a move is verified: the new replica, every remaining
/// owner, and the old replica if the replication factor is lowered.
pub(crate) fn replicas_to_compare<'a>(
    mv: &'a Move,
    staying: &'a [Member],
) -> impl Iterator<Item = ReplicaId> + 'a {
    mv.gain
        .into_iter()
        .chain(mv.witness())
        .chain(staying.iter().copied())
        .map(|member| member.replica)
}

/// Returns whether the partition's leader should compare digests for this move. That requires that
/// the replicas are caught up, and that no recent enough comparison already covers them.
#[must_use]
pub fn verification_wanted(
    mv: &Move,
    observed: &Observed,
    owners: &[Member],
    staying: &[Member],
) -> bool {
    let known = |from: LogIndex, covered: Vec<ReplicaId>| {
        observed.verification.as_ref().is_some_and(|verification| match verification {
            Verification::Agreed { index, replicas, .. } => {
                *index >= from.max(observed.conf_change_index)
                    && covered.iter().all(|id| replicas.contains(id))
            }
            Verification::Differs { index, .. } => *index >= from.max(observed.conf_change_index),
        })
    };
    let caught_up = |id: ReplicaId| observed.is_caught_up(id, LAG_MAX);

    match (mv.stage.step(), mv.watermark) {
        (Some(Step::CatchingUp), Some(watermark)) => {
            let applied = |gain: Member| {
                gain.replica == observed.leader
                    || observed.follower(gain.replica).is_some_and(|it| it.matched >= watermark)
            };
            reuse(mv, observed) == Reuse::No
                && mv.gain.is_none_or(applied)
                && replicas_to_compare(mv, staying).all(caught_up)
                && !known(watermark, replicas_to_compare(mv, staying).collect())
        }
        (Some(Step::Serving), _) => {
            mv.after_swap.is_none()
                && voters_are_owners(observed, owners)
                && owners.iter().all(|owner| caught_up(owner.replica))
                && !known(LogIndex(0), owners.iter().map(|owner| owner.replica).collect())
        }
        _ => false,
    }
}

/// Returns the lowest index at which a comparison can help this move, or `None` if the move needs no
/// further comparison. The record may be a step behind that of the previous leader, which started it.
#[must_use]
pub fn comparison_useful_from(mv: &Move, observed: &Observed) -> Option<LogIndex> {
    let watermark = match mv.stage.step()? {
        Step::Copying | Step::CatchingUp => mv.watermark,
        Step::Swapping | Step::Serving if mv.after_swap.is_none() => None,
        Step::Pending | Step::Verified | Step::Swapping | Step::Serving | Step::Retiring => {
            return None;
        }
    };
    watermark.max(Some(observed.conf_change_index))
}

fn verified(mv: &Move, observed: &Observed) -> Advance {
    if needs_new_snapshot(mv, observed) {
        return Advance::to(Transition::Lost);
    }
    // A replica that lags or is unreachable stays verified, because it applies the same log as the
    // others. Publication waits separately until it has caught up.
    match is_reused_gate_refuted(mv, observed) {
        true => {
            Advance { watermark: Some(observed.committed), ..Advance::to(Transition::FellBehind) }
        }
        false => Advance::default(),
    }
}

fn swapping(observed: &Observed, context: &AdvanceContext<'_>) -> Advance {
    match voters_are_owners(observed, context.owners) {
        true => Advance::to(Transition::Swapped),
        false => Advance::default(),
    }
}

/// Returns whether the voters are exactly the owners.
fn voters_are_owners(observed: &Observed, owners: &[Member]) -> bool {
    !observed.is_joint()
        && observed.voters.len() == owners.len()
        && owners.iter().all(|owner| observed.voters.contains(&owner.replica))
}

fn serving(mv: &Move, observed: &Observed, context: &AdvanceContext<'_>) -> Advance {
    let mut advance = Advance::default();
    if mismatch(observed).is_some() {
        return advance;
    }
    match &observed.verification {
        Some(Verification::Agreed { index, digest, replicas, .. })
            if mv.after_swap.is_none()
                && voters_are_owners(observed, context.owners)
                && *index >= observed.conf_change_index
                && context.owners.iter().all(|owner| replicas.contains(&owner.replica)) =>
        {
            advance.after_swap = Some(Gate { index: *index, digest: *digest });
        }
        Some(Verification::Agreed { .. } | Verification::Differs { .. }) | None => {}
    }
    let retire = may_retire(mv, context.owners, observed, context.grace_over);
    match (mv.lose, retire) {
        (None, _) if mv.after_swap.is_some() => {
            advance.transition = Some(Transition::Ended);
        }
        (Some(_), Ok(())) => advance.transition = Some(Transition::Retire),
        (None, _) | (Some(_), Err(_)) => {}
    }
    advance
}

fn retiring(mv: &Move, observed: &Observed, context: &AdvanceContext<'_>) -> Advance {
    let Some(lose) = mv.lose else { return Advance::to(Transition::Retired) };
    let has_left = !observed.contains(lose.replica);
    // An evicted node may have returned because a partition without a majority needed it.
    let is_dead = mv.is_old_node_lost && context.down.contains(&lose.node);
    match is_destroyed(lose, observed) || (has_left && is_dead) {
        true => Advance::to(Transition::Retired),
        false => Advance::default(),
    }
}

/// Returns whether a replica has left the configuration and its data is destroyed.
fn is_destroyed(member: Member, observed: &Observed) -> bool {
    !observed.contains(member.replica) && observed.destroyed.contains(&member.replica)
}

/// Returns the `Block` or `Unblock` transition, if the move's obstacle has changed.
fn block_transition(
    mv: &Move,
    step: Step,
    observed: &Observed,
    context: &AdvanceContext<'_>,
) -> Option<Transition> {
    match (obstacle(mv, step, observed, context), &mv.stage) {
        (Some(reason), Stage::Blocked { reason: known, .. }) if reason == *known => None,
        (Some(reason), _) => Some(Transition::Block(reason)),
        (None, Stage::Blocked { .. }) => Some(Transition::Unblock),
        (None, _) => None,
    }
}

/// Returns the mismatch found by the last comparison, unless the configuration has changed since.
pub(crate) fn mismatch(observed: &Observed) -> Option<Obstacle> {
    match &observed.verification {
        Some(Verification::Differs { index, member, range })
            if *index >= observed.conf_change_index =>
        {
            Some(Obstacle::Mismatch { node: member.node, range: range.clone() })
        }
        Some(Verification::Differs { .. } | Verification::Agreed { .. }) | None => None,
    }
}

fn obstacle(
    mv: &Move,
    step: Step,
    observed: &Observed,
    context: &AdvanceContext<'_>,
) -> Option<Obstacle> {
    if let Some(reason) = mismatch(observed).filter(|_| step == Step::Serving) {
        return Some(reason);
    }

    let is_down = |node: &NodeId| context.down.contains(node);
    let needs_target = |gain: &Member| match step {
        Step::Copying | Step::CatchingUp | Step::Verified => true,
        // A later plan may have replaced the target before it became a voter.
        Step::Swapping => context.owners.contains(gain),
        Step::Pending | Step::Serving | Step::Retiring => false,
    };
    if let Some(gain) = mv.gain.filter(needs_target) {
        if is_down(&gain.node) {
            return Some(Obstacle::TargetDown(gain.node));
        }
        if context.full.contains(&gain.node) {
            return Some(Obstacle::TargetDiskFull(gain.node));
        }
        let is_transferring = step == Step::Copying || mv.is_transferred_late();
        if let Some(reason) = transfer_obstacle(gain, observed).filter(|_| is_transferring) {
            return Some(reason);
        }
    }

    // Verification, the swap and retirement all wait for every remaining owner.
    let needs_voters = step >= Step::CatchingUp;
    let witness = mv.witness().filter(|_| step == Step::CatchingUp);
    let mut staying = context.staying.iter().chain(&witness).map(|it| it.node);
    if let Some(owner) = staying.find(is_down).filter(|_| needs_voters) {
        return Some(Obstacle::VoterDown(owner));
    }

    let needs_entries = matches!(step, Step::Copying | Step::CatchingUp | Step::Swapping);
    if needs_entries
        && let Some(owner) = context.staying.iter().find(|owner| context.full.contains(&owner.node))
    {
        return Some(Obstacle::VoterDiskFull(owner.node));
    }

    match (step, mv.lose) {
        (Step::Retiring, Some(lose)) if is_down(&lose.node) && !mv.is_old_node_lost => {
            Some(Obstacle::OldOwnerDown(lose.node))
        }
        _ => None,
    }
}

fn transfer_obstacle(gain: Member, observed: &Observed) -> Option<Obstacle> {
    let transfer = &observed.follower(gain.replica)?.transfer;
    match transfer.last_problem.as_ref()? {
        TransferProblem::DiskFull => Some(Obstacle::TargetDiskFull(gain.node)),
        TransferProblem::LogTruncated => {
            Some(Obstacle::TransferTooSlow(gain.node, transfer.failures))
        }
        TransferProblem::Other(message) if transfer.failures >= FAILURES_TO_BLOCK => {
            Some(Obstacle::TransferFailing(gain.node, message.clone()))
        }
        TransferProblem::Other(_) => None,
    }
}

/// The number of consecutive transfer failures after which a move is blocked.
const FAILURES_TO_BLOCK: u32 = 3;

fn progress(mv: &Move, observed: &Observed, advance: &Advance, now_ms: u64) -> Option<Progress> {
    let transfer = &observed.follower(mv.gain?.replica)?.transfer;
    let known = &mv.progress;
    let since = now_ms.saturating_sub(known.at_ms);
    if advance.transition.is_none() && since < PROGRESS_INTERVAL_MS {
        return None;
    }

    let bytes_transferred = transfer.bytes_done.saturating_sub(known.bytes_done);
    // The total is an estimate until the transfer ends, and a transfer may restart. A new leader
    // reports a total of 0. The source's estimate omits unflushed writes, so it never lowers the
    // recorded total.
    let is_installed = advance.transition == Some(Transition::Installed);
    let (bytes_done, bytes_total) = match (transfer.bytes_total, is_installed) {
        (0, false) => (known.bytes_done, known.bytes_total),
        (0, true) => (known.bytes_total, known.bytes_total),
        (total, false) => (transfer.bytes_done, total.max(known.bytes_total)),
        (total, true) => (total, total),
    };

    // The leader clears the problem once a later attempt makes steady progress.
    let earlier_error = known.last_error.clone().filter(|_| transfer.failures > 0);
    let last_error = transfer.last_problem.as_ref().map(ToString::to_string).or(earlier_error);

    let next = Progress {
        bytes_done: bytes_done.min(bytes_total),
        bytes_total,
        bytes_per_second: bytes_transferred.saturating_mul(1000) / since.max(1),
        failures: transfer.failures,
        last_error,
        retry_at_ms: transfer.retry_in_ms.map(|wait| now_ms.saturating_add(wait)),
        at_ms: known.at_ms,
    };

    // A change in only the rate or the retry time is not worth a log entry.
    let comparable = Progress {
        bytes_per_second: known.bytes_per_second,
        retry_at_ms: known.retry_at_ms,
        ..next.clone()
    };
    (comparable != *known).then_some(Progress { at_ms: now_ms, ..next })
}
