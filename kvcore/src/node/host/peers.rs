//! What this node knows of the others, first-hand.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;

use crate::flow::Pace;
use crate::group::{Rooms, Turn};
use crate::message::NodeHeartbeat;
use crate::time::Time;

/// Heartbeat intervals after which a node is not given leaderships. Scaled.
const FRESH_INTERVALS: u32 = 3;
/// For so long after its disk has stalled, a node is no better a leader than another whose disk stalls.
const STALL_REMEMBERED: Duration = Duration::from_secs(10);

/// The last heartbeat of each other node, and the free space on all disks.
#[derive(Debug, Default)]
pub(in crate::node) struct Peers {
    /// Each with the time until which it is fresh.
    heard: BTreeMap<NodeId, (Time, NodeHeartbeat)>,
    stalled_at: BTreeMap<NodeId, Time>,
    fit_until: BTreeMap<NodeId, Time>,
    pub rooms: Rooms,
}

impl Peers {
    /// Records a heartbeat; this node's own too.
    pub fn note<R>(&mut self, node: NodeId, heartbeat: NodeHeartbeat, turn: &Turn<'_, R>) {
        let fresh_for = turn.settings.scaled(turn.settings.node_heartbeat) * FRESH_INTERVALS;
        self.heard.insert(node, (turn.now + fresh_for, heartbeat));
        match heartbeat.disk_ok {
            true => self.fit_until.insert(node, turn.now + fresh_for),
            false => self.stalled_at.insert(node, turn.now),
        };
    }

    /// The last heartbeat of a node.
    pub fn last_heartbeat(&self, node: NodeId) -> Option<NodeHeartbeat> {
        self.heard.get(&node).map(|(_, heartbeat)| *heartbeat)
    }

    /// Whether a node was heard lately and its disk is well: only such a node is given leaderships.
    pub fn is_fit(&self, node: NodeId, now: Time) -> bool {
        self.heard.get(&node).is_some_and(|(until, heartbeat)| heartbeat.disk_ok && now < *until)
    }

    /// Whether a node was fit at any time within the last `period`.
    pub fn was_fit_within(&self, node: NodeId, period: Duration, now: Time) -> bool {
        self.fit_until.get(&node).is_some_and(|until| now < *until + period)
    }

    /// Whether a node has lately reported that its disk stalls.
    pub fn has_stalled(&self, node: NodeId, now: Time) -> bool {
        self.stalled_at.get(&node).is_some_and(|at| now.since(*at) < STALL_REMEMBERED)
    }

    /// The nodes that have.
    pub fn stalled(&self, now: Time) -> impl Iterator<Item = NodeId> {
        self.stalled_at.keys().copied().filter(move |node| self.has_stalled(*node, now))
    }

    /// Whether a node is behind with its writes.
    pub fn is_behind(&self, node: NodeId) -> bool {
        self.last_heartbeat(node).is_some_and(|heartbeat| heartbeat.load.pace == Pace::Behind)
    }
}
