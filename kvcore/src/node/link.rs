//! All that passes between the control and the shard on its thread. The core delivers both within the turn that
//! caused them.

use placement::PartitionId;

use crate::cluster::Remnant;
use crate::mail::Change;
use crate::message::{GroupReport, LedPartitions};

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
    /// How the moves of the partitions that it leads are going.
    Reports(Vec<GroupReport>),
    /// What a recovery would find of its replicas.
    Remnants(Vec<(PartitionId, Remnant)>),
    /// How the partitions that it leads are doing.
    Led(LedPartitions),
}
