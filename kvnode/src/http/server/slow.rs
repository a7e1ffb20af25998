//! Describes a slow HTTP request for the [slow log](crate::observability::clients::slow).

use std::net::SocketAddr;
use std::time::Instant;

use axum::response::Response;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderValue};
use hyper::body::Body;
use kvapi::headers::{KV_PARTITION, KV_SERVED_BY};

use super::app::App;
use crate::frontend::auth::Caller;
use crate::observability::clients::slow::SlowEntry;
use crate::observability::clients::trace::Trace;

/// What the log needs of a request whose headers the handler consumes.
pub struct RequestInfo {
    pub caller: Caller,
    pub address: Option<SocketAddr>,
    traceparent: Option<HeaderValue>,
    bytes: Option<u64>,
}

impl RequestInfo {
    pub fn new(headers: &HeaderMap, caller: Caller, address: Option<SocketAddr>) -> Self {
        let bytes =
            headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        Self { caller, address, traceparent: headers.get("traceparent").cloned(), bytes }
    }

    pub fn log_if_slow(
        &self,
        app: &App,
        operation: &str,
        started: Instant,
        trace: &Trace,
        response: &Response,
    ) {
        let took = trace.received_at.unwrap_or(started).elapsed();
        if took < app.limits().slow_request {
            return;
        }

        let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
        app.activity().slow.record(|| SlowEntry {
            trace_id: self.traceparent.as_ref().and_then(trace_id).map(str::to_owned),
            status: Some(response.status().as_u16()),
            bytes: self.bytes.filter(|bytes| *bytes > 0).or(response.body().size_hint().exact()),
            partition: header(KV_PARTITION).and_then(|number| number.parse().ok()),
            served_by: header(KV_SERVED_BY).map(str::to_owned),
            ..SlowEntry::new(operation.to_owned(), took, trace)
                .sent_by(self.caller.name(), self.address)
        });
    }
}

/// Parses `VERSION-TRACE-PARENT-FLAGS` (W3C Trace Context). An invalid ID is ignored, so no other text
/// reaches the log.
fn trace_id(traceparent: &HeaderValue) -> Option<&str> {
    let id = traceparent.to_str().ok()?.split('-').nth(1)?;
    let is_hex =
        id.len() == 32 && id.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    (is_hex && id.bytes().any(|digit| digit != b'0')).then_some(id)
}
