//! Which of the replicas that are left of a partition has the most of a history.

use migration::ReplicaId;
use placement::PartitionId;

use super::recovery::Recovery;
use crate::ids::{LogIndex, LogPosition};

/// A replica that is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remnant {
    /// Its ID.
    pub replica: ReplicaId,
    /// The last entry that it has applied.
    pub applied: LogIndex,
    /// The last entry of its log.
    pub last: LogPosition,
    /// Whether it is a voter.
    pub is_voter: bool,
}

impl Remnant {
    /// Greater is more advanced: the later term, then the longer log. `None` for a replica that still waits for its
    /// first snapshot.
    #[must_use]
    pub fn rank(&self) -> Option<impl Ord + use<>> {
        (self.applied > LogIndex(0)).then_some((self.last.term, self.last.index, self.is_voter))
    }
}

impl Recovery {
    /// Whether this recovery continued a partition without this replica. It may have writes that the recovery lost.
    #[must_use]
    pub fn supersedes(&self, partition: PartitionId, replica: ReplicaId) -> bool {
        let survivor = self.survivors.get(&partition);
        survivor.is_some_and(|it| replica != it.was && replica < it.member.replica)
    }
}

/// The recoveries that a node's replicas have taken part in. The node may have learned of later ones.
#[must_use]
pub fn history_of<'a>(
    known: &'a [Recovery],
    replicas: &[(PartitionId, ReplicaId)],
) -> &'a [Recovery] {
    let includes_all = |recovery: &&Recovery| {
        !replicas.iter().any(|&(partition, replica)| recovery.supersedes(partition, replica))
    };
    &known[..known.iter().take_while(includes_all).count()]
}

/// Whether a replica on a node with the history `own` is part of the history `chosen`.
#[must_use]
pub fn is_part_of(
    chosen: &[Recovery],
    own: &[Recovery],
    partition: PartitionId,
    replica: ReplicaId,
) -> bool {
    chosen.starts_with(own)
        && !chosen.iter().any(|recovery| recovery.supersedes(partition, replica))
}

#[cfg(test)]
mod tests {
    use migration::Member;
    use placement::NodeId;

    use super::*;
    use crate::cluster::Survivor;
    use crate::ids::{Revision, Term};

    const RECOVERED: PartitionId = PartitionId::new(1);
    const OTHER: PartitionId = PartitionId::new(2);

    fn recovery(was: u64) -> Recovery {
        let member = Member { replica: ReplicaId(100), node: NodeId::from_u128(was.into()) };
        let survivors = [(RECOVERED, Survivor { was: ReplicaId(was), member })].into();
        Recovery { revision: Revision(9), at_ms: 0, gone: [].into(), group0: None, survivors }
    }

    #[test]
    fn a_later_term_beats_a_longer_log_and_an_empty_replica_has_no_rank() {
        let rank = |applied, term, index| {
            let last = LogPosition { index: LogIndex(index), term: Term(term) };
            Remnant { replica: ReplicaId(1), applied: LogIndex(applied), last, is_voter: true }
                .rank()
        };
        assert!(rank(1, 3, 11) > rank(9, 3, 10) && rank(1, 3, 10) > rank(1, 2, 99));
        assert!(rank(0, 3, 11).is_none());
    }

    #[test]
    fn a_replica_that_a_recovery_left_out_belongs_to_the_history_before_it() {
        let (chosen, rival) = ([recovery(3)], [recovery(4)]);
        assert_eq!(history_of(&chosen, &[(RECOVERED, ReplicaId(4))]), []);
        let current =
            [(RECOVERED, ReplicaId(3)), (RECOVERED, ReplicaId(101)), (OTHER, ReplicaId(5))];
        assert_eq!(history_of(&chosen, &current), chosen);
        assert!(!is_part_of(&chosen, &[], RECOVERED, ReplicaId(4)));
        assert!(is_part_of(&chosen, &[], OTHER, ReplicaId(5)));
        assert!(!is_part_of(&chosen, &rival, RECOVERED, ReplicaId(100)));
        assert!(!is_part_of(&[], &chosen, RECOVERED, ReplicaId(100)));
    }
}
