//! Decides what group 0's leader logs next about plans.
//!
//! These are stateless functions of the cluster state and of recent reports from partition leaders.
//! The leader calls them on every tick. `reports` returns a partition's latest report, or `None` if
//! its leader has not reported recently.

use std::collections::{BTreeMap, BTreeSet};

use migration::{
    AbortReason, Advance, AdvanceContext, LAG_MAX, Member, Move, MoveId, Observed, Obstacle, Plan,
    ReplicaId, Step, Transition, next_advance, verification_wanted,
};
use placement::{NodeId, PartitionId};

use super::rules::returned_node;
use super::state::ClusterState;

/// A move, the step that it is expected to be in, and the update to log.
pub type NextAdvance = (MoveId, Option<Step>, Advance);

/// The nodes that block moves.
#[derive(Clone, Debug, Default)]
pub struct Unavailable {
    /// Down or evicted.
    pub down: BTreeSet<NodeId>,
    /// Too full to accept entries.
    pub full: BTreeSet<NodeId>,
}

impl ClusterState {
    /// Returns the nodes that are down or evicted.
    #[must_use]
    pub fn down_or_evicted(&self) -> BTreeSet<NodeId> {
        let lost = self.departed.iter().filter(|(_, departure)| departure.is_evicted);
        let down = self.nodes.keys().filter(|node| self.is_down(**node));
        down.chain(lost.map(|(node, _)| node)).copied().collect()
    }
}

/// Returns each open move of a plan whose partition has a report, with the update to log. The
/// update may be empty.
pub fn advances<'a>(
    state: &'a ClusterState,
    plan: &'a Plan,
    Unavailable { down, full }: &'a Unavailable,
    now_ms: u64,
    reports: impl Fn(PartitionId) -> Option<&'a Observed>,
) -> impl Iterator<Item = (MoveId, &'a Move, Advance)> {
    let grace_over = plan.is_grace_over(state.settings.grace_ms, now_ms);
    let leaving = Leaving::of(plan);
    let moving = state.plans.iter().filter(|plan| plan.is_moving());
    let targets = moving.flat_map(|plan| &plan.moves).filter_map(|mv| mv.gain);
    let targets: BTreeSet<ReplicaId> = targets.map(|member| member.replica).collect();
    plan.numbered().filter(|(_, mv)| !mv.is_over()).filter_map(move |(id, mv)| {
        let observed = reports(mv.partition)?;
        let owners = state.replicas_of(mv.partition);
        let staying = leaving.staying(owners);
        let is_reused = mv.lose.is_some_and(|lose| targets.contains(&lose.replica));
        let grace_over = grace_over && !is_reused;
        let context = AdvanceContext { owners, staying: &staying, down, full, grace_over, now_ms };
        Some((id, mv, next_advance(mv, observed, &context)))
    })
}

/// Returns updates that block the moves of partitions without a majority. Such partitions have no
/// leader to report on them.
pub fn stuck_moves<'a>(
    plan: &Plan,
    stuck: &BTreeMap<PartitionId, Vec<Member>>,
    reports: impl Fn(PartitionId) -> Option<&'a Observed>,
) -> Vec<NextAdvance> {
    if stuck.is_empty() {
        return Vec::new();
    }
    let is_newly_stuck = |mv: &Move| {
        stuck.contains_key(&mv.partition)
            && !mv.stage.is_ended()
            && !mv.stage.lacks_majority()
            && reports(mv.partition).is_none()
    };
    let block = || Advance::to(Transition::Block(Obstacle::NoMajority));
    plan.numbered()
        .filter(|(_, mv)| is_newly_stuck(mv))
        .map(|(id, mv)| (id, mv.stage.step(), block()))
        .collect()
}

/// Returns whether all new replicas and remaining voters of a plan are live and caught up,
/// according to the latest reports. The ring is not published otherwise.
pub fn are_replicas_caught_up<'a>(
    state: &ClusterState,
    plan: &Plan,
    down: &BTreeSet<NodeId>,
    reports: impl Fn(PartitionId) -> Option<&'a Observed>,
) -> bool {
    let leaving = Leaving::of(plan);
    plan.moves.iter().filter(|mv| !mv.stage.lacks_majority()).all(|mv| {
        let staying = leaving.staying(state.replicas_of(mv.partition));
        reports(mv.partition).is_some_and(|observed| {
            let mut needed = mv.gain.iter().chain(&staying);
            needed.all(|member| {
                !down.contains(&member.node) && observed.is_caught_up(member.replica, LAG_MAX)
            })
        })
    })
}

/// Returns an update that aborts an unpublished plan, if a member that the plan evicts is up again.
pub fn abort_obsolete_repair(state: &ClusterState, plan: &Plan) -> Option<NextAdvance> {
    let node = returned_node(state, &plan.changes).filter(|_| plan.is_moving())?;
    let (id, mv) = plan.numbered().find(|(_, mv)| !mv.stage.is_ended())?;
    let reason = AbortReason::Returned(node);
    Some((id, mv.stage.step(), Advance::to(Transition::Abort(reason))))
}

/// Returns whether a partition's leader should compare digests because a move is waiting for that.
/// `moves` yields the partition's open moves, each with the nodes that its plan evicts.
pub fn is_comparison_wanted<'a>(
    owners: &[Member],
    moves: impl Iterator<Item = (&'a Move, &'a [NodeId])> + Clone,
    observed: &Observed,
) -> bool {
    let loses = |owner: &Member| moves.clone().any(|(mv, _)| mv.lose == Some(*owner));
    moves.clone().any(|(mv, lost)| {
        let staying = staying_owners(owners, loses, lost);
        verification_wanted(mv, observed, owners, &staying)
    })
}

/// The replicas and nodes that a plan removes, computed once for all of its moves.
struct Leaving {
    replicas: BTreeSet<ReplicaId>,
    lost: Vec<NodeId>,
}

impl Leaving {
    fn of(plan: &Plan) -> Self {
        let replicas = plan.moves.iter().filter_map(|mv| mv.lose);
        Self { replicas: replicas.map(|it| it.replica).collect(), lost: plan.lost().collect() }
    }

    fn staying(&self, owners: &[Member]) -> Vec<Member> {
        staying_owners(owners, |owner| self.replicas.contains(&owner.replica), &self.lost)
    }
}

/// Returns the owners that remain when a partition's moves are done.
fn staying_owners(
    owners: &[Member],
    loses: impl Fn(&Member) -> bool,
    lost: &[NodeId],
) -> Vec<Member> {
    owners.iter().filter(|owner| !loses(owner) && !lost.contains(&owner.node)).copied().collect()
}
