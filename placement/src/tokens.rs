//! Tokens, and the policies that allocate them.
//!
//! A token is a node's claim on the ring. It is on the last hash of a partition, so a new token
//! never splits a partition. Tokens may share a position: ties are broken by rank, then node ID,
//! then vnode index.
//!
//! The data plane reads tokens and is independent of the policy; only the planner calls
//! [`allocate`].

mod balanced;
pub(crate) mod quota;
mod random;

use serde::{Deserialize, Serialize};

use crate::error::PlacementError;
use crate::hash::PartitionBits;
use crate::ids::NodeId;
use crate::snapshot::RingSnapshot;
use crate::topology::{NodeSpec, ReplicationFactor, Topology};

pub(crate) use balanced::{Detour, Goal, allocate_measured, redirect};

/// Maximum number of tokens in a ring: enough for 7 replicas of 65536 partitions, or for 8738
/// random vnodes on each of 120 nodes. It bounds the memory allocated for an unverified document.
pub const TOKENS_MAX: usize = 1 << 20;

/// A node's claim on the ring.
///
/// The derived order is the ring order: `(position, rank, node, index)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The last hash of a partition. JSON readers must parse it as an exact 64-bit integer.
    pub position: u64,
    /// The order among tokens at the same position, lowest first.
    pub rank: u16,
    /// The node that owns the token.
    pub node: NodeId,
    /// The vnode index, unique among the node's tokens.
    pub index: u32,
}

/// How tokens are allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenPolicy {
    /// Each node gets `vnodes_per_node` x weight tokens, positioned by a hash of its ID and the
    /// vnode index. A node's tokens do not depend on other nodes. This policy is for comparison and
    /// for imported rings.
    Random,
    /// Each partition gets one token per owner at its end. The owners are chosen to balance first
    /// replicas and then primaries by weight, while moving the fewest replicas. Ignores
    /// `vnodes_per_node`.
    #[default]
    Balanced,
}

/// Allocates a ring's tokens to the nodes that may receive them (see
/// [`crate::NodeState::receives_tokens`]), and returns them in ring order.
///
/// `previous` is the current ring. `Balanced` changes it as little as possible, whichever policy
/// built it; `Random` does not need it. Equal arguments give equal tokens on every machine.
pub fn allocate(
    topology: &Topology,
    partition_bits: PartitionBits,
    replication_factor: ReplicationFactor,
    vnodes_per_node: u32,
    previous: Option<&RingSnapshot>,
    policy: TokenPolicy,
) -> Result<Vec<Token>, PlacementError> {
    if let Some(previous) = previous
        && previous.partition_bits() != partition_bits
    {
        return Err(PlacementError::PartitionBitsChanged {
            previous: previous.partition_bits().get(),
            asked: partition_bits.get(),
        });
    }
    let nodes: Vec<&NodeSpec> =
        topology.nodes().iter().filter(|node| node.state.receives_tokens()).collect();
    if nodes.is_empty() {
        return Err(PlacementError::NoNodes);
    }
    match policy {
        TokenPolicy::Random => random::allocate(&nodes, partition_bits, vnodes_per_node),
        TokenPolicy::Balanced => {
            Ok(balanced::allocate(&nodes, partition_bits, replication_factor, previous))
        }
    }
}
