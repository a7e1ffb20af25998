//! Ranks the surviving replicas of a group, and determines which history each belongs to.

use migration::{Member, ReplicaId};
use placement::{NodeId, PartitionId};

use super::recovery::Recovery;
use super::state::ClusterState;
use crate::ids::{LogIndex, LogPosition, Revision};

/// The Raft state of a replica that a recovery can continue from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SurvivingReplica {
    pub replica: ReplicaId,
    pub applied: LogIndex,
    /// The position of the last log entry.
    pub last: LogPosition,
    pub is_voter: bool,
    /// Whether the replica was set aside because its history diverges from its group's.
    pub is_set_aside: bool,
    /// Whether the replica's data may be wrong.
    pub needs_snapshot: bool,
}

impl SurvivingReplica {
    /// Returns whether the replica takes part in elections: it is not set aside, and is not waiting
    /// for its first snapshot.
    #[must_use]
    pub fn can_vote(&self) -> bool {
        !self.is_set_aside && self.applied > LogIndex(0)
    }

    /// Returns a sort key that is greater for a more advanced replica: a later term, then a longer
    /// log, then trusted data. A replica that was set aside ranks lowest. Returns `None` for a replica
    /// that is waiting for its first snapshot.
    #[must_use]
    pub fn rank(&self) -> Option<impl Ord + use<>> {
        let data = (!self.needs_snapshot, self.is_voter);
        let rank = (!self.is_set_aside, self.last.term, self.last.index, data);
        (self.applied > LogIndex(0)).then_some(rank)
    }
}

/// Returns the node with the newest cluster state, given each node's view revision and group 0
/// replica. That is the node with the most advanced replica, unless some node's view is ahead of
/// that replica's log.
pub fn newest_state(
    nodes: impl Iterator<Item = (NodeId, Revision, Option<SurvivingReplica>)> + Clone,
) -> Option<NodeId> {
    let (revision, viewer) = nodes.clone().map(|(node, revision, _)| (revision, node)).max()?;
    let logs = nodes.filter_map(|(node, _, replica)| Some((replica?.rank()?, replica?.last, node)));
    let newest = logs.max_by(|(one, ..), (other, ..)| one.cmp(other));
    let newest = newest.filter(|(_, last, _)| last.index.get() >= revision.get());
    Some(newest.map_or(viewer, |(_, _, node)| node))
}

impl ClusterState {
    /// Returns the replica to recover a partition from: the most advanced replica that is on record
    /// in this state.
    pub fn newest_replica(
        &self,
        partition: PartitionId,
        replicas: impl Iterator<Item = (NodeId, SurvivingReplica)>,
    ) -> Option<(NodeId, SurvivingReplica)> {
        let known = self.known_replicas(partition);
        let replicas = replicas
            .filter(|(node, it)| known.contains(&Member { replica: it.replica, node: *node }));
        replicas.filter(|(_, it)| it.rank().is_some()).max_by_key(|(_, it)| it.rank())
    }
}

impl Recovery {
    /// Returns whether this recovery continued a partition without this replica. The replica may
    /// have writes that the recovery lost.
    #[must_use]
    pub fn supersedes(&self, partition: PartitionId, replica: ReplicaId) -> bool {
        let survivor = self.survivors.get(&partition);
        survivor.is_some_and(|it| replica != it.old_id && replica < it.member.replica)
    }
}

/// Returns the recoveries that a node's replicas have taken part in. The node's view may include
/// later recoveries.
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

/// Returns whether a replica on a node with the history `own` is part of the history `chosen`.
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
    use super::*;
    use crate::cluster::Survivor;
    use crate::ids::Term;

    const RECOVERED: PartitionId = PartitionId::new(1);
    const OTHER: PartitionId = PartitionId::new(2);

    fn recovery(old_id: u64) -> Recovery {
        let member = Member { replica: ReplicaId(100), node: NodeId::from_u128(old_id.into()) };
        let survivors = [(RECOVERED, Survivor { old_id: ReplicaId(old_id), member })].into();
        Recovery {
            revision: Revision(9),
            at_ms: 0,
            lost_nodes: [].into(),
            group0: None,
            survivors,
            origin: None,
        }
    }

    #[test]
    fn a_later_term_beats_a_longer_log_and_an_empty_replica_has_no_rank() {
        let rank = |applied, term, index| {
            let last = LogPosition { index: LogIndex(index), term: Term(term) };
            SurvivingReplica {
                replica: ReplicaId(1),
                applied: LogIndex(applied),
                last,
                is_voter: true,
                is_set_aside: false,
                needs_snapshot: false,
            }
            .rank()
        };
        assert!(rank(1, 3, 11) > rank(9, 3, 10) && rank(1, 3, 10) > rank(1, 2, 99));
        assert!(rank(0, 3, 11).is_none());
    }

    #[test]
    fn a_replica_that_a_recovery_left_out_belongs_to_the_history_before_it() {
        let chosen = [recovery(3)];
        let rival = [recovery(4)];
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
