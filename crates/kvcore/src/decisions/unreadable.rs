//! Finds the partitions with keys that no running replica can read.

use std::collections::{BTreeMap, BTreeSet};

use placement::{NodeId, PartitionId};

use crate::cluster::ClusterState;
use crate::ids::GroupId;
use crate::report::{RaftReport, Reports};

/// Returns the partitions that no rebuild can complete, each with its most advanced replica. The other
/// replicas cannot use that replica's rows, so their ranges may be too wide.
#[must_use]
pub fn stuck_partitions(reports: &Reports) -> BTreeMap<PartitionId, (NodeId, &RaftReport)> {
    // A replica that has promised to wait for a discarder ignores the command to discard.
    let rank = |raft: &RaftReport| {
        (raft.applied, !raft.is_damaged, !raft.unreadable.is_empty(), !raft.needs_snapshot)
    };

    let mut furthest: BTreeMap<PartitionId, (NodeId, &RaftReport)> = BTreeMap::new();
    for (node, report) in reports {
        for replica in report.replicas.iter().filter(|replica| !replica.raft.is_set_aside) {
            let known = furthest.entry(replica.partition).or_insert((*node, &replica.raft));
            if rank(&replica.raft) > rank(known.1) {
                *known = (*node, &replica.raft);
            }
        }
    }

    furthest.retain(|_, (_, raft)| !raft.unreadable.is_empty());
    furthest
}

/// The nodes that have a replica of a stuck partition, and do not report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AbsentHolders {
    /// These may return with the rows, so nothing may be discarded.
    pub awaited: Vec<NodeId>,
    /// These are evicted, or a plan would remove them if the partition let it finish.
    pub lost: BTreeSet<NodeId>,
}

/// Sorts the absent holders of a partition, given the report of its most advanced replica.
#[must_use]
pub fn absent_holders(
    state: &ClusterState,
    reports: &Reports,
    (partition, raft): (PartitionId, &RaftReport),
) -> AbsentHolders {
    let learners = state.desired(GroupId::of_partition(partition)).learners;
    let voters = raft.voters.iter().chain(&raft.voters_outgoing).copied();
    let mut holders: BTreeSet<NodeId> = voters.chain(learners.iter().map(|it| it.node)).collect();
    holders.retain(|node| !reports.contains_key(node));

    let mut leaving = BTreeSet::new();
    for plan in state.plans.iter().filter(|plan| plan.is_moving()) {
        let members = state.ring.nodes().iter().map(|node| node.id);
        leaving.extend(members.filter(|node| plan.topology.get(*node).is_none()));
    }
    let needed = state.awaited_nodes();
    let is_lost = |node: &NodeId| {
        state.is_evicted(*node) || (leaving.contains(node) && !needed.contains(node))
    };

    let (lost, awaited): (BTreeSet<_>, BTreeSet<_>) = holders.into_iter().partition(is_lost);
    AbsentHolders { awaited: awaited.into_iter().collect(), lost }
}
