//! Tracks the peers that cannot be reached directly, with the reason or the relay in use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use placement::NodeId;
use tokio::sync::Semaphore;

/// The most concurrent attempts through relays. Each takes several handshakes, and a lost zone may
/// have dozens of nodes.
const RELAY_ATTEMPTS_MAX: usize = 8;

/// The result of the last connection attempt to each peer, unless it made a direct connection.
/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Reachability {
    by_node: Arc<Mutex<BTreeMap<NodeId, PeerStatus>>>,
    /// A permit for each attempt through relays.
    pub relay_permits: Arc<Semaphore>,
}

impl Default for Reachability {
    fn default() -> Self {
        Self {
            by_node: Arc::default(),
            relay_permits: Arc::new(Semaphore::new(RELAY_ATTEMPTS_MAX)),
        }
    }
}

#[derive(Debug)]
enum PeerStatus {
    Unreachable { reason: String, since: Instant },
    Relayed { by: NodeId },
}

impl Reachability {
    /// Returns the peers that cannot be reached at all, each with the reason.
    pub fn unreachable(&self) -> BTreeMap<NodeId, String> {
        let unreachable = |(node, status): (&NodeId, &PeerStatus)| match status {
            PeerStatus::Unreachable { reason, .. } => Some((*node, reason.clone())),
            PeerStatus::Relayed { .. } => None,
        };
        self.by_node.lock().iter().filter_map(unreachable).collect()
    }

    /// Returns the peers that are reached through another node, each with that relay.
    pub fn relayed(&self) -> BTreeMap<NodeId, NodeId> {
        let relayed = |(node, status): (&NodeId, &PeerStatus)| match status {
            PeerStatus::Unreachable { .. } => None,
            PeerStatus::Relayed { by } => Some((*node, *by)),
        };
        self.by_node.lock().iter().filter_map(relayed).collect()
    }

    /// Returns whether no failure or relay is recorded for a peer.
    pub fn is_direct(&self, node: NodeId) -> bool {
        !self.by_node.lock().contains_key(&node)
    }

    /// Returns how long all attempts have been failing.
    pub fn failing_for(&self, node: NodeId) -> Duration {
        match self.by_node.lock().get(&node) {
            Some(PeerStatus::Unreachable { since, .. }) => since.elapsed(),
            Some(PeerStatus::Relayed { .. }) | None => Duration::ZERO,
        }
    }

    /// Records that a peer is reached directly, or is not expected to be reachable.
    pub fn clear(&self, node: NodeId) {
        self.by_node.lock().remove(&node);
    }

    /// Records a failed attempt.
    pub fn note_failure(&self, node: NodeId, reason: String) {
        let since = Instant::now().checked_sub(self.failing_for(node)).unwrap_or_else(Instant::now);
        self.by_node.lock().insert(node, PeerStatus::Unreachable { reason, since });
    }

    /// Records that a peer is reached through another node.
    pub fn note_relay(&self, node: NodeId, by: NodeId) {
        self.by_node.lock().insert(node, PeerStatus::Relayed { by });
    }
}
