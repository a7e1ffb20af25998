//! Decides whether a node can be taken down for maintenance.

use std::collections::{BTreeMap, BTreeSet};

use placement::{NodeId, NodeName, PartitionId};

use super::links::Links;
use crate::cluster::{ClusterState, Health};
use crate::report::Reports;

/// The reason why a node has to stay up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StillNeeded {
    /// The number of partitions that would lose their majority.
    pub partitions: usize,
    /// The other nodes of those partitions that are down, are stalled or did not report.
    pub missing: Vec<NodeName>,
    /// The nodes that are up, but behind or damaged.
    pub behind: Vec<NodeName>,
    /// The nodes that are up, but cannot reach each other.
    pub cut: Vec<NodeName>,
}

/// Checks that stopping `node` would not cost a partition its majority because other replicas are
/// down, behind or disconnected from each other. Partitions that have too few voters to spare one
/// are ignored. [`ClusterState::check_maintenance`] covers those that only lack nodes in maintenance.
///
/// A replica counts as current once the `latest` reports show that it has applied the commit index
/// from the `first` reports. Ongoing writes therefore cannot keep it from counting.
pub fn check(
    state: &ClusterState,
    node: NodeId,
    first: &Reports,
    latest: &Reports,
) -> Result<(), StillNeeded> {
    if state.is_down(node) && !latest.contains_key(&node) {
        return Ok(());
    }

    let current = current_replicas(first, latest);
    let is_up = |other: &NodeId| {
        latest.get(other).is_some_and(|report| report.stall().is_none())
            && state.nodes.get(other).is_some_and(|record| record.health == Health::Up)
    };

    let mut partitions = 0;
    let mut awaited = BTreeSet::new();
    for (partition, voters) in state.all_voters() {
        let others = voters.iter().map(|voter| voter.node).filter(|other| *other != node);
        let (ready, not_ready): (Vec<_>, Vec<_>) =
            others.partition(|other| is_up(other) && current.contains(&(partition, *other)));
        let staying = ready.iter().filter(|other| !state.maintenance.contains(other)).count();
        let majority = voters.len() / 2 + 1;
        let others = ready.len() + not_ready.len();

        if others < voters.len()
            && others >= majority
            && staying < majority
            && !not_ready.is_empty()
        {
            partitions += 1;
            awaited.extend(not_ready);
        }
    }

    let links = Links::of(latest);
    let stopped = links.stopped(&links.affected(state), |lost| lost == node) as usize;
    if partitions == 0 && stopped == 0 {
        return Ok(());
    }

    let name = |node: &NodeId| Some(state.nodes.get(node)?.registration.name.clone());
    let names =
        |up: bool| awaited.iter().filter(|other| is_up(other) == up).filter_map(name).collect();
    let cut = links.cuts().filter(|_| stopped > 0).flat_map(<[NodeId; 2]>::from);
    let cut: BTreeSet<NodeName> = cut.filter_map(|node| name(&node)).collect();
    let partitions = partitions.max(stopped);
    let cut = cut.into_iter().collect();
    Err(StillNeeded { partitions, missing: names(false), behind: names(true), cut })
}

fn current_replicas(first: &Reports, latest: &Reports) -> BTreeSet<(PartitionId, NodeId)> {
    let mut committed: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for replica in first.values().flat_map(|it| &it.replicas).filter(|it| !it.raft.is_set_aside) {
        let index = committed.entry(replica.partition).or_default();
        *index = replica.raft.commit.max(*index);
    }
    let replicas = latest.iter().flat_map(|(node, it)| it.replicas.iter().map(|it| (*node, it)));
    let led = replicas.clone().filter(|(_, it)| it.raft.leader.is_some());
    let led: BTreeSet<PartitionId> = led.map(|(_, it)| it.partition).collect();
    let current = replicas.filter(|(_, it)| {
        // A restarted replica can neither vote nor take over leadership until its leader has
        // contacted it.
        !it.raft.is_set_aside
            && !it.raft.is_damaged
            && !it.raft.is_log_in_doubt
            && (it.raft.leader.is_some() || !led.contains(&it.partition))
            && committed.get(&it.partition).is_some_and(|at| it.raft.applied >= *at)
    });
    current.map(|(node, it)| (it.partition, node)).collect()
}
