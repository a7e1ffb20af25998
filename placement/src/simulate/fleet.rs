//! Synthetic nodes, and rings built from them.

use std::sync::Arc;

use thiserror::Error;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::error::{PlacementError, SnapshotError};
use crate::hash::PartitionBits;
use crate::ids::{NodeId, NodeName, Zone};
use crate::ring::Ring;
use crate::snapshot::{RingSnapshot, SnapshotParts};
use crate::tokens::{TokenPolicy, allocate};
use crate::topology::{NodeSpec, NodeState, ReplicationFactor, Topology, Weight};

/// Invalid simulation parameters.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SimulateError {
    /// A number, name or set of nodes is invalid.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// The tokens do not form a valid ring.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A rebalance was requested under the random policy.
    #[error("a rebalance needs the token policy `balanced`, not `random`")]
    RandomPolicy,
    /// The number of zones is zero.
    #[error("there must be at least one zone")]
    NoZones,
    /// There are more zones than nodes.
    #[error("{nodes} nodes cannot fill {zones} zones: a zone would be empty")]
    EmptyZone {
        /// The requested number of nodes.
        nodes: u32,
        /// The requested number of zones.
        zones: u32,
    },
    /// The list of weights is empty.
    #[error("there must be at least one weight")]
    NoWeights,
    /// No node has the given name.
    #[error("no node is named {name}")]
    NoSuchNode {
        /// The requested name.
        name: NodeName,
    },
    /// No node is in the given zone.
    #[error("zone {zone} has no nodes")]
    NoSuchZone {
        /// The requested zone.
        zone: Zone,
    },
    /// The change leaves no node that may own data.
    #[error("the change leaves no node to own the data")]
    NothingLeft,
}

/// The parameters for generating nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetSpec {
    /// Number of nodes.
    pub nodes: u32,
    /// Number of zones; nodes are assigned round-robin.
    pub zones: u32,
    /// Node weights, assigned round-robin within each zone, so every zone gets the same mix.
    pub weights: Vec<u32>,
    /// The seed for hashing node IDs. A different seed gives different random tokens.
    pub seed: u64,
}

impl FleetSpec {
    /// Creates a spec for nodes of weight 1.
    pub fn equal(nodes: u32, zones: u32, seed: u64) -> Self {
        Self { nodes, zones, weights: vec![1], seed }
    }

    /// Generates the nodes, named n1, n2, ... in zones z1, z2, ...
    pub fn topology(&self) -> Result<Topology, SimulateError> {
        let Self { nodes, zones, weights, .. } = self;
        if *nodes == 0 {
            return Err(PlacementError::NoNodes.into());
        }
        match zones {
            0 => return Err(SimulateError::NoZones),
            zones if zones > nodes => {
                return Err(SimulateError::EmptyZone { nodes: *nodes, zones: *zones });
            }
            _ => {}
        }
        if weights.is_empty() {
            return Err(SimulateError::NoWeights);
        }
        // Check before generating the nodes, so that a typo cannot exhaust memory.
        if *nodes as usize > crate::topology::NODES_MAX {
            return Err(PlacementError::TooManyNodes { count: *nodes as usize }.into());
        }
        let specs: Result<Vec<NodeSpec>, _> = (0..*nodes)
            .map(|index| {
                let weight = weights[(index / zones) as usize % weights.len()];
                self.node(index, index % zones, weight)
            })
            .collect();
        Ok(Topology::new(specs?)?)
    }

    /// Generates the node with this index, zone and weight.
    pub fn node(&self, index: u32, zone: u32, weight: u32) -> Result<NodeSpec, SimulateError> {
        Ok(NodeSpec {
            id: NodeId::from_u128(xxh3_128_with_seed(&index.to_be_bytes(), self.seed)),
            name: NodeName::parse(&format!("n{}", index + 1))?,
            zone: Zone::parse(&format!("z{}", zone + 1))?,
            weight: Weight::new(weight)?,
            state: NodeState::Active,
        })
    }
}

/// The parameters for building a ring from nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RingRules {
    /// The number of hash bits that select a partition.
    pub partition_bits: PartitionBits,
    /// The number of replicas per partition.
    pub replication_factor: ReplicationFactor,
    /// The token allocation policy.
    pub policy: TokenPolicy,
    /// Tokens per unit of weight under the random policy.
    pub vnodes_per_node: u32,
}

impl RingRules {
    /// Builds the first ring of these nodes, or the successor of `previous`.
    pub fn ring(&self, nodes: Topology, previous: Option<&Ring>) -> Result<Ring, SimulateError> {
        let previous = previous.map(|ring| &**ring.snapshot());
        let Self { partition_bits, replication_factor, policy, vnodes_per_node } = *self;
        let tokens = allocate(
            &nodes,
            partition_bits,
            replication_factor,
            vnodes_per_node,
            previous,
            policy,
        )?;
        let parts = SnapshotParts {
            partition_bits,
            replication_factor,
            topology: nodes,
            tokens,
            // The checksum of a simulated ring must not depend on the time.
            activated_at_ms: 0,
        };
        Ok(Ring::new(Arc::new(RingSnapshot::publish(parts, previous)?)))
    }
}
