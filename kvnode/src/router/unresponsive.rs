//! Tracks nodes that accept requests but do not respond, such as hung processes.
//!
//! The router tries these nodes last for a while. Otherwise every write would wait for them and end
//! with an unknown outcome.

use std::collections::HashMap;
use std::time::Instant;

use kvcore::routing::candidates::AVOIDED_FOR;
use parking_lot::RwLock;
use placement::NodeId;

/// When each node last failed to respond. Normally empty.
#[derive(Debug, Default)]
pub(super) struct UnresponsiveNodes {
    since: RwLock<HashMap<NodeId, Instant>>,
}

impl UnresponsiveNodes {
    /// Whether the node recently failed to respond.
    pub fn contains(&self, node: NodeId) -> bool {
        let since = self.since.read();
        since.get(&node).is_some_and(|at| at.elapsed() < AVOIDED_FOR)
    }

    /// Records that a request was sent to the node and got no response, or that the node has responded.
    pub fn set(&self, node: NodeId, is_unresponsive: bool) {
        if is_unresponsive {
            self.since.write().insert(node, Instant::now());
        } else if self.contains(node) {
            self.since.write().remove(&node);
        }
    }
}
