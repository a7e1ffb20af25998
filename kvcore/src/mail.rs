//! What the control and the shards on other threads send each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::{NodeId, PartitionId};

use crate::clocks::Clocks;
use crate::cluster::{ClusterState, Remnant};
use crate::faults::Hold;
use crate::flow::Flow;
use crate::ids::Incarnation;
use crate::message::{DiskRoom, GroupReport, NodeHeartbeat};
use crate::time::Time;

/// A message between two shards of a node. The shell only delivers it.
#[derive(Debug)]
pub struct Mail(pub(crate) Letter);

#[derive(Debug)]
pub(crate) enum Letter {
    /// From the control.
    News(Arc<News>),
    /// How the moves of the partitions that a shard leads are going.
    Reports(Vec<GroupReport>),
    /// What a recovery would find of a shard's replicas.
    Remnants(Vec<(PartitionId, Remnant)>),
}

/// What the control knows. It is sent with every tick, and at once if something cannot wait.
#[derive(Debug)]
pub(crate) struct News {
    pub sent: Time,
    /// What has changed since the last news, in order.
    pub changes: Vec<Change>,
    pub clocks: Clocks,
    pub flow: Flow,
    pub election_timeout: Duration,
    /// The number of the request for remnants that is open, if there is one.
    pub inquiry: Option<u64>,
}

/// A change around the replicas of a node.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// A newer view is current.
    View(Arc<ClusterState>),
    /// A node's heartbeat has arrived.
    Heartbeat(NodeId, NodeHeartbeat),
    /// Another process of a node was admitted; `is_chosen` if an operator chose that copy.
    PeerReplaced { node: NodeId, is_chosen: bool },
    /// This node's disk has so much free space.
    DiskRoom(DiskRoom),
    /// The node is about to stop, and gives its leaderships away.
    HandOver,
    /// A test holds plans back here.
    Hold(Option<Hold>),
}

impl Change {
    /// Notes that a process of a node was admitted. That is a change if it has replaced another.
    pub fn of_admission(
        admitted: &mut BTreeMap<NodeId, Incarnation>,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Option<Self> {
        let before = admitted.insert(node, incarnation)?;
        Some(Self::PeerReplaced { node, is_chosen: incarnation.declared_ms > before.declared_ms })
    }
}
