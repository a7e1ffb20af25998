//! The bodies of calls for the upkeep of a running cluster: maintenance of nodes and upgrades.

use placement::NodeName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`MaintenanceRequest`].
pub const MAINTENANCE_PATH: &str = "/v1/admin/node/maintenance";
/// Path of [`ReadOnlyRequest`].
pub const READ_ONLY_PATH: &str = "/v1/admin/read-only";
/// Path of [`FinishUpgradeRequest`].
pub const FINISH_UPGRADE_PATH: &str = "/v1/admin/upgrade/finish";

/// The body of `POST /v1/admin/node/maintenance`: keep leaderships away from a node, or no longer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceRequest {
    /// Name of the node.
    #[schema(value_type = Name)]
    pub node: NodeName,
    /// Whether it is in maintenance from now on.
    pub on: bool,
}

/// The answer of `POST /v1/admin/node/maintenance`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MaintenanceAnswer {
    /// Partitions that the node still leads, since no other node can lead them now.
    pub leaders: u32,
}

/// The body of `POST /v1/admin/read-only`: take no writes of clients, or take them again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadOnlyRequest {
    /// Whether the cluster is read-only from now on.
    pub on: bool,
    /// Milliseconds after which it takes writes again by itself; without them, somebody has to say so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
}

/// The answer of `POST /v1/admin/read-only`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReadOnlyAnswer {
    /// For each partition the version since when: all writes that took effect before have lower ones.
    pub versions: Vec<u64>,
}

/// The body of `POST /v1/admin/upgrade/finish`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FinishUpgradeRequest {}

/// The answer of `POST /v1/admin/upgrade/finish`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FinishUpgradeAnswer {
    /// The feature level before.
    pub before: u8,
    /// The feature level in force now.
    pub feature_level: u8,
}

/// An upgrade that is not finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeStatus {
    /// Nodes that run an older version than the answering one, or do not answer.
    #[schema(value_type = Vec<String>)]
    pub waiting_for: Vec<NodeName>,
}
