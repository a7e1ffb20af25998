//! One identity, one process: which process is a node, and why a node must stop.
//!
//! The server and the simulator both decide with these functions. ADR 24 explains the rules.

mod admission;
mod fence;
mod lineage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use placement::NodeId;

pub use admission::{Introduction, Meeting, Party, Verdict, has_majority, judge};
pub use fence::{Decisions, Fence, IdentityConflict};
pub use lineage::Lineage;

pub use crate::ids::Incarnation;

/// What a core knows at its start about itself and its peers, beside the store.
#[derive(Clone, Debug, Default)]
pub struct Provenance {
    /// This start of the node.
    pub incarnation: Incarnation,
    /// The last incarnation of each peer that was admitted.
    pub admitted: BTreeMap<NodeId, Incarnation>,
    /// What the operator has decided on this node.
    pub decisions: Decisions,
}
