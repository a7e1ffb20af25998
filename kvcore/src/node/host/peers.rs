//! What this node knows of the others, first-hand.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;

use crate::flow::Pace;
use crate::group::Rooms;
use crate::message::NodeHeartbeat;
use crate::settings::Settings;
use crate::time::Time;

/// Heartbeat intervals after which a node is not given leaderships.
const FRESH_INTERVALS: u32 = 3;

/// The last heartbeat of each other node, and the free space on all disks.
#[derive(Debug)]
pub(in crate::node) struct Peers {
    heard: BTreeMap<NodeId, (Time, NodeHeartbeat)>,
    fresh_for: Duration,
    pub rooms: Rooms,
}

impl Peers {
    pub fn new(settings: &Settings) -> Self {
        let fresh_for = settings.node_heartbeat * FRESH_INTERVALS;
        Self { heard: BTreeMap::new(), fresh_for, rooms: Rooms::default() }
    }

    /// Records a heartbeat; this node's own too.
    pub fn note(&mut self, node: NodeId, heartbeat: NodeHeartbeat, now: Time) {
        self.heard.insert(node, (now, heartbeat));
    }

    /// The last heartbeat of a node.
    pub fn last_heartbeat(&self, node: NodeId) -> Option<NodeHeartbeat> {
        self.heard.get(&node).map(|(_, heartbeat)| *heartbeat)
    }

    /// Whether a node was heard lately and its disk is well: only such a node is given leaderships.
    pub fn is_fit(&self, node: NodeId, now: Time) -> bool {
        let heard = self.heard.get(&node);
        heard.is_some_and(|(at, heartbeat)| heartbeat.disk_ok && now.since(*at) < self.fresh_for)
    }

    /// Whether a node is behind with its writes.
    pub fn is_behind(&self, node: NodeId) -> bool {
        self.last_heartbeat(node).is_some_and(|heartbeat| heartbeat.load.pace == Pace::Behind)
    }
}
