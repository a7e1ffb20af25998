//! What group 0's leader logs next about plans: a function of the cluster state and of what the leaders of partitions
//! have reported lately. It asks at every tick, and nothing is remembered in between.
//!
//! `reports` gives the last facts of a partition, and nothing if its leader has been silent.

use std::collections::{BTreeMap, BTreeSet};

use migration::{
    AbortReason, Advance, LAG_MAX, Member, Move, MoveId, Observed, Obstacle, Plan, ReplicaId,
    Standing, Step, Transition, next_advance, verification_wanted,
};
use placement::{NodeId, PartitionId};

use super::rules::returned;
use super::state::ClusterState;
use crate::level::Level;

/// A move, the step that it is expected in, and what is to be logged about it.
pub type NextAdvance = (MoveId, Option<Step>, Advance);

impl ClusterState {
    /// The nodes that are down, or were given up.
    #[must_use]
    pub fn down_or_lost(&self) -> BTreeSet<NodeId> {
        let lost = self.departed.iter().filter(|(_, departure)| departure.is_lost);
        let known = self.nodes.keys().filter(|node| self.is_down(**node));
        known.chain(lost.map(|(node, _)| node)).copied().collect()
    }
}

/// The open moves of a plan of which reports tell, each with what is to be logged about it, if anything.
pub fn advances<'a>(
    state: &'a ClusterState,
    plan: &'a Plan,
    down: &'a BTreeSet<NodeId>,
    now_ms: u64,
    reports: impl Fn(PartitionId) -> Option<&'a Observed>,
) -> impl Iterator<Item = (MoveId, &'a Move, Advance)> {
    let grace_over = plan.is_grace_over(state.settings.grace_ms, now_ms);
    let leaving = Leaving::of(plan);
    let moving = state.plans.iter().filter(|plan| plan.is_moving());
    let coming = moving.flat_map(|plan| &plan.moves).filter_map(|moved| moved.gain);
    let coming: BTreeSet<ReplicaId> = coming.map(|member| member.replica).collect();
    plan.numbered().filter(|(_, moved)| !moved.is_over()).filter_map(move |(id, moved)| {
        let observed = reports(moved.partition)?;
        let owners = state.replicas_of(moved.partition);
        let staying = leaving.staying(owners);
        let comes_back = moved.lose.is_some_and(|lose| coming.contains(&lose.replica));
        let grace_over = grace_over && !comes_back;
        let standing = Standing { owners, staying: &staying, down, grace_over, now_ms };
        Some((id, moved, next_advance(moved, observed, &standing)))
    })
}

/// Moves of partitions that have lost their majority, and of which hence nobody speaks.
pub fn stuck_moves<'a>(
    state: &ClusterState,
    plan: &Plan,
    stuck: &BTreeMap<PartitionId, Vec<Member>>,
    reports: impl Fn(PartitionId) -> Option<&'a Observed>,
) -> Vec<NextAdvance> {
    if stuck.is_empty() || state.level < Level::REPAIRS {
        return Vec::new();
    }
    let is_news = |moved: &Move| {
        stuck.contains_key(&moved.partition)
            && !moved.stage.is_ended()
            && !moved.stage.lacks_majority()
            && reports(moved.partition).is_none()
    };
    let block = || Advance::to(Transition::Block(Obstacle::NoMajority));
    plan.numbered()
        .filter(|(_, moved)| is_news(moved))
        .map(|(id, moved)| (id, moved.stage.step(), block()))
        .collect()
}

/// Whether all copies of a plan, and the voters that stay, live and are caught up by the latest reports: a copy that
/// fell back, or a voter that is down, keeps the ring from being published.
pub fn are_copies_close<'a>(
    state: &ClusterState,
    plan: &Plan,
    down: &BTreeSet<NodeId>,
    reports: impl Fn(PartitionId) -> Option<&'a Observed>,
) -> bool {
    let leaving = Leaving::of(plan);
    plan.moves.iter().filter(|moved| !moved.stage.lacks_majority()).all(|moved| {
        let staying = leaving.staying(state.replicas_of(moved.partition));
        reports(moved.partition).is_some_and(|observed| {
            let mut needed = moved.gain.iter().chain(&staying);
            needed.all(|member| {
                !down.contains(&member.node) && observed.is_close(member.replica, LAG_MAX)
            })
        })
    })
}

/// Gives a plan up that replaces a member as lost, if that came back before the new ring is published.
pub fn end_of_repair(state: &ClusterState, plan: &Plan) -> Option<NextAdvance> {
    let node = returned(state, &plan.changes).filter(|_| plan.is_moving())?;
    let (id, moved) = plan.numbered().find(|(_, moved)| !moved.stage.is_ended())?;
    let reason = AbortReason::Returned(node);
    Some((id, moved.stage.step(), Advance::to(Transition::Abort(reason))))
}

/// Whether the leader of a partition should compare its replicas, since a move waits for that. The open moves of the
/// partition come each with the nodes that its plan gives up.
pub fn is_comparison_wanted<'a>(
    owners: &[Member],
    moves: impl Iterator<Item = (&'a Move, &'a [NodeId])> + Clone,
    observed: &Observed,
) -> bool {
    let loses = |owner: &Member| moves.clone().any(|(moved, _)| moved.lose == Some(*owner));
    moves.clone().any(|(moved, lost)| {
        let staying = staying_owners(owners, loses, lost);
        verification_wanted(moved, observed, owners, &staying)
    })
}

/// What a plan takes away: looked at once for all of its moves.
struct Leaving {
    replicas: BTreeSet<ReplicaId>,
    lost: Vec<NodeId>,
}

impl Leaving {
    fn of(plan: &Plan) -> Self {
        let replicas = plan.moves.iter().filter_map(|moved| moved.lose);
        Self { replicas: replicas.map(|it| it.replica).collect(), lost: plan.lost().collect() }
    }

    /// The owners of a partition that stay.
    fn staying(&self, owners: &[Member]) -> Vec<Member> {
        staying_owners(owners, |owner| self.replicas.contains(&owner.replica), &self.lost)
    }
}

/// The owners that stay when the moves of a partition are done.
fn staying_owners(
    owners: &[Member],
    loses: impl Fn(&Member) -> bool,
    lost: &[NodeId],
) -> Vec<Member> {
    owners.iter().filter(|owner| !loses(owner) && !lost.contains(&owner.node)).copied().collect()
}
