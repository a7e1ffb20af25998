//! The protocol between a node's control and its shards.
//!
//! The control sends [`ControlMessage`]s, and shards send [`ShardReport`]s. The shard on the
//! control's thread exchanges them within the turn. For shards on other threads, the driver carries
//! them in a [`ShardMessage`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::{NodeId, PartitionId};

use crate::clocks::Clocks;
use crate::cluster::{ClusterState, SurvivingReplica};
use crate::faults::Hold;
use crate::flow::Flow;
use crate::health::ClusterHealth;
use crate::ids::Incarnation;
use crate::message::{FreeSpace, GroupReport, NodeHeartbeat};
use crate::time::Time;

/// A message from the control to every shard.
#[derive(Clone, Debug)]
pub(crate) enum ControlMessage {
    /// Apply this change to every replica.
    Changed(Change),
    /// Send [`ShardReport::Replicas`], and pause until [`ControlMessage::Resume`]. The control is
    /// checking whether a view with a new recovery would lose data, so the replicas must not change
    /// meanwhile.
    ListReplicas,
    /// The control has adopted or rejected the view.
    Resume,
}

/// A message from a shard to the control.
#[derive(Debug)]
pub(crate) enum ShardReport {
    /// The progress of moves in the partitions that the shard leads.
    Moves(Vec<GroupReport>),
    /// The shard's replicas, as a recovery would see them.
    Replicas(Vec<(PartitionId, SurvivingReplica)>),
}

/// A message between two core threads of a node. It is opaque to the driver.
#[derive(Debug)]
pub struct ShardMessage(pub(crate) Payload);

#[derive(Debug)]
pub(crate) enum Payload {
    ToShard(Arc<ControlUpdate>),
    ToControl(ShardReport),
}

/// A batch of control messages, with the state that a shard on the control's thread reads directly.
/// It is sent with every tick, and immediately if a message is urgent.
#[derive(Debug)]
pub(crate) struct ControlUpdate {
    pub sent: Time,
    /// The messages since the previous update, in order.
    pub messages: Vec<ControlMessage>,
    pub clocks: Clocks,
    pub flow: Flow,
    pub election_timeout: Duration,
}

/// A change that affects all replicas on a node.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// The node has adopted a newer view.
    View(Arc<ClusterState>),
    /// A peer's heartbeat has arrived.
    Heartbeat(NodeId, Box<NodeHeartbeat>),
    /// A new process of a peer was admitted. `is_chosen` is set if an operator chose it over
    /// another.
    PeerReplaced { node: NodeId, is_chosen: bool },
    /// The free space on this node's disk has crossed a threshold.
    FreeSpace(FreeSpace),
    /// The health of this node or of a peer has changed.
    Health(Arc<ClusterHealth>),
    /// The node is shutting down, and transfers its leaderships.
    HandOver,
    /// A test holds plans at a step, or releases them.
    Hold(Option<Hold>),
}

impl Change {
    /// Records a peer's admitted incarnation. Returns a change if it replaces an earlier one.
    pub fn of_admission(
        admitted: &mut BTreeMap<NodeId, Incarnation>,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Option<Self> {
        let before = admitted.insert(node, incarnation)?;
        Some(Self::PeerReplaced { node, is_chosen: incarnation.declared_ms > before.declared_ms })
    }
}
