//! Measures how evenly a load is spread over the nodes.

use serde::Serialize;

use super::{Load, Measure, PartitionLoads};
use crate::ring::Ring;
use crate::topology::NodeSpec;

/// The load per node, indexed like [`Ring::nodes`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLoads {
    /// Each node's load as a primary.
    pub primaries: Vec<Load>,
    /// Each node's load from all its replicas.
    pub replicas: Vec<Load>,
}

/// Sums the partition loads for each node of a ring.
pub fn loads_of(ring: &Ring, loads: &PartitionLoads) -> NodeLoads {
    let mut sums = NodeLoads {
        primaries: vec![Load::default(); ring.nodes().len()],
        replicas: vec![Load::default(); ring.nodes().len()],
    };
    for partition in ring.partition_bits().partitions() {
        let load = loads.get(partition);
        for (rank, owner) in ring.owners(partition).iter().enumerate() {
            sums.replicas[owner.as_usize()] += load;
            if rank == 0 {
                sums.primaries[owner.as_usize()] += load;
            }
        }
    }
    sums
}

/// The dispersion of the nodes' loads per unit of weight around their mean.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Spread {
    /// The highest load divided by the mean; 1 is perfectly even.
    pub max_over_mean: f64,
    /// The lowest load divided by the mean.
    pub min_over_mean: f64,
    /// Coefficient of variation: the standard deviation divided by the mean; 0 is perfectly even.
    pub variation: f64,
}

impl Spread {
    /// A perfectly even spread, which is also the spread of a zero load.
    pub const EVEN: Self = Self { max_over_mean: 1.0, min_over_mean: 1.0, variation: 0.0 };

    /// Computes the spread over the nodes that may own data. `loads` is indexed like `nodes`.
    pub fn of(nodes: &[NodeSpec], loads: &[Load], measure: Measure) -> Self {
        let load_and_weight = |(node, load): (&NodeSpec, &Load)| {
            let weight = f64::from(node.weight.get());
            node.state.receives_tokens().then_some((load.get(measure) as f64, weight))
        };
        Self::of_weighted(nodes.iter().zip(loads).filter_map(load_and_weight))
    }

    /// Computes the spread of (load, weight) pairs. The mean is the total load divided by the total
    /// weight, so each node counts in proportion to its weight.
    pub fn of_weighted(pairs: impl Iterator<Item = (f64, f64)> + Clone) -> Self {
        let load: f64 = pairs.clone().map(|(load, _)| load).sum();
        let weight: f64 = pairs.clone().map(|(_, weight)| weight).sum();
        if load <= 0.0 {
            return Self::EVEN;
        }
        let relative =
            |(own, own_weight): (f64, f64)| (own / own_weight * weight / load, own_weight);
        let relatives = pairs.map(relative);
        let squares: f64 = relatives.clone().map(|(own, w)| w * (own - 1.0).powi(2)).sum();
        Self {
            max_over_mean: relatives.clone().map(|(own, _)| own).fold(0.0, f64::max),
            min_over_mean: relatives.map(|(own, _)| own).fold(f64::INFINITY, f64::min),
            variation: (squares / weight).sqrt(),
        }
    }

    /// Averages the spreads of several random draws.
    pub fn mean(spreads: &[Self]) -> Self {
        let mean = |part: fn(&Self) -> f64| {
            spreads.iter().map(part).sum::<f64>() / spreads.len().max(1) as f64
        };
        Self {
            max_over_mean: mean(|spread| spread.max_over_mean),
            min_over_mean: mean(|spread| spread.min_over_mean),
            variation: mean(|spread| spread.variation),
        }
    }
}
