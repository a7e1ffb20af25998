//! Request and response bodies for node maintenance, read-only mode and upgrades.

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

/// The body of `POST /v1/admin/node/maintenance`, which starts or ends maintenance. Leadership
/// moves away from a node in maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceRequest {
    /// Name of the node.
    #[schema(value_type = Name)]
    pub node: NodeName,
    /// `true` starts maintenance, and `false` ends it.
    pub on: bool,
}

/// The response to `POST /v1/admin/node/maintenance`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MaintenanceAnswer {
    /// Number of partitions that the node still leads because no other node can lead them now.
    pub leaders: u32,
}

/// The body of `POST /v1/admin/read-only`, which enables or disables read-only mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadOnlyRequest {
    /// `true` rejects client writes, and `false` accepts them again.
    pub on: bool,
    /// Milliseconds after which read-only mode ends automatically. If omitted, it lasts until it is
    /// disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
}

/// The response to `POST /v1/admin/read-only`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReadOnlyAnswer {
    /// For each partition, the version at which the mode changed. All earlier writes have lower
    /// versions.
    pub versions: Vec<u64>,
}

/// The body of `POST /v1/admin/upgrade/finish`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FinishUpgradeRequest {}

/// The response to `POST /v1/admin/upgrade/finish`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FinishUpgradeAnswer {
    /// The previous feature level.
    pub before: u8,
    /// The current feature level.
    pub feature_level: u8,
}

/// An upgrade that is not finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeStatus {
    /// Nodes that run an older version than the responding node, or do not respond.
    #[schema(value_type = Vec<String>)]
    pub waiting_for: Vec<NodeName>,
}

/// Slow disks, slow links and clock changes, as the nodes have measured them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimingStatus {
    /// The cluster's election timeout in milliseconds.
    pub election_timeout_ms: u64,
    /// Descriptions of the disks and links that are too slow for the election timeout.
    pub slow: Vec<String>,
    /// A longer election timeout that suits them, in milliseconds.
    pub recommended_election_timeout_ms: Option<u64>,
    /// Descriptions of recent jumps of the nodes' clocks.
    pub clock_changes: Vec<String>,
    /// Number of partitions whose time is ahead of the nodes' clocks.
    pub partitions_ahead: u32,
    /// By how many milliseconds they are ahead, at most.
    pub partitions_ahead_ms: u64,
}

impl TimingStatus {
    /// Returns the command that sets the recommended election timeout. Its `--timeout` allows for
    /// several slow syncs.
    pub fn recommended_command(&self) -> Option<String> {
        let seconds = self.recommended_election_timeout_ms? / 1000;
        Some(format!("kvctl settings --election-timeout {seconds}s --timeout 1m"))
    }
}
