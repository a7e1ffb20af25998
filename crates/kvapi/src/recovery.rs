//! Recovery from the loss of a majority, as a last resort: the bodies of `/v1/admin/recovery`.

use placement::{NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`RecoveryPreview`] and [`RecoveryRequest`].
pub const RECOVERY_PATH: &str = "/v1/admin/recovery";

/// The response to `GET /v1/admin/recovery`: the groups that have lost their majority, and the
/// replicas that they can be recovered from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPreview {
    /// The unresponsive nodes that held the lost majorities. A recovery evicts them permanently.
    pub gone: Vec<String>,
    /// The node that the membership service would be recovered from; absent if the service has a
    /// majority.
    pub membership: Option<String>,
    /// The partitions without a majority.
    pub partitions: Vec<StuckPartition>,
    /// Past recoveries, oldest first.
    pub past: Vec<PastRecovery>,
}

/// A partition that has lost its majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StuckPartition {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// The node with the most recent surviving replica; absent if no replica is left.
    pub from: Option<String>,
}

/// A past recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PastRecovery {
    /// When the recovery happened, in Unix milliseconds.
    pub at: u64,
    /// The evicted nodes.
    pub gone: Vec<String>,
    /// The node that the membership service was recovered from, if it had lost its majority.
    pub membership: Option<String>,
    /// Number of partitions recovered from a single replica.
    pub partitions: u32,
}

/// The body of `POST /v1/admin/recovery`, which recovers every group without a majority from its
/// surviving replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryRequest {
    /// The nodes to evict, as they were reviewed. They must never serve again.
    #[serde(deserialize_with = "crate::bounded::node_set")]
    #[schema(value_type = Vec<Name>)]
    pub gone: Vec<NodeName>,
    /// Partitions without a replica that restart with no keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<u32>)]
    pub restart_empty: Vec<PartitionId>,
}

/// The response to `POST /v1/admin/recovery`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryAnswer {
    /// The evicted nodes.
    pub gone: Vec<String>,
    /// The node that the membership service was recovered from, if it had lost its majority.
    pub membership: Option<String>,
    /// Number of partitions recovered from a single replica.
    pub partitions: u32,
    /// Number of partitions with no replica left.
    pub without_copy: u32,
}
