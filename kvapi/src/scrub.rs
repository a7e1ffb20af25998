//! Comparing the copies of all partitions: the bodies of `/v1/admin/scrub`.

use placement::{NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`ScrubStatus`] and [`ScrubRequest`].
pub const SCRUB_PATH: &str = "/v1/admin/scrub";
/// Path of [`RepairCopiesRequest`].
pub const REPAIR_COPIES_PATH: &str = "/v1/admin/scrub/repair";

/// The answer of `GET` and `POST /v1/admin/scrub`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScrubStatus {
    /// Milliseconds after which the copies of a partition are compared again; 0 for on order only.
    pub every_ms: u64,
    /// When all copies were last ordered to be compared, in unix milliseconds.
    pub ordered_at: Option<u64>,
    /// Partitions of the cluster.
    pub partitions: u32,
    /// Partitions whose copies were compared since that order, or ever if there was none.
    pub compared: u32,
    /// Partitions that cannot be compared now, since not all of their copies are available.
    pub incomplete: u32,
    /// When the partition was compared that waits longest, in unix milliseconds; none if one never was.
    pub oldest_at: Option<u64>,
    /// Partitions whose copies are not alike.
    pub differences: Vec<PartitionDifference>,
}

/// A partition whose copies are not alike.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PartitionDifference {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// The first part of the data that differs.
    pub range: String,
    /// The nodes whose copies are alike, the leader's first.
    pub alike: Vec<Vec<String>>,
}

/// The body of `POST /v1/admin/scrub`: has the copies of all partitions compared now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScrubRequest {}

/// The body of `POST /v1/admin/scrub/repair`: has the copies on these nodes that differ from others replaced by those.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RepairCopiesRequest {
    /// The nodes whose copies are wrong.
    #[schema(value_type = Vec<Name>)]
    pub nodes: Vec<NodeName>,
}

/// The answer of `POST /v1/admin/scrub/repair`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepairCopiesAnswer {
    /// The partitions of which copies are being replaced.
    #[schema(value_type = Vec<u32>)]
    pub partitions: Vec<PartitionId>,
}
