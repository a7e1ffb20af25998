//! The last resort: the bodies of `/v1/admin/recovery`.

use placement::{NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`RecoveryPreview`] and [`RecoveryRequest`].
pub const RECOVERY_PATH: &str = "/v1/admin/recovery";

/// The answer of `GET /v1/admin/recovery`: what has lost its majority, and what it can go on from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPreview {
    /// The nodes that held the majorities and do not answer. A recovery gives them up for good.
    pub gone: Vec<String>,
    /// The node that the membership would go on from; none if it can change as it is.
    pub membership: Option<String>,
    /// The partitions without a majority.
    pub partitions: Vec<StuckPartition>,
    /// The recoveries that were made, oldest first.
    pub past: Vec<PastRecovery>,
}

/// A partition that has lost its majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StuckPartition {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// The node with the newest copy that is left; none if there is no copy.
    pub from: Option<String>,
}

/// A recovery that was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PastRecovery {
    /// When, in unix milliseconds.
    pub at: u64,
    /// The nodes that were given up.
    pub gone: Vec<String>,
    /// The node that the membership went on from, if it had lost its majority.
    pub membership: Option<String>,
    /// How many partitions went on from one copy.
    pub partitions: u32,
}

/// The body of `POST /v1/admin/recovery`: has everything without a majority go on from what is left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryRequest {
    /// The nodes that are given up, as they were reviewed. They must never serve again.
    #[schema(value_type = Vec<Name>)]
    pub gone: Vec<NodeName>,
}

/// A [`RecoveryRequest`] that can also restart partitions of which no replica is left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartingRecoveryRequest {
    /// The nodes to evict, as they were reviewed. They must never serve again.
    #[schema(value_type = Vec<Name>)]
    pub gone: Vec<NodeName>,
    /// Partitions without a replica that restart with no keys. Needs feature level 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<u32>)]
    pub restart_empty: Vec<PartitionId>,
}

/// The answer of `POST /v1/admin/recovery`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryAnswer {
    /// The nodes that are given up.
    pub gone: Vec<String>,
    /// The node that the membership goes on from, if it had lost its majority.
    pub membership: Option<String>,
    /// How many partitions go on from one copy.
    pub partitions: u32,
    /// How many have no copy left.
    pub without_copy: u32,
}
