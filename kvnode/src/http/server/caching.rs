//! Tells caches and clients what they may do with the response to a read (RFC 9111).
//!
//! Without `Cache-Control`, a cache may reuse a 200 or a 404 for as long as it likes. Responses to
//! other methods, and the frames of a multiplexed stream, are never cached.

use axum::response::Response;
use http::StatusCode;
use http::header::{ACCEPT_RANGES, CACHE_CONTROL, HeaderValue};

/// If a key was found, lets caches keep its value, provided that they check its version for each use.
pub fn describe_value(response: &mut Response) {
    if response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED {
        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, const { HeaderValue::from_static("no-cache") });
        headers.insert(ACCEPT_RANGES, const { HeaderValue::from_static("bytes") });
    }
}

/// Forbids caching, unless the response has its own rule.
pub fn forbid_by_default(response: &mut Response) {
    let rule = response.headers_mut().entry(CACHE_CONTROL);
    rule.or_insert_with(|| HeaderValue::from_static("no-store"));
}
