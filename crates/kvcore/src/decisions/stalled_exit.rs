//! Decides whether a stalled node may exit. A restart does not cure a fault that its peers share, and
//! the node may not be able to start again.

use std::collections::BTreeMap;

use placement::NodeId;

use crate::cluster::ClusterState;
use crate::ids::GroupId;
use crate::report::{RaftReport, Reports};

/// Whether the reports show that group 0 and all of `node`'s partitions are served without it.
#[must_use]
pub fn peers_serve_without(state: &ClusterState, node: NodeId, reports: &Reports) -> bool {
    let mut working: BTreeMap<GroupId, BTreeMap<NodeId, &RaftReport>> = BTreeMap::new();
    for (peer, report) in reports.iter().filter(|(peer, it)| **peer != node && it.stall().is_none())
    {
        let partitions =
            report.replicas.iter().map(|it| (GroupId::of_partition(it.partition), &it.raft));
        for (group, raft) in
            partitions.chain(report.cluster_group.iter().map(|it| (GroupId::CLUSTER, it)))
        {
            working.entry(group).or_default().insert(*peer, raft);
        }
    }

    let is_served = |group| {
        let Some(replicas) = working.get(&group) else { return false };
        replicas.iter().filter(|(peer, raft)| raft.leader == Some(**peer)).any(|(leader, raft)| {
            let follows =
                |voter: &&NodeId| replicas.get(*voter).is_some_and(|it| it.leader == Some(*leader));
            let has_majority =
                |voters: &[NodeId]| voters.iter().filter(follows).count() > voters.len() / 2;
            has_majority(&raft.voters)
                && (raft.voters_outgoing.is_empty() || has_majority(&raft.voters_outgoing))
        })
    };

    let is_needed = |group: &GroupId| {
        *group == GroupId::CLUSTER
            || state.participants(*group).into_iter().any(|it| it.node == node)
    };

    state.groups().filter(is_needed).all(is_served)
}
