//! Decides whose digests a comparison can do without, so that a plan can move away from a sick node.

use crate::ids::{Member, ReplicaId};
use crate::moves::Move;
use crate::stage::Step;

/// The roles of a partition's replicas in a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComparisonRoles {
    /// The replicas that the moves remove, unless a gate needs their digests.
    departing: Vec<ReplicaId>,
    /// The owners that stay, and that are not being verified themselves.
    established: Vec<ReplicaId>,
}

impl ComparisonRoles {
    /// Derives the roles from the published owners and the partition's open moves.
    pub fn of<'a>(owners: &[Member], moves: impl Iterator<Item = &'a Move> + Clone) -> Self {
        let moves = || moves.clone().filter(|mv| !mv.stage.is_ended());
        let unpublished =
            || moves().filter(|mv| mv.stage.step().is_some_and(Step::is_before_publication));
        // A rollback makes an earlier move's old replica an owner again.
        let stays = |member: &Member| match owners.contains(member) {
            true => unpublished().all(|mv| mv.lose != Some(*member)),
            false => unpublished().any(|mv| mv.gain == Some(*member)),
        };
        let is_new =
            |member: &Member| moves().any(|mv| mv.gain == Some(*member) && mv.after_swap.is_none());
        let departing = moves()
            .filter(|mv| mv.witness().is_none())
            .filter_map(|mv| mv.lose)
            .filter(|it| !stays(it));
        let established = owners.iter().filter(|it| stays(it) && !is_new(it));
        Self {
            departing: departing.map(|it| it.replica).collect(),
            established: established.map(|it| it.replica).collect(),
        }
    }

    #[must_use]
    pub fn is_departing(&self, replica: ReplicaId) -> bool {
        self.departing.contains(&replica)
    }

    /// Returns whether a comparison of the `arrived` digests may end without the `missing` ones.
    /// New replicas must not only be compared with each other, since they may share a bad source.
    #[must_use]
    pub fn may_omit(&self, missing: &[ReplicaId], arrived: &[ReplicaId]) -> bool {
        missing.iter().all(|it| self.is_departing(*it))
            && arrived.iter().any(|it| self.established.contains(it) || self.is_departing(*it))
    }
}

#[cfg(test)]
mod tests {
    use placement::{NodeId, PartitionId};

    use super::*;
    use crate::stage::Stage;

    fn member(id: u64) -> Member {
        Member { replica: ReplicaId(id), node: NodeId::from_u128(id.into()) }
    }

    /// Each move is its old replica, its new replica and its step. All other replicas have responded.
    fn may_omit(missing: u64, owners: &[u64], moves: &[(u64, u64, Step)]) -> bool {
        let new = |&(lose, gain, step)| Move {
            stage: Stage::Running(step),
            ..Move::new(PartitionId::new(0), Some(member(gain)), Some(member(lose)), 0)
        };
        let all = owners.iter().copied().chain(moves.iter().flat_map(|it| [it.0, it.1]));
        let arrived = Vec::from_iter(all.filter(|it| *it != missing).map(ReplicaId));
        let owners = Vec::from_iter(owners.iter().copied().map(member));
        let moves = Vec::from_iter(moves.iter().map(new));
        ComparisonRoles::of(&owners, moves.iter()).may_omit(&[ReplicaId(missing)], &arrived)
    }

    #[test]
    fn only_a_departing_replica_is_omitted() {
        for (owners, step) in [([1, 2, 3], Step::CatchingUp), ([4, 2, 3], Step::Serving)] {
            let omitted = [1, 2, 4].map(|missing| may_omit(missing, &owners, &[(1, 4, step)]));
            assert_eq!(omitted, [true, false, false]);
        }
        let rollback = [(1, 4, Step::Serving), (4, 1, Step::CatchingUp)];
        assert_eq!([1, 4].map(|missing| may_omit(missing, &[4, 2, 3], &rollback)), [false, true]);
    }

    #[test]
    fn the_only_old_replica_is_never_omitted() {
        assert!(!may_omit(1, &[1], &[(1, 2, Step::CatchingUp)]));
        assert!(!may_omit(1, &[2], &[(1, 2, Step::Serving)]));
    }
}
