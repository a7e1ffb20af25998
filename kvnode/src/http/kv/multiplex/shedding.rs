//! Rejects the writes of an overloaded stream without parsing them fully, at a small fraction of a write's cost.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use kvapi::headers::KV_TIMEOUT_MS;
use kvapi::multiplex::Frame;
use kvapi::{KeyCall, KeyPath};
use placement::Epoch;

use crate::frontend::rejection::request_rejection;
use crate::http::server::app::App;
use crate::http::server::extract::Deadline;
use crate::http::server::problem::RETRY_AFTER_SECONDS;
use crate::observability::metrics::Operation;
use crate::rpc::error::RequestError;

/// The response that all shed writes of a stream share.
pub(super) struct ShedResponse(Epoch, Response<Bytes>);

impl ShedResponse {
    pub fn new(app: &App) -> Self {
        let (epoch, problem) = (
            app.service().epoch(),
            request_rejection(RequestError::Overloaded, None).into_problem(),
        );
        Self(epoch, problem.with_epoch(epoch).to_response(RETRY_AFTER_SECONDS))
    }

    pub fn get(&mut self, app: &App) -> &Response<Bytes> {
        if self.0 != app.service().epoch() {
            *self = Self::new(app);
        }
        &self.1
    }
}

/// Returns whether to reject a request, and counts it. Unusual requests take the normal path.
pub(super) fn sheds(app: &App, frame: &Frame) -> bool {
    let Some((operation, key, timeout)) = parse_write(&frame.head) else { return false };
    let sheds = app.service().sheds(&key, Deadline::timeout(timeout, app.limits()));
    if sheds {
        app.metrics().http.note(operation, StatusCode::SERVICE_UNAVAILABLE, Duration::ZERO);
    }
    sheds
}

fn parse_write(head: &[u8]) -> Option<(Operation, Bytes, Option<Duration>)> {
    let mut fields = str::from_utf8(head).ok()?.split('\n');
    let method = fields
        .next()?
        .parse()
        .ok()
        .filter(|it| matches!(*it, Method::PUT | Method::POST | Method::DELETE))?;
    let mut target = fields.next()?.splitn(2, '?');
    let key = KeyPath::split(target.next()?).filter(|it| it.call == KeyCall::Kv)?.key().ok()?;
    let mut timeout = None;
    while let Some((name, value)) = fields.next().zip(fields.next()) {
        if KV_TIMEOUT_MS == name {
            timeout = Some(Duration::from_millis(value.parse().ok()?));
        }
    }
    Some((Operation::on_key(&method, target.next()), key, timeout))
}
