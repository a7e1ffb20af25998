//! The node attributes that placement uses: ID, zone, weight and state.

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::error::PlacementError;
use crate::ids::{NodeId, NodeName, Zone};

/// Maximum number of nodes in a ring. Node indices are 16 bits wide; the largest planned size
/// is 120.
pub const NODES_MAX: usize = 4096;

/// The number of replicas that a partition should have, from 1 to [`ReplicationFactor::MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct ReplicationFactor(u8);

impl ReplicationFactor {
    /// Maximum number of replicas. A Raft group of seven survives three failures, which is enough
    /// in practice.
    pub const MAX: u8 = 7;

    /// Three replicas, one in each of three zones.
    pub const DEFAULT: Self = Self(3);

    /// Checks that the factor is in range.
    pub const fn new(factor: u8) -> Result<Self, PlacementError> {
        if factor == 0 || factor > Self::MAX {
            return Err(PlacementError::InvalidReplicationFactor { factor });
        }
        Ok(Self(factor))
    }

    /// Returns the number of replicas.
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Returns the number of replicas as a `usize`.
    pub const fn as_usize(self) -> usize {
        self.0 as usize
    }
}

impl TryFrom<u8> for ReplicationFactor {
    type Error = PlacementError;

    fn try_from(factor: u8) -> Result<Self, Self::Error> {
        Self::new(factor)
    }
}

impl From<ReplicationFactor> for u8 {
    fn from(factor: ReplicationFactor) -> Self {
        factor.0
    }
}

impl fmt::Display for ReplicationFactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A node's share relative to the other nodes. Only ratios matter: 1, 2, 4 is equivalent to 10,
/// 20, 40.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Weight(NonZeroU32);

impl Weight {
    /// The default weight.
    pub const ONE: Self = Self(NonZeroU32::MIN);

    /// Checks that the weight is not zero. A node without a share has the `Spare` state instead.
    pub const fn new(weight: u32) -> Result<Self, PlacementError> {
        match NonZeroU32::new(weight) {
            Some(weight) => Ok(Self(weight)),
            None => Err(PlacementError::ZeroWeight),
        }
    }

    /// Returns the weight as a number.
    pub const fn get(self) -> u32 {
        self.0.get()
    }
}

impl From<NonZeroU32> for Weight {
    fn from(weight: NonZeroU32) -> Self {
        Self(weight)
    }
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A node's state at the time a ring was published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Registered, owns nothing.
    Spare,
    /// About to receive its first partitions.
    Joining,
    /// Receiving snapshots.
    Copying,
    /// Applying the log entries that follow its snapshots.
    CatchingUp,
    /// Owns partitions and serves them.
    Active,
    /// Moving its partitions to other nodes.
    Draining,
    /// Has moved all its partitions to other nodes.
    Removed,
}

impl NodeState {
    /// All states, in lifecycle order.
    pub const ALL: [Self; 7] = [
        Self::Spare,
        Self::Joining,
        Self::Copying,
        Self::CatchingUp,
        Self::Active,
        Self::Draining,
        Self::Removed,
    ];

    /// Returns whether the allocator gives tokens to a node in this state.
    pub const fn receives_tokens(self) -> bool {
        match self {
            Self::Joining | Self::Copying | Self::CatchingUp | Self::Active => true,
            Self::Spare | Self::Draining | Self::Removed => false,
        }
    }

    /// Returns whether a snapshot may contain tokens of a node in this state. Only the states that
    /// own nothing are excluded.
    pub const fn may_hold_tokens(self) -> bool {
        match self {
            Self::Joining | Self::Copying | Self::CatchingUp | Self::Active | Self::Draining => {
                true
            }
            Self::Spare | Self::Removed => false,
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Spare => "spare",
            Self::Joining => "joining",
            Self::Copying => "copying",
            Self::CatchingUp => "catching_up",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Removed => "removed",
        })
    }
}

/// The attributes of one node that placement uses.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    /// The node's ID.
    pub id: NodeId,
    /// The node's name, unique among the members.
    pub name: NodeName,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's share relative to the other nodes.
    pub weight: Weight,
    /// The node's state when the ring was published.
    pub state: NodeState,
}

/// A set of nodes with distinct IDs and distinct names, ordered by ID.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<NodeSpec>", into = "Vec<NodeSpec>")]
pub struct Topology {
    nodes: Vec<NodeSpec>,
}

impl Topology {
    /// Checks that IDs and names are unique, and that there are at most [`NODES_MAX`] nodes.
    pub fn new(mut nodes: Vec<NodeSpec>) -> Result<Self, PlacementError> {
        if nodes.len() > NODES_MAX {
            return Err(PlacementError::TooManyNodes { count: nodes.len() });
        }
        nodes.sort_by_key(|node| node.id);
        if let Some(pair) = nodes.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(PlacementError::DuplicateNodeId { id: pair[0].id });
        }
        let mut names = BTreeSet::new();
        for node in &nodes {
            if !names.insert(&node.name) {
                return Err(PlacementError::DuplicateNodeName { name: node.name.clone() });
            }
        }
        Ok(Self { nodes })
    }

    /// Returns the nodes, ordered by ID.
    pub fn nodes(&self) -> &[NodeSpec] {
        &self.nodes
    }

    /// Returns the node with this ID.
    pub fn get(&self, id: NodeId) -> Option<&NodeSpec> {
        self.position(id).map(|index| &self.nodes[index])
    }

    /// Returns the index in [`Topology::nodes`] of the node with this ID.
    pub fn position(&self, id: NodeId) -> Option<usize> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok()
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }
}

impl TryFrom<Vec<NodeSpec>> for Topology {
    type Error = PlacementError;

    fn try_from(nodes: Vec<NodeSpec>) -> Result<Self, Self::Error> {
        Self::new(nodes)
    }
}

impl From<Topology> for Vec<NodeSpec> {
    fn from(topology: Topology) -> Self {
        topology.nodes
    }
}
