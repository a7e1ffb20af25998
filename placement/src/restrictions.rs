//! What the planner must know about nodes that cannot receive replicas.
//!
//! These types are stored in the log and in the cluster state, so the order of their fields and variants
//! is part of the format.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, PartitionId};
use crate::weighting::Amounts;

/// Limits on where a plan puts new replicas. The zone rules take precedence, and a node that the plan's
/// changes name gets its share regardless.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restrictions {
    /// The nodes that get a replica only if no other node can.
    pub avoided: BTreeMap<NodeId, Hindrance>,
    /// The bytes that each node can receive. A node without an entry has no limit.
    pub free_bytes: BTreeMap<NodeId, u64>,
    /// The sizes that count against `free_bytes`. An unknown size counts as zero.
    pub sizes: Amounts,
    /// The new replicas of the plan that this plan supersedes. They need no second transfer.
    pub transferred: BTreeSet<(PartitionId, NodeId)>,
}

/// Why a node should not receive replicas, from the mildest cause to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Hindrance {
    /// The node runs, but may be stopped at any time.
    Maintenance,
    /// The node has no space for more replicas.
    NoSpace,
    /// The disk is so full that the node's replicas have stopped following their leaders.
    Full,
    /// The node does not respond.
    Down,
}

impl Hindrance {
    /// Returns whether the node's existing replicas cannot take part in a checksum gate either.
    pub fn stops_replicas(self) -> bool {
        match self {
            Self::Maintenance | Self::NoSpace => false,
            Self::Full | Self::Down => true,
        }
    }
}

impl std::fmt::Display for Hindrance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Maintenance => "in maintenance",
            Self::NoSpace | Self::Full => "short of disk space",
            Self::Down => "down",
        })
    }
}
