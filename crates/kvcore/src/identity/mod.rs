//! Node identity: ensures that only one process runs as each node, and decides when a node must be
//! fenced.
//!
//! Cloned machines and restored disk snapshots can produce two processes with one identity. The
//! server and the simulator both use these functions to detect that. ADR 24 explains the rules.

mod admission;
mod fence;
mod lineage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use placement::NodeId;

pub use admission::{
    HandshakeOutcome, HandshakeSide, Introduction, Verdict, classify_peer, has_majority,
};
pub use fence::{Fence, IdentityConflict, OperatorDecisions};
pub use lineage::Lineage;

pub use crate::ids::Incarnation;

/// The identity state that a core starts with. The driver keeps it outside the store.
#[derive(Clone, Debug, Default)]
pub struct IdentityState {
    /// The incarnation of this process.
    pub incarnation: Incarnation,
    /// The last admitted incarnation of each peer.
    pub admitted: BTreeMap<NodeId, Incarnation>,
    pub decisions: OperatorDecisions,
}
