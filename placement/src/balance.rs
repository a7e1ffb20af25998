//! Measures how evenly a ring spreads its load, for reports and tests. Placement does not depend on
//! it.

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, NodeName, Zone};
use crate::ring::Ring;
use crate::topology::Weight;

/// The load of every node that has tokens, and how far the busiest node is above the mean.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Balance {
    /// One entry per node with tokens, ordered by node ID.
    pub nodes: Vec<NodeLoad>,
    /// The busiest node's replicas per unit of weight, divided by the cluster's mean; 1 is
    /// perfectly even.
    ///
    /// 1 is unreachable if a zone with a low total weight must hold as many replicas as the other
    /// zones.
    pub copies_max_over_mean: f64,
    /// The busiest node's primaries per unit of weight, divided by the cluster's mean; 1 is
    /// perfectly even.
    pub primaries_max_over_mean: f64,
}

/// The load that a ring assigns to one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// The node's ID.
    pub id: NodeId,
    /// The node's name.
    pub name: NodeName,
    /// The node's zone.
    pub zone: Zone,
    /// The node's weight.
    pub weight: Weight,
    /// Number of tokens on the ring.
    pub tokens: u32,
    /// Number of replicas that the node owns.
    pub copies: u32,
    /// Number of partitions for which the node is the primary.
    pub primaries: u32,
}

impl Balance {
    /// Counts the load of every node with tokens.
    pub fn of(ring: &Ring) -> Self {
        let load = |node: &crate::NodeSpec| NodeLoad {
            id: node.id,
            name: node.name.clone(),
            zone: node.zone.clone(),
            weight: node.weight,
            tokens: 0,
            copies: 0,
            primaries: 0,
        };
        let mut nodes: Vec<NodeLoad> = ring.nodes().iter().map(load).collect();
        for token in ring.snapshot().packed_tokens() {
            nodes[token.node.as_usize()].tokens += 1;
        }
        for partition in ring.partition_bits().partitions() {
            for (rank, owner) in ring.owners(partition).iter().enumerate() {
                nodes[owner.as_usize()].copies += 1;
                nodes[owner.as_usize()].primaries += u32::from(rank == 0);
            }
        }
        nodes.retain(|node| node.tokens > 0);
        Self {
            copies_max_over_mean: max_over_mean(&nodes, |node| node.copies),
            primaries_max_over_mean: max_over_mean(&nodes, |node| node.primaries),
            nodes,
        }
    }
}

fn max_over_mean(nodes: &[NodeLoad], load: impl Fn(&NodeLoad) -> u32) -> f64 {
    let weight = |node: &NodeLoad| f64::from(node.weight.get());
    let total: f64 = nodes.iter().map(|node| f64::from(load(node))).sum();
    let mean = total / nodes.iter().map(weight).sum::<f64>();
    nodes.iter().map(|node| f64::from(load(node)) / weight(node) / mean).fold(0.0, f64::max)
}
