//! The state of other nodes, as observed directly from their heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;

use crate::flow::Pace;
use crate::group::{ClusterFreeSpace, Turn};
use crate::health::ClusterHealth;
use crate::message::NodeHeartbeat;
use crate::time::Time;

/// A node counts as unhealthy after this many heartbeat intervals of silence. Scaled with the
/// election timeout.
const FRESH_INTERVALS: u32 = 3;
/// For this long after its disk stalls, a node is not preferred as leader over another node whose
/// disk stalls.
const STALL_PENALTY: Duration = Duration::from_secs(10);

/// The last heartbeat and the free disk space of each node.
#[derive(Debug, Default)]
pub(in crate::node) struct Peers {
    /// Each node's last heartbeat, with the time until which it is fresh.
    heartbeats: BTreeMap<NodeId, (Time, NodeHeartbeat)>,
    stalled_at: BTreeMap<NodeId, Time>,
    healthy_until: BTreeMap<NodeId, Time>,
    pub free_space: ClusterFreeSpace,
    pub health: Arc<ClusterHealth>,
}

impl Peers {
    /// Records a heartbeat. This node's own heartbeats are recorded too.
    pub fn record<R>(&mut self, node: NodeId, heartbeat: NodeHeartbeat, turn: &Turn<'_, R>) {
        let fresh_for = turn.settings.scaled(turn.settings.node_heartbeat) * FRESH_INTERVALS;
        self.heartbeats.insert(node, (turn.now + fresh_for, heartbeat));
        match heartbeat.disk_ok {
            true => self.healthy_until.insert(node, turn.now + fresh_for),
            false => self.stalled_at.insert(node, turn.now),
        };
    }

    pub fn last_heartbeat(&self, node: NodeId) -> Option<NodeHeartbeat> {
        self.heartbeats.get(&node).map(|(_, heartbeat)| *heartbeat)
    }

    /// Whether a node's last heartbeat is fresh.
    pub fn is_live(&self, node: NodeId, now: Time) -> bool {
        self.heartbeats.get(&node).is_some_and(|(until, _)| now < *until)
    }

    /// Whether a node's last heartbeat is fresh and reported a working disk. Only healthy nodes
    /// receive leaderships.
    pub fn is_healthy(&self, node: NodeId, now: Time) -> bool {
        self.heartbeats
            .get(&node)
            .is_some_and(|(until, heartbeat)| heartbeat.disk_ok && now < *until)
    }

    /// Whether a node was healthy at any time within the last `period`.
    pub fn was_healthy_within(&self, node: NodeId, period: Duration, now: Time) -> bool {
        self.healthy_until.get(&node).is_some_and(|until| now < *until + period)
    }

    /// Whether a node has recently reported a disk stall.
    pub fn has_stalled(&self, node: NodeId, now: Time) -> bool {
        self.stalled_at.get(&node).is_some_and(|at| now.since(*at) < STALL_PENALTY)
    }

    /// Returns the nodes that have recently reported a disk stall.
    pub fn stalled(&self, now: Time) -> impl Iterator<Item = NodeId> {
        self.stalled_at.keys().copied().filter(move |node| self.has_stalled(*node, now))
    }

    /// Whether a node is behind with its writes.
    pub fn is_behind(&self, node: NodeId) -> bool {
        self.last_heartbeat(node).is_some_and(|heartbeat| heartbeat.load.pace == Pace::Behind)
    }
}
