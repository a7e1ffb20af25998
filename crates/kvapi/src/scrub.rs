//! Scrubbing, which compares the replicas of every partition: the bodies of `/v1/admin/scrub`.

use placement::{NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`ScrubStatus`] and [`ScrubRequest`].
pub const SCRUB_PATH: &str = "/v1/admin/scrub";
/// Path of [`RepairCopiesRequest`].
pub const REPAIR_COPIES_PATH: &str = "/v1/admin/scrub/repair";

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
