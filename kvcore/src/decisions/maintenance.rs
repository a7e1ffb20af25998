//! Whether a node can be taken down for maintenance.

use std::collections::{BTreeMap, BTreeSet};

use placement::{NodeId, NodeName, PartitionId};

use super::links::Links;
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
    /// Those that are up, but cannot reach each other.
    pub cut: Vec<NodeName>,
}

/// Checks that no partition would lose its majority with this node only because others of its replicas are missing,
/// behind or cut from each other. A replica counts once the `latest` reports show that it has applied what the `first` show as committed, so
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
    let (partitions, cut) = (partitions.max(stopped), cut.into_iter().collect());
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
        // A restarted replica can neither vote nor take over before it has heard from its leader.
        !it.raft.is_set_aside
            && (it.raft.leader.is_some() || !led.contains(&it.partition))
            && committed.get(&it.partition).is_some_and(|at| it.raft.applied >= *at)
    });
    current.map(|(node, it)| (it.partition, node)).collect()
}
