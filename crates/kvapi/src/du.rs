//! What fills the disks: `/v1/admin/du`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of [`DiskUsageRequest`].
pub const DU_PATH: &str = "/v1/admin/du";
/// How long the nodes may take. They work slowly while clients keep their disks busy.
pub const DU_TIMEOUT: Duration = Duration::from_secs(120);

/// The body of `POST /v1/admin/du`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DiskUsageRequest {
    /// Only keys with this prefix.
    pub prefix: Option<String>,
    /// The prefix in base64.
    pub prefix_b64: Option<String>,
    /// Each of these ASCII characters ends a group's name. The default is `/:`.
    pub separators: Option<String>,
    /// Group the keys by their tags instead.
    pub by_tag: bool,
    /// The number of groups. The default is 20.
    pub limit: Option<u16>,
}

/// The response to `POST /v1/admin/du`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DiskUsage {
    /// All keys with the prefix.
    pub total: KeyGroup,
    /// The largest groups, in order. The keys without a separator or tag have the empty name.
    pub groups: Vec<KeyGroup>,
    /// The largest keys that were read, in order.
    pub largest_keys: Vec<LargeKey>,
    /// Whether the figures come from samples.
    pub estimated: bool,
    /// The number of partitions that are left out, because no node has reported on them.
    pub partitions_missing: u32,
    /// The number of partitions without a leader, whose latest writes may be left out.
    pub partitions_stale: u32,
    /// The nodes that did not respond.
    pub silent: Vec<String>,
    /// The disks of the nodes that responded. Empty unless the token has the `view` scope.
    pub nodes: Vec<NodeDisk>,
}

/// The sum of some keys, before compression and replication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct KeyGroup {
    /// The prefix or the tag, if it is UTF-8.
    pub name: Option<String>,
    /// Otherwise, the same in base64.
    pub name_b64: Option<String>,
    /// The number of keys.
    pub keys: u64,
    /// The bytes of the keys, their values and their metadata.
    pub bytes: u64,
    /// The part of `bytes` that never expires.
    pub bytes_without_ttl: u64,
}

/// One of the largest keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LargeKey {
    /// The key, if it is UTF-8.
    pub key: Option<String>,
    /// Otherwise, the key in base64.
    pub key_b64: Option<String>,
    /// As in [`KeyGroup::bytes`].
    pub bytes: u64,
}

/// Estimates of the bytes on a node's disk, whatever the prefix. Recent writes count in `log` too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeDisk {
    /// The node's name.
    pub node: String,
    /// All files in the data directory.
    pub total: u64,
    /// Clients' data, compressed.
    pub data: u64,
    /// Replicas that the ring does not assign to the node: in their grace period, or still arriving.
    pub extra_replicas: u64,
    /// The Raft logs and the write-ahead log.
    pub log: u64,
    /// Changes that are kept for watches and backups.
    pub events: u64,
    /// Idempotency records.
    pub idempotency: u64,
    /// The index of all TTLs and idempotency windows.
    pub expiry_index: u64,
    /// Overwritten and deleted data that awaits a compaction.
    pub garbage: u64,
}
