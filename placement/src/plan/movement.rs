//! A plan's data movement, per node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::staging::Staged;
use crate::diff::{PartitionDiff, RingDiff};
use crate::ids::{NodeId, PartitionId, Zone};
use crate::ring::Ring;
use crate::topology::NodeSpec;

/// The effect of a plan on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMovement {
    /// The node.
    pub node: NodeId,
    /// The node's zone.
    pub zone: Zone,
    /// Replicas that the node owns before the plan.
    pub copies_before: u32,
    /// Replicas that the node owns after the plan.
    pub copies_after: u32,
    /// Replicas that the node receives.
    pub copies_gained: u32,
    /// Replicas that the node loses.
    pub copies_lost: u32,
    /// Partitions for which the node is the primary before the plan.
    pub primaries_before: u32,
    /// Partitions for which the node is the primary after the plan.
    pub primaries_after: u32,
}

impl NodeMovement {
    fn of(node: &NodeSpec) -> Self {
        Self {
            node: node.id,
            zone: node.zone.clone(),
            copies_before: 0,
            copies_after: 0,
            copies_gained: 0,
            copies_lost: 0,
            primaries_before: 0,
            primaries_after: 0,
        }
    }

    fn is_untouched(&self) -> bool {
        self.copies_gained == 0
            && self.copies_lost == 0
            && self.primaries_before == self.primaries_after
    }
}

/// The replicas that one node receives from another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaFlow {
    /// The expected source. An owner in the target's zone is preferred, then an owner that loses
    /// the replica. Any other owner may be used instead while the plan runs.
    pub source: NodeId,
    /// The receiving node.
    pub target: NodeId,
    /// The number of replicas.
    pub copies: u32,
    /// Their partitions.
    pub partitions: Vec<PartitionId>,
}

/// Returns each node's gains and losses, ordered by node ID.
pub(super) fn by_node(base: &Ring, target: &Ring, diff: &RingDiff) -> Vec<NodeMovement> {
    let mut nodes: BTreeMap<NodeId, NodeMovement> = base
        .nodes()
        .iter()
        .chain(target.nodes())
        .map(|node| (node.id, NodeMovement::of(node)))
        .collect();
    let mut of = |node: NodeId, count: fn(&mut NodeMovement)| {
        count(nodes.get_mut(&node).expect("owners are members of their ring"));
    };

    for partition in base.partition_bits().partitions() {
        for node in base.owner_ids(partition) {
            of(node, |movement| movement.copies_before += 1);
        }
        for node in target.owner_ids(partition) {
            of(node, |movement| movement.copies_after += 1);
        }
        if let Some(node) = base.primary(partition) {
            of(node, |movement| movement.primaries_before += 1);
        }
        if let Some(node) = target.primary(partition) {
            of(node, |movement| movement.primaries_after += 1);
        }
    }

    for change in &diff.partitions {
        change.gained.iter().for_each(|node| of(*node, |movement| movement.copies_gained += 1));
        change.lost.iter().for_each(|node| of(*node, |movement| movement.copies_lost += 1));
    }

    nodes.into_values().filter(|movement| !movement.is_untouched()).collect()
}

/// Groups the replica transfers by source and target.
pub(super) fn flows(
    base: &Ring,
    target: &Ring,
    diff: &RingDiff,
    staged: &Staged,
) -> Vec<ReplicaFlow> {
    let mut flows: BTreeMap<(NodeId, NodeId), Vec<PartitionId>> = BTreeMap::new();
    for change in &diff.partitions {
        for gained in &change.gained {
            let zone = &target.snapshot().topology().get(*gained).expect("owners are members").zone;
            if let Some(source) = source(base, change, zone, staged) {
                flows.entry((source, *gained)).or_default().push(change.partition);
            }
        }
    }
    flows
        .into_iter()
        .map(|((source, target), partitions)| ReplicaFlow {
            source,
            target,
            copies: partitions.len() as u32,
            partitions,
        })
        .collect()
}

/// Picks the owner to transfer from. Never picks a dead owner, and picks an owner that is being
/// replaced only as a last resort.
fn source(base: &Ring, change: &PartitionDiff, zone: &Zone, staged: &Staged) -> Option<NodeId> {
    let owners = base.owners(change.partition).iter().map(|index| base.node(*index));
    let alive = owners.filter(|owner| !staged.removed.contains(&owner.id));
    let source = alive.min_by_key(|owner| {
        let is_replaced = staged.replacements.contains_key(&owner.id);
        (is_replaced, owner.zone != *zone, !change.lost.contains(&owner.id))
    });
    source.map(|owner| owner.id)
}
