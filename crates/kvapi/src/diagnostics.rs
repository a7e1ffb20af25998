//! Slow requests and log levels: `/v1/admin/slow` and `/v1/admin/log-level`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of [`SlowRequests`].
pub const SLOW_PATH: &str = "/v1/admin/slow";
/// Path of [`LogLevels`] and [`LogLevelRequest`].
pub const LOG_LEVEL_PATH: &str = "/v1/admin/log-level";
/// Stands for each node's configured log level.
pub const LOG_LEVEL_RESET: &str = "reset";

/// The response to `GET /v1/admin/slow`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SlowRequests {
    /// Newest first.
    pub requests: Vec<SlowRequest>,
    /// The cluster's time, in Unix milliseconds.
    pub now_ms: u64,
    /// The responding node's `slow_request_threshold`.
    pub threshold_ms: u64,
    /// The nodes that did not respond.
    pub silent: Vec<String>,
}

/// A request that has reached its node's threshold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SlowRequest {
    /// When it ended, in Unix milliseconds.
    pub at_ms: u64,
    /// The node that received it.
    pub node: String,
    /// Such as `PUT`, `txn` or `redis SET`.
    pub operation: String,
    /// The number of operations or pipelined commands that ran together.
    pub operations: u64,
    /// The latency, without the upload.
    pub took_ms: u64,
    /// Where the time went. Later releases may add phases.
    pub phases_ms: BTreeMap<String, u64>,
    /// The HTTP status.
    pub status: Option<u16>,
    /// The name of the client's token.
    pub token: Option<String>,
    /// The address of the client, or of its proxy.
    pub client: Option<String>,
    /// The trace ID in the `traceparent` header.
    pub trace_id: Option<String>,
    /// Up to 256 bytes of the first key or of the listed prefix, if they are UTF-8.
    pub key: Option<String>,
    /// Otherwise, the same bytes in base64.
    pub key_b64: Option<String>,
    /// Whether there is a key that the token may not read.
    pub key_hidden: bool,
    /// The slow requests right after this one that the node has left out, because it records at most ten a second.
    pub omitted: u64,
}

/// The body of `POST /v1/admin/log-level`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LogLevelRequest {
    /// A value of the setting `log_level`, or `reset`.
    pub level: String,
    /// The names of the nodes. The default is all nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
}

/// The response of `/v1/admin/log-level`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LogLevels {
    /// The level of each node, by name.
    pub levels: BTreeMap<String, String>,
    /// The nodes that did not respond.
    pub silent: Vec<String>,
}
