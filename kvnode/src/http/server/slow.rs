//! Describes a slow HTTP request for the [slow log](crate::observability::clients::slow).

use std::net::SocketAddr;
use std::time::Instant;

use axum::response::Response;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Uri};
use hyper::body::Body;
use kvapi::KeyPath;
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

/// Logs a slow read if it is dropped before its end. HTTP/2 does that when the client gives up.
pub struct CancellableRead<'a> {
    app: &'a App,
    request: RequestInfo,
    uri: Uri,
    /// `None` once the read has a response.
    started: Option<Instant>,
}

impl<'a> CancellableRead<'a> {
    pub fn new(app: &'a App, head: &Parts, request: RequestInfo, started: Instant) -> Self {
        Self { app, request, uri: head.uri.clone(), started: Some(started) }
    }

    pub fn finish(mut self) {
        self.started = None;
    }
}

impl Drop for CancellableRead<'_> {
    fn drop(&mut self) {
        let took = self.started.map(|started| started.elapsed());
        let Some(took) = took.filter(|took| *took >= self.app.limits().slow_request) else {
            return;
        };

        let mut trace = Trace::default();
        let operation = match KeyPath::split(self.uri.path()) {
            Some(path) => {
                trace.key = path.key().ok();
                "GET"
            }
            None if self.uri.path() == "/v1/kv" => "scan",
            None => return,
        };

        let RequestInfo { caller, address, traceparent, .. } = &self.request;
        self.app.activity().slow.record(|| SlowEntry {
            phases: vec![("cancelled".to_owned(), took)],
            trace_id: traceparent.as_ref().and_then(trace_id).map(str::to_owned),
            ..SlowEntry::new(operation.to_owned(), took, &trace).sent_by(caller.name(), *address)
        });
    }
}

/// Parses `VERSION-TRACE-PARENT-FLAGS` (W3C Trace Context). An invalid header is ignored, so no other text
/// reaches the log.
fn trace_id(traceparent: &HeaderValue) -> Option<&str> {
    let fields: Vec<_> = traceparent.to_str().ok()?.splitn(5, '-').collect();
    let [version, id, parent, flags, ..] = fields[..] else { return None };

    let is_hex = |(field, length): (&str, usize)| {
        field.len() == length
            && field.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    };
    let is_well_formed = [(version, 2), (id, 32), (parent, 16), (flags, 2)].into_iter().all(is_hex);
    (is_well_formed && version != "ff" && id.bytes().any(|digit| digit != b'0')).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_header_has_a_trace_id() {
        let id = "4bf92f3577b34da6a3ce929d0e0e4736";
        let has_id =
            |pattern: &str| trace_id(&pattern.replace("ID", id).parse().unwrap()) == Some(id);

        assert!(has_id("00-ID-00f067aa0ba902b7-01") && has_id("01-ID-00f067aa0ba902b7-01-more"));
        assert!(!has_id("ff-ID-00f067aa0ba902b7-01") && !has_id("00-ID-zz"));
    }
}
