//! The settings of a cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response to `GET /v1/admin/settings`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterSettings {
    /// Transfer rate limit into and out of each node, in bytes per second; 0 pauses transfers.
    pub copy_bytes_per_second: u64,
    /// Maximum number of concurrent transfers to a node, and from a node.
    pub moves_per_node: u32,
    /// The grace period in milliseconds: how long old owners keep replicating after a cut-over.
    pub grace_ms: u64,
    /// Milliseconds that a node must be down before its replicas are rebuilt on other nodes; 0
    /// disables automatic repair.
    #[serde(default)]
    pub repair_after_ms: u64,
    /// Number of voters in the membership service, if there are enough nodes: 3 or 5.
    #[serde(default)]
    pub membership_voters: u32,
    /// Milliseconds between scrubs of a partition; 0 disables periodic scrubs.
    #[serde(default)]
    pub scrub_every_ms: u64,
    /// Milliseconds without a leader after which a replica starts an election.
    #[serde(default)]
    pub election_timeout_ms: u64,
    /// Whether Redis clients can select the databases 1 to 15.
    #[serde(default)]
    pub redis_databases: bool,
    /// Whether leaders serve linearizable reads under a lease, without asking a majority.
    #[serde(default)]
    pub read_leases: bool,
}

/// The body of `POST /v1/admin/settings`. Omitted settings are unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingsRequest {
    /// Transfer rate limit per node, in bytes per second.
    #[serde(default)]
    pub copy_bytes_per_second: Option<u64>,
    /// Maximum number of concurrent transfers to a node, and from a node.
    #[serde(default)]
    #[schema(minimum = 1)]
    pub moves_per_node: Option<u32>,
    /// The grace period in milliseconds: how long old owners keep replicating after a cut-over.
    #[serde(default)]
    #[schema(maximum = 3_153_600_000_000_u64)]
    pub grace_ms: Option<u64>,
    /// Milliseconds that a node must be down before its replicas are rebuilt on other nodes: at
    /// least 1000, or 0 to disable automatic repair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 3_153_600_000_000_u64)]
    pub repair_after_ms: Option<u64>,
    /// Number of voters in the membership service, if there are enough nodes: 3 or 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 3, maximum = 5)]
    pub membership_voters: Option<u32>,
    /// Milliseconds between scrubs of a partition: at least one minute, or 0 to disable periodic
    /// scrubs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 3_153_600_000_000_u64)]
    pub scrub_every_ms: Option<u64>,
    /// Milliseconds without a leader after which a replica starts an election. Heartbeats, leases
    /// and failure detection scale with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 800, maximum = 20_000)]
    pub election_timeout_ms: Option<u64>,
    /// Enable the Redis databases 1 to 15, permanently. No key may start with `redis-db/N/` yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enable_redis_databases: bool,
    /// Serve linearizable reads under a lease, which saves a round trip. Enable it only if no
    /// machine is ever paused together with its clocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_leases: Option<bool>,
}
