//! Scrubbing, which compares the replicas of every partition: the bodies of `/v1/admin/scrub`.

use placement::{NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`ScrubStatus`] and [`ScrubRequest`].
pub const SCRUB_PATH: &str = "/v1/admin/scrub";
/// Path of [`RepairCopiesRequest`].
pub const REPAIR_COPIES_PATH: &str = "/v1/admin/scrub/repair";
/// Path of [`UnreadableData`] and [`DiscardRequest`].
pub const UNREADABLE_PATH: &str = "/v1/admin/scrub/unreadable";

/// The response to `GET` and `POST /v1/admin/scrub`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScrubStatus {
    /// Milliseconds between scrubs of a partition; 0 disables periodic scrubs.
    pub every_ms: u64,
    /// When a full scrub was last requested, in Unix milliseconds.
    pub ordered_at: Option<u64>,
    /// Number of partitions in the cluster.
    pub partitions: u32,
    /// Number of partitions scrubbed since that request, or ever if there was no request.
    pub compared: u32,
    /// Number of partitions that cannot be scrubbed now because a replica is unavailable.
    pub incomplete: u32,
    /// The oldest last-scrub time of any partition, in Unix milliseconds; absent if a partition was
    /// never scrubbed.
    pub oldest_at: Option<u64>,
    /// Partitions whose replicas differ.
    pub differences: Vec<PartitionDifference>,
}

/// A partition whose replicas differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PartitionDifference {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// The first part of the data that differs.
    pub range: String,
    /// The nodes, grouped by identical replicas. The leader's group comes first.
    pub alike: Vec<Vec<String>>,
    /// The nodes whose replicas are outvoted. They are rebuilt automatically.
    #[serde(default)]
    pub outvoted: Vec<String>,
    /// Whether the partition has been compared since the last request for a scrub.
    #[serde(default)]
    pub is_current: bool,
}

/// The body of `POST /v1/admin/scrub`, which starts a scrub of all partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScrubRequest {}

/// The body of `POST /v1/admin/scrub/repair`, which rebuilds the differing replicas on these nodes
/// from the other replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RepairCopiesRequest {
    /// The nodes whose replicas are wrong.
    #[serde(deserialize_with = "crate::bounded::node_set")]
    #[schema(value_type = Vec<Name>)]
    pub nodes: Vec<NodeName>,
}

/// The response to `POST /v1/admin/scrub/repair`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepairCopiesAnswer {
    /// The partitions whose replicas are being replaced.
    #[schema(value_type = Vec<u32>)]
    pub partitions: Vec<PartitionId>,
}

/// The response to `GET` and `POST /v1/admin/scrub/unreadable`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UnreadableData {
    /// The partitions that are unavailable because no running replica can read some of their keys.
    pub partitions: Vec<UnreadablePartition>,
}

impl UnreadableData {
    /// Creates the response.
    #[must_use]
    pub fn new(partitions: Vec<UnreadablePartition>) -> Self {
        Self { partitions }
    }
}

/// A partition with keys that no running replica can read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UnreadablePartition {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// Descriptions of the key ranges. Only this partition's keys in them are affected.
    pub ranges: Vec<String>,
}

impl UnreadablePartition {
    /// Describes a partition.
    #[must_use]
    pub fn new(partition: PartitionId, ranges: Vec<String>) -> Self {
        Self { partition, ranges }
    }
}

/// The body of `POST /v1/admin/scrub/unreadable`, which discards the unreadable keys of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DiscardRequest {
    /// The partition whose unreadable keys are lost for good.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
}

impl DiscardRequest {
    /// Creates the request.
    #[must_use]
    pub fn new(partition: PartitionId) -> Self {
        Self { partition }
    }
}
