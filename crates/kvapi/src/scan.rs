//! `GET /v1/kv`: listing keys, page by page.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of the scan endpoint.
pub const SCAN_PATH: &str = "/v1/kv";
/// Maximum number of keys per page.
pub const PAGE_KEYS_MAX: u32 = 1000;
/// Default number of keys per page.
pub const PAGE_KEYS_DEFAULT: u32 = 100;
/// Maximum size of the keys and values in a page, in bytes. A larger value gets a page of its own.
pub const PAGE_BYTES_MAX: u32 = 4 << 20;

/// The scan order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ScanOrder {
    /// Sorted by key.
    #[default]
    Key,
    /// One partition after another. This is cheaper, and suits full scans.
    Partition,
}

/// A page of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScanPage {
    /// The keys with their values.
    pub items: Vec<ScanItem>,
    /// The last key of the page, if there may be more. To get the next page, pass it as `after`, or
    /// as `before` in a reverse scan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// `next` in base64, if it is not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_b64: Option<String>,
}

/// A key and its value. Each is text, or base64 if it is not valid UTF-8.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScanItem {
    /// The key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    /// The key's version.
    pub version: u64,
    /// The value, unless only keys were requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_b64: Option<String>,
    /// The value's media type, unless it is `application/octet-stream`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// When the value expires, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}
