//! Rejects the writes of an overloaded stream without parsing them fully, at a small fraction of a write's cost.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use kvapi::headers::{KV_PARTITION, KV_SERVED_BY, KV_TIMEOUT_MS};
use kvapi::multiplex::Frame;
use kvapi::{KeyCall, KeyPath, Problem, ProblemCode};
use kvcore::Overload;
use metrics::Counter;
use placement::{Epoch, PartitionId};

use crate::frontend::rejection::overload_counter;
use crate::http::server::app::App;
use crate::http::server::extract::Deadline;
use crate::http::server::problem::RETRY_AFTER_SECONDS;
use crate::http::server::values::decimal;
use crate::observability::metrics::Operation;

/// Encodes the rejections of one stream.
pub(super) struct Shedder {
    late: EncodedRejection,
    full: EncodedRejection,
}

/// A response that is reused for all rejections with one cause.
struct EncodedRejection {
    cause: Overload,
    counter: Counter,
    epoch: Epoch,
    response: Response<Bytes>,
    /// The problem without a partition.
    problem: Bytes,
}

impl Shedder {
    pub fn new(app: &App) -> Self {
        Self {
            late: EncodedRejection::new(app, Overload::WriteQueue),
            full: EncodedRejection::new(app, Overload::StreamCalls),
        }
    }

    /// Returns the rejection of a write that would be late, or of any request if the stream is full.
    pub fn reject(&mut self, app: &App, frame: &Frame, is_full: bool) -> Option<&Response<Bytes>> {
        let Some(KeyRequest { operation, is_write, key, timeout }) = parse(&frame.head) else {
            return is_full.then(|| self.full.respond(app, None));
        };

        let timeout = Deadline::timeout(timeout, app.limits());
        let rejection = if is_write && app.service().sheds(&key, timeout) {
            &mut self.late
        } else if is_full {
            &mut self.full
        } else {
            return None;
        };

        app.metrics().http.note(operation, StatusCode::SERVICE_UNAVAILABLE, Duration::ZERO);
        let partition = app.service().view().map(|view| view.ring.partition_of(&key));
        Some(rejection.respond(app, partition))
    }
}

impl EncodedRejection {
    fn new(app: &App, cause: Overload) -> Self {
        let epoch = app.service().epoch();
        let problem = Problem::new(ProblemCode::Overloaded, cause.to_string()).with_epoch(epoch);

        let mut response = problem.to_response(RETRY_AFTER_SECONDS);
        response.headers_mut().insert(KV_SERVED_BY, app.node_name_header().clone());

        let counter = overload_counter(cause);
        Self { cause, counter, epoch, problem: response.body().clone(), response }
    }

    fn respond(&mut self, app: &App, partition: Option<PartitionId>) -> &Response<Bytes> {
        self.counter.increment(1);
        if self.epoch != app.service().epoch() {
            *self = Self::new(app, self.cause);
        }

        if let Some(number) = partition.map(|it| decimal(it.get().into())) {
            // Serializing the whole problem would cost more than the rest of the rejection.
            *self.response.body_mut() =
                [b"{\"partition\":", number.as_bytes(), b",", &self.problem[1..]].concat().into();
            self.response.headers_mut().insert(KV_PARTITION, number);
        } else {
            *self.response.body_mut() = self.problem.clone();
            self.response.headers_mut().remove(KV_PARTITION);
        }
        &self.response
    }
}

/// Returns a request's `KV-Timeout-Ms`.
pub(super) fn announced_timeout(frame: &Frame) -> Option<Duration> {
    parse(&frame.head)?.timeout
}

struct KeyRequest {
    operation: Operation,
    is_write: bool,
    key: Bytes,
    timeout: Option<Duration>,
}

/// Returns `None` for unusual requests, which take the normal path.
fn parse(head: &[u8]) -> Option<KeyRequest> {
    let mut fields = str::from_utf8(head).ok()?.split('\n');
    let method = fields.next()?.parse().ok()?;
    let is_write = matches!(method, Method::PUT | Method::POST | Method::DELETE);
    let mut target = fields.next()?.splitn(2, '?');
    let key = KeyPath::split(target.next()?).filter(|it| it.call == KeyCall::Kv)?.key().ok()?;
    let mut timeout = None;
    while let Some((name, value)) = fields.next().zip(fields.next()) {
        if KV_TIMEOUT_MS == name {
            timeout = Some(Duration::from_millis(value.parse().ok()?));
        }
    }
    Some(KeyRequest {
        operation: Operation::on_key(&method, target.next()),
        is_write,
        key,
        timeout,
    })
}
