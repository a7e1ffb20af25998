//! The most frequently read and written keys: the body of `/v1/admin/hot-keys`.

use placement::PartitionId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of [`HotKeys`].
pub const HOT_KEYS_PATH: &str = "/v1/admin/hot-keys";

/// The response to `GET /v1/admin/hot-keys`: the hottest keys of roughly the last minute, hottest
/// first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HotKeys {
    /// By reads.
    pub reads: Vec<HotKey>,
    /// By writes.
    pub writes: Vec<HotKey>,
    /// By bytes read and written.
    pub bytes: Vec<HotKey>,
    /// Nodes that did not respond. Their traffic is not included.
    pub silent: Vec<String>,
}

/// The load on one key. Both `key` and `key_b64` are absent if the request's token may not read the
/// key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HotKey {
    /// The key, if it is valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, if it is not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    /// The key's partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// Lower bound of the reads, writes or bytes per second.
    pub per_second: f64,
    /// Upper bound of the same rate. Rarely used keys are not counted individually.
    pub at_most: f64,
}
