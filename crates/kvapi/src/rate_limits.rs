//! Rate limits by key prefix: the bodies of `/v1/admin/rate-limits`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Base64;

/// Path of [`RateLimits`] and [`RateLimit`].
pub const RATE_LIMITS_PATH: &str = "/v1/admin/rate-limits";

/// The response to `GET /v1/admin/rate-limits`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RateLimits {
    /// The limits, sorted by prefix.
    pub limits: Vec<RateLimit>,
}

/// A cluster-wide rate limit, and the body of `POST /v1/admin/rate-limits`. Omit both `reads` and
/// `writes` to remove the limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The key prefix, if it is valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 256)]
    pub prefix: Option<String>,
    /// The key prefix in base64, if it is not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Base64>)]
    pub prefix_b64: Option<String>,
    /// Reads per second; unlimited if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<u64>,
    /// Writes per second; unlimited if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<u64>,
}
