//! Whether a node can be taken down for maintenance.

use migration::Member;
use placement::{NodeId, NodeName, PartitionId};

use crate::cluster::{ClusterState, Health};

/// Why a node has to stay up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StillNeeded {
    /// How many partitions would lose their majority.
    pub partitions: usize,
    /// The other nodes that are not up.
    pub missing: Vec<NodeName>,
}

/// Checks that no partition would lose its majority with this node only because others of its nodes are missing now.
///
/// # Errors
/// [`StillNeeded`] if some would.
pub fn check(state: &ClusterState, node: NodeId) -> Result<(), StillNeeded> {
    let is_up =
        |other: NodeId| state.nodes.get(&other).is_some_and(|record| record.health == Health::Up);
    let is_held_up = |(_, voters): &(PartitionId, Vec<Member>)| {
        let others = || voters.iter().filter(|voter| voter.node != node);
        let majority = voters.len() / 2 + 1;
        others().count() < voters.len()
            && others().count() >= majority
            && others().filter(|voter| is_up(voter.node)).count() < majority
    };
    let partitions = state.all_voters().filter(is_held_up).count();
    if partitions == 0 {
        return Ok(());
    }
    let missing = state.nodes.iter().filter(|(other, _)| **other != node && !is_up(**other));
    let missing = missing.map(|(_, record)| record.registration.name.clone()).collect();
    Err(StillNeeded { partitions, missing })
}
