//! Finds the groups that have lost their majority, and the replica that each can be recovered from.
//!
//! Replicas are ranked by [`SurvivingReplica::rank`](crate::cluster::SurvivingReplica::rank).

use std::collections::{BTreeMap, BTreeSet};

use placement::{NodeId, PartitionId};

use super::survey::Survey;
use crate::cluster::{self, ClusterState, Continuation};
use crate::ids::{LogPosition, ReplicaId, Revision};
use crate::report::{RaftReport, Reports};

/// The groups that have lost their majority, and what they can be recovered from.
#[derive(Debug)]
pub struct Findings {
    /// The unresponsive nodes that held the majorities.
    pub lost_nodes: BTreeSet<NodeId>,
    /// The node that group 0 can be recovered from, if group 0 has lost its majority.
    pub group0: Option<NodeId>,
    /// The most advanced replica of each partition without a majority, or `None` if no replica
    /// survives.
    pub partitions: BTreeMap<PartitionId, Option<Survivor>>,
    /// Replicas of those partitions that cannot vote, although their nodes respond.
    pub non_voting: BTreeSet<ReplicaId>,
}

/// The replica chosen to recover a partition from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    pub node: NodeId,
    pub replica: ReplicaId,
    /// The position of the last log entry.
    pub last: LogPosition,
}

impl Findings {
    /// Returns what each partition can continue from.
    pub fn continuations(&self) -> impl Iterator<Item = (PartitionId, Continuation)> {
        self.partitions.iter().map(|(partition, survivor)| {
            let replica = survivor.map(|it| Continuation::Replica(it.replica, it.last));
            (*partition, replica.unwrap_or(Continuation::Empty))
        })
    }
}

/// Finds the groups that have no majority among the nodes that reported.
#[must_use]
pub fn findings(state: &ClusterState, reports: &Reports) -> Findings {
    let is_live = |node| reports.contains_key(&node);
    // A stalled node still has its data, so it must not cause a recovery.
    let mut responding = reports.clone();
    responding.values_mut().for_each(|report| report.sickness = None);
    let stuck = Survey { state, reports: &responding, is_live }.without_majority();

    let mut lost_nodes = BTreeSet::new();
    let mut group0 = None;
    let mut partitions = BTreeMap::new();
    for (group, down) in stuck {
        if group.partition().is_some_and(|partition| is_recovered(state, reports, partition)) {
            continue;
        }

        lost_nodes.extend(down);
        match group.partition() {
            Some(partition) => {
                // Group 0 cannot know how far a swap has progressed, so it requires the eviction of
                // every unresponsive node that may still vote.
                let may_vote =
                    state.required_voters(partition).into_iter().flatten().map(|it| it.node);
                lost_nodes
                    .extend(may_vote.filter(|node| !is_live(*node) && !state.is_evicted(*node)));
                partitions.insert(partition, newest_replica(state, reports, partition));
            }
            None => group0 = newest_state(reports),
        }
    }

    let replicas = reports.values().flat_map(|report| &report.replicas);
    let surviving = replicas
        .filter(|it| partitions.contains_key(&it.partition))
        .map(|it| it.raft.surviving_replica());
    let non_voting = surviving.filter(|it| !it.can_vote()).map(|it| it.replica).collect();
    Findings { lost_nodes, group0, partitions, non_voting }
}

/// Returns a node that is still connected to `node`, which did not respond to this node.
#[must_use]
pub fn witness(state: &ClusterState, reports: &Reports, node: NodeId) -> Option<NodeId> {
    // Peers do not dial a node that is evicted or whose address was taken over, so they never
    // report it as unreachable.
    if state.is_evicted(node) || state.is_departed_or_replaced(node) {
        return None;
    }
    let mut up_to_date = reports.iter().filter(|(_, report)| report.epoch >= state.epoch());
    up_to_date.find(|(_, report)| !report.unreachable.contains_key(&node)).map(|(other, _)| *other)
}

/// Returns whether a partition is already recovered, and its survivor will continue as soon as its
/// node receives the new view.
fn is_recovered(state: &ClusterState, reports: &Reports, partition: PartitionId) -> bool {
    let Some((survivor, _)) = state.survivor(partition) else { return false };
    let Some(report) = reports.get(&survivor.member.node) else { return false };
    let reported_id = report
        .replicas
        .iter()
        .find(|it| it.partition == partition)
        .map(|it| ReplicaId(it.raft.replica));
    match survivor.old_id {
        cluster::Survivor::NO_REPLICA => {
            state.known_replicas(partition).contains(&survivor.member)
                && reported_id < Some(survivor.member.replica)
        }
        old_id => reported_id == Some(old_id),
    }
}

fn newest_replica(
    state: &ClusterState,
    reports: &Reports,
    partition: PartitionId,
) -> Option<Survivor> {
    let replicas = reports.iter().flat_map(|(node, report)| {
        let of_partition = report.replicas.iter().filter(|replica| replica.partition == partition);
        of_partition.map(|replica| (*node, replica.raft.surviving_replica()))
    });
    let (node, newest) = state.newest_replica(partition, replicas)?;
    Some(Survivor { node, replica: newest.replica, last: newest.last })
}

fn newest_state(reports: &Reports) -> Option<NodeId> {
    cluster::newest_state(reports.iter().map(|(node, report)| {
        (
            *node,
            Revision(report.revision),
            report.cluster_group.as_ref().map(RaftReport::surviving_replica),
        )
    }))
}
