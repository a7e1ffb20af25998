//! All that passes between the control and a shard. The core delivers both within the turn that caused them.

use std::sync::Arc;

use placement::{NodeId, PartitionId};

use crate::cluster::{ClusterState, Remnant};
use crate::faults::Hold;
use crate::message::{DiskRoom, GroupReport, LedPartitions, NodeHeartbeat};

/// What the control tells a shard.
#[derive(Clone, Debug)]
pub(super) enum ShardEvent {
    /// Something has changed that every replica of the node has to follow.
    Changed(Change),
    /// It is time to bring leaderships and configurations in line with the view.
    Reconcile,
    /// It is time for scrubs and expiry. Has the cluster's time, in unix milliseconds.
    Tick { cluster_ms: u64 },
    /// The control waits for [`ShardEffect::Remnants`].
    RemnantsWanted,
    /// The control waits for [`ShardEffect::Led`].
    LedWanted,
}

/// What a shard tells the control.
#[derive(Debug)]
pub(super) enum ShardEffect {
    /// Bytes of committed entries that wait to be applied, with each tick.
    Backlog(u64),
    /// How the moves of the partitions that it leads are going.
    Reports(Vec<GroupReport>),
    /// What a recovery would find of its replicas.
    Remnants(Vec<(PartitionId, Remnant)>),
    /// How the partitions that it leads are doing.
    Led(LedPartitions),
}

/// A change around the replicas of a node.
#[derive(Clone, Debug)]
pub(super) enum Change {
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
