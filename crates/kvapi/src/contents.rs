//! Reading and writing whole partitions for backups: `/v1/admin/contents`.
//!
//! `GET` returns one line of JSON ([`PartitionHead`]) followed by the partition's records in the
//! encoding of the `backup-format` crate. The records end with their count and digest; a response
//! without this trailer is truncated. `PUT` stores records in the same encoding.

use http::HeaderName;
use placement::PartitionId;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Path of the contents endpoint.
pub const CONTENTS_PATH: &str = "/v1/admin/contents";

/// In a `GET`: return only the keys with this prefix, given in base64url. Nodes before 0.7.0 ignore it.
pub const KV_KEY_PREFIX: HeaderName = HeaderName::from_static("kv-key-prefix");

/// Maximum size of the records in one `PUT`, in bytes. The largest possible record fits.
pub const RESTORE_BYTES_MAX: usize = 20 << 20;

/// Parameters of `GET`: which partition to read, and how.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ContentsParams {
    /// The partition.
    #[param(value_type = u32)]
    pub partition: PartitionId,
    /// Read the node's local state without checking with the leader that it is up to date.
    #[serde(default)]
    pub stale: bool,
    /// Return only the count and digest of the records.
    #[serde(default)]
    pub digest: bool,
    /// Omit keys that expire before this time, in Unix milliseconds. Expired keys are always
    /// omitted.
    #[serde(default)]
    pub alive_at_ms: u64,
    /// Read rate limit in bytes per second. Values below 1 MiB count as 1 MiB.
    pub bytes_per_second: Option<u64>,
}

/// The first line of the response: the point in time at which the partition was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PartitionHead {
    /// Cluster ID.
    pub cluster: String,
    /// The responding node.
    pub node: String,
    /// The last applied index of the partition's log.
    pub index: u64,
    /// The last version that the partition had assigned.
    pub version: u64,
    /// The partition's clock, in Unix milliseconds.
    pub clock_ms: u64,
}

/// Parameters of `PUT`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RestoreParams {
    /// From now on, all keys get versions greater than this.
    #[param(maximum = 2_305_843_009_213_693_952_u64)]
    pub above: u64,
}
