//! Derives the moves of a new plan.

use migration::{AbortReason, Member, Move, PlanId, ReplicaId, Stage, Step};
use placement::{NodeId, PartitionDiff, PartitionId};

use crate::cluster::state::ClusterState;
use crate::level::Level;

/// Returns the moves of one partition. Each new replica is paired with an old replica in the same
/// zone if possible, and otherwise in owner order.
pub(super) fn moves_of(
    state: &mut ClusterState,
    plan: PlanId,
    partition: &PartitionDiff,
    lost_nodes: &[NodeId],
    now_ms: u64,
) -> Vec<Move> {
    let number = partition.partition;
    let mut lost: Vec<Member> = state
        .replicas_of(number)
        .iter()
        .filter(|member| partition.lost.contains(&member.node))
        .copied()
        .collect();
    let zone = |state: &ClusterState, node: NodeId| {
        state.nodes.get(&node).map(|record| record.registration.zone.clone())
    };

    let mut moves = Vec::new();
    for node in &partition.gained {
        let same_zone = lost.iter().position(|it| zone(state, it.node) == zone(state, *node));
        let lose = same_zone.map(|index| lost.remove(index));

        moves.push(if let Some(gain) = reusable_replica(state, number, *node) {
            Move::back_to(number, gain, lose, now_ms)
        } else if let Some(superseded) = superseded_move(state, plan, number, *node) {
            let gain = superseded.residue.take().expect("the move was found by its residue");
            Move {
                progress: superseded.progress.clone(),
                ..Move::back_to(number, gain, lose, now_ms)
            }
        } else {
            let gain = Member { replica: allocate_replica_id(state), node: *node };
            Move::new(number, Some(gain), lose, now_ms)
        });
    }

    for mv in moves.iter_mut().filter(|mv| mv.lose.is_none()) {
        if !lost.is_empty() {
            mv.lose = Some(lost.remove(0));
        }
    }
    moves.extend(lost.into_iter().map(|lose| Move::new(number, None, Some(lose), now_ms)));
    for mv in &mut moves {
        mv.is_old_node_lost = mv.lose.is_some_and(|lose| lost_nodes.contains(&lose.node));
    }
    moves
}

/// Returns an existing replica on `node` that a new plan can reuse under its ID: a former owner
/// that is still a voter or learner, or the survivor of a recovered partition without owners.
///
/// The earlier move does not retire that replica while the new plan is moving, and has nothing to
/// retire once the new plan is published.
fn reusable_replica(state: &ClusterState, partition: PartitionId, node: NodeId) -> Option<Member> {
    let moves = state.plans.iter().flat_map(|plan| &plan.moves);
    let mut moves = moves.filter(|mv| mv.partition == partition);
    let still_replicating = |mv: &Move| {
        mv.lose.filter(|_| matches!(mv.stage.step(), Some(Step::Swapping | Step::Serving)))
    };
    let is_sole_survivor = |member: &Member| {
        state.level >= Level::OVERLAPPING_PLANS
            && state.replicas_of(partition).is_empty()
            && state.survivor(partition).is_some_and(|(survivor, _)| survivor.member == *member)
    };
    let reusable =
        |mv: &Move| still_replicating(mv).or(mv.replica_to_destroy().filter(is_sole_survivor));
    moves.find_map(|mv| reusable(mv).filter(|member| member.node == node))
}

/// Returns the move to `node` that `plan` is superseding. The same command aborts that move and creates
/// `plan`, so no node has seen a state that lets it destroy the new replica.
fn superseded_move(
    state: &mut ClusterState,
    plan: PlanId,
    partition: PartitionId,
    node: NodeId,
) -> Option<&mut Move> {
    if state.level < Level::RESTRICTED_PLANS {
        return None;
    }

    state.plans.iter_mut().flat_map(|earlier| &mut earlier.moves).find(|mv| {
        mv.partition == partition
            && mv.stage == Stage::Aborted(AbortReason::Superseded(plan))
            && mv.is_on(node)
    })
}

pub(crate) fn allocate_replica_id(state: &mut ClusterState) -> ReplicaId {
    let replica = state.next_replica;
    state.next_replica = ReplicaId(replica.get() + 1);
    replica
}
