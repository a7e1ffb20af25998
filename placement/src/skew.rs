//! Measures how evenly a ring spreads bytes or requests, for reports. Placement does not depend on it.

use crate::ids::{NodeId, PartitionId};
use crate::ring::Ring;
use crate::weighting::Amounts;

/// The node with the highest load per unit of weight.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Skew {
    /// The node.
    pub node: NodeId,
    /// Its load per unit of weight, divided by the cluster's mean; 1 is perfectly even.
    pub max_over_mean: f64,
    /// The partition that contributes most to its load.
    pub largest: PartitionId,
    /// The fraction of its load that comes from that partition.
    pub largest_share: f64,
}

impl Skew {
    /// Measures a load that every owner carries. Returns `None` if there is no load.
    pub fn of_replicas(ring: &Ring, amounts: &Amounts) -> Option<Self> {
        Self::of(ring, amounts, |it| ring.owner_ids(it))
    }

    /// Measures a load that the primary carries. Returns `None` if there is no load.
    pub fn of_primaries(ring: &Ring, amounts: &Amounts) -> Option<Self> {
        Self::of(ring, amounts, |it| ring.primary(it))
    }

    /// Measures a load that the `carriers` of each partition carry. Returns `None` if there is no load.
    pub fn of<I: IntoIterator<Item = NodeId>>(
        ring: &Ring,
        amounts: &Amounts,
        carriers: impl Fn(PartitionId) -> I,
    ) -> Option<Self> {
        let nodes = ring.nodes();
        let partitions = ring.partition_bits().partitions();
        let mut loads = vec![0; nodes.len()];
        let mut largest = vec![None; nodes.len()];
        for (amount, partition) in amounts.estimates(partitions.len()).into_iter().zip(partitions) {
            for node in carriers(partition).into_iter().filter_map(|it| ring.node_index(it)) {
                loads[node.as_usize()] += amount;
                largest[node.as_usize()] = largest[node.as_usize()].max(Some((amount, partition)));
            }
        }
        let weight = |node: usize| f64::from(nodes[node].weight.get());
        let fill = |node: usize| loads[node] as f64 / weight(node);
        let mean = loads.iter().sum::<u64>() as f64 / (0..nodes.len()).map(weight).sum::<f64>();
        let fullest = (0..nodes.len())
            .filter(|it| loads[*it] > 0)
            .max_by(|a, b| fill(*a).total_cmp(&fill(*b)))?;
        let (amount, largest) = largest[fullest]?;
        Some(Self {
            node: nodes[fullest].id,
            max_over_mean: fill(fullest) / mean,
            largest,
            largest_share: amount as f64 / loads[fullest] as f64,
        })
    }
}
