//! Whether a node can be taken down for maintenance.

use std::collections::{BTreeMap, BTreeSet};

use placement::{NodeId, NodeName, PartitionId};

use crate::cluster::{ClusterState, Health};
use crate::report::Reports;

/// Why a node has to stay up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StillNeeded {
    /// How many partitions would lose their majority.
    pub partitions: usize,
    /// The other nodes of those partitions that are not up.
    pub missing: Vec<NodeName>,
    /// Those that are up, but behind.
    pub behind: Vec<NodeName>,
}

/// Checks that no partition would lose its majority with this node only because others of its replicas are missing or
/// behind. A replica counts once the `latest` reports show that it has applied what the `first` show as committed, so
/// ongoing writes do not keep it from counting.
///
/// # Errors
/// [`StillNeeded`] if some would.
pub fn check(
    state: &ClusterState,
    node: NodeId,
    first: &Reports,
    latest: &Reports,
) -> Result<(), StillNeeded> {
    let current = current_replicas(first, latest);
    let is_up = |other: &NodeId| {
        latest.contains_key(other)
            && state.nodes.get(other).is_some_and(|record| record.health == Health::Up)
    };
    let (mut partitions, mut awaited) = (0, BTreeSet::new());
    for (partition, voters) in state.all_voters() {
        let others = voters.iter().map(|voter| voter.node).filter(|other| *other != node);
        let (fit, unfit): (Vec<_>, Vec<_>) =
            others.partition(|other| is_up(other) && current.contains(&(partition, *other)));
        let (majority, others) = (voters.len() / 2 + 1, fit.len() + unfit.len());
        if others < voters.len() && others >= majority && fit.len() < majority {
            partitions += 1;
            awaited.extend(unfit);
        }
    }
    if partitions == 0 {
        return Ok(());
    }
    let names = |up: bool| {
        let nodes = awaited.iter().filter(|other| is_up(other) == up);
        nodes.filter_map(|it| Some(state.nodes.get(it)?.registration.name.clone())).collect()
    };
    Err(StillNeeded { partitions, missing: names(false), behind: names(true) })
}

fn current_replicas(first: &Reports, latest: &Reports) -> BTreeSet<(PartitionId, NodeId)> {
    let mut committed: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for replica in first.values().flat_map(|it| &it.replicas).filter(|it| !it.raft.is_set_aside) {
        let index = committed.entry(replica.partition).or_default();
        *index = replica.raft.commit.max(*index);
    }
    let replicas = latest.iter().flat_map(|(node, it)| it.replicas.iter().map(|it| (*node, it)));
    let current = replicas.filter(|(_, it)| {
        !it.raft.is_set_aside
            && committed.get(&it.partition).is_some_and(|at| it.raft.applied >= *at)
    });
    current.map(|(node, it)| (it.partition, node)).collect()
}
