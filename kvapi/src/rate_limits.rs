//! How often clients may use keys that begin alike: the bodies of `/v1/admin/rate-limits`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Base64;

/// Path of [`RateLimits`] and [`RateLimit`].
pub const RATE_LIMITS_PATH: &str = "/v1/admin/rate-limits";

/// The answer of `GET /v1/admin/rate-limits`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RateLimits {
    /// The limits, in the order of their prefixes.
    pub limits: Vec<RateLimit>,
}

/// A limit for the whole cluster, and the body of `POST /v1/admin/rate-limits`: one without numbers is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// What the limited keys begin with, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 256)]
    pub prefix: Option<String>,
    /// What the limited keys begin with in base64, if it is no text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Base64>)]
    pub prefix_b64: Option<String>,
    /// Reads per second; unlimited if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<u64>,
    /// Writes per second; unlimited if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<u64>,
}
