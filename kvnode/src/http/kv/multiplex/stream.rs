//! Executes a stream of single-key requests concurrently, and sends each response as soon as it is
//! ready.
//!
//! Each request is authenticated, handled and counted like a request of its own. One task per
//! stream polls all of its requests, so they make progress even while the client does not read.
//! That task stops reading while [`CALLS_MAX`] requests or [`BACKLOG_BYTES_MAX`] of responses are
//! pending.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt};
use http::request::Parts;
use http::{Method, Version};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use kvapi::multiplex::{CALLS_MAX, Frame, Kind, PART_BYTES_MAX, encode_control, encode_response};
use kvapi::{KeyCall, KeyPath, ProblemCode};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval_at, sleep};

use super::shedding::{Shedder, backlog_would_be_late};
use crate::frontend::accept::signaled;
use crate::frontend::auth::Caller;
use crate::frontend::limits::LARGE_RESPONSE_BYTES;
use crate::frontend::quotas::Quotas;
use crate::frontend::reading::BodyError;
use crate::frontend::rejection::{ApiError, body_rejection, reject};
use crate::http::server::app::App;
use crate::http::server::body::RequestBody;
use crate::http::server::dispatch::{KeyResponse, finish};
use crate::http::server::overload::Overloaded;
use crate::http::server::responses::with_share;
use crate::http::server::watchdog::OpenRequest;
use crate::observability::metrics::Operation;
use crate::runtime::memory::Permit;
use crate::tls::ConnectionSecurity;

/// Unsent response bytes at which a stream stops reading requests.
const BACKLOG_BYTES_MAX: usize = 256 << 10;
/// The least free space for one read.
const READ_BYTES: usize = 32 << 10;
/// Approximate memory of a request in progress, in addition to its frame.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
/// A stream ends after one to two such intervals without a request. Unlike an idle connection, it
/// cannot be closed to make room for another client.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// What dispatch passes on about the connection of a stream.
#[derive(Clone, Debug)]
pub struct StreamOrigin {
    pub security: ConnectionSecurity,
    pub address: Option<std::net::SocketAddr>,
    pub quotas: Arc<Quotas>,
}

/// What the requests of a stream share.
#[derive(Clone)]
pub(super) struct Context {
    pub app: Arc<App>,
    /// The head of the HTTP request, which has the token.
    pub head: Parts,
    pub origin: StreamOrigin,
    pub age_max: Duration,
}

/// The size of a value that needs a request of its own.
struct TooLarge(u64);

/// The unprocessed input and the unsent output of a stream.
struct Buffers<R> {
    /// `None` once the stream accepts no more requests.
    reader: Option<R>,
    input: BytesMut,
    /// The ID of the last request that was started.
    last_id: u64,
    output: BytesMut,
    /// The output's part of the response buffer.
    share: Permit,
    /// Set for a while under overload. Only then are requests checked before they are parsed.
    shed: Option<Shedder>,
}

impl Context {
    pub async fn serve(&self, reader: impl AsyncRead + Unpin, sender: mpsc::Sender<Bytes>) {
        let responses = &self.origin.quotas.responses;
        let mut buffers = Buffers {
            reader: Some(reader),
            input: BytesMut::new(),
            last_id: 0,
            output: BytesMut::new(),
            share: responses.empty_permit(),
            shed: None,
        };
        let mut calls = FuturesUnordered::new();

        let mut stopping = pin!(signaled(self.app.stopping()));
        let mut aged = pin!(sleep(self.age_max));
        let period = IDLE_INTERVAL.min(self.app.limits().idle_timeout);
        let mut ticks = interval_at(tokio::time::Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_id_at_tick = 0;

        loop {
            while buffers.has_capacity(calls.len())
                && let Some(frame) = buffers.next_request()
            {
                let Some(shed) = &mut buffers.shed else {
                    let has_backlog = calls.len() + 1 == CALLS_MAX && !buffers.input.is_empty();
                    if has_backlog && backlog_would_be_late(&self.app, &frame) {
                        buffers.shed = Some(Shedder::new(&self.app));
                    }
                    calls.push(self.execute(frame));
                    continue;
                };

                if let Some(rejection) = shed.reject(&self.app, &frame, calls.len() >= CALLS_MAX) {
                    encode_response(&mut buffers.output, frame.id, rejection);
                    self.charge_output(&mut buffers);
                    continue;
                }

                // Start the request, so that it counts in the decision on the next request.
                calls.push(self.execute(frame));
                if let Poll::Ready(Some((id, response))) =
                    poll_fn(|cx| Poll::Ready(calls.poll_next_unpin(cx))).await
                {
                    self.respond(&mut buffers, id, response);
                }
            }

            let is_open = buffers.reader.is_some();
            let has_output = !buffers.output.is_empty();
            if !is_open && !has_output && calls.is_empty() {
                return;
            }

            let may_read = buffers.has_capacity(calls.len());
            tokio::select! {
                biased;
                Some((id, response)) = calls.next() => self.respond(&mut buffers, id, response),
                permit = sender.reserve(), if has_output => {
                    let Ok(permit) = permit else { return };
                    let share = std::mem::replace(&mut buffers.share, responses.empty_permit());
                    permit.send(with_share(std::mem::take(&mut buffers.output).freeze(), share));
                }
                () = &mut stopping, if is_open => buffers.go_away("the node is shutting down"),
                () = &mut aged, if is_open => buffers.go_away("the stream has reached its maximum age"),
                _ = ticks.tick() => {
                    buffers.shed = None;
                    let had_request = buffers.last_id != last_id_at_tick;
                    last_id_at_tick = buffers.last_id;
                    match (had_request || !calls.is_empty(), is_open) {
                        (true, _) => {}
                        (false, true) => buffers.go_away("the stream is idle"),
                        (false, false) => return,
                    }
                }
                () = buffers.read(), if may_read => {}
            }
        }
    }

    /// Executes a request. Returns its ID, and its response unless the value is too large.
    async fn execute(&self, frame: Frame) -> (u64, Result<http::Response<Bytes>, TooLarge>) {
        let id = frame.id;
        let (head, mut body) = match self.handle(frame).await {
            Ok(response) => response.into_parts(),
            Err(too_large) => return (id, Err(too_large)),
        };
        // The response to a key request has at most one chunk.
        let chunk = body.frame().await.and_then(|chunk| chunk.ok()?.into_data().ok());
        (id, Ok(http::Response::from_parts(head, chunk.unwrap_or_default())))
    }

    async fn handle(&self, frame: Frame) -> Result<Response, TooLarge> {
        let app = &*self.app;
        let started = Instant::now();
        let rejected = |rejection: ApiError, method: &Method, operation| {
            Ok(finish(app, rejection.into_response(), method, operation, started))
        };
        let malformed = |detail: String| reject(ProblemCode::MalformedRequest, detail);

        let bytes = CALL_OVERHEAD_BYTES + frame.head.len() + frame.body.len();
        let (mut head, body) = match frame.into_request() {
            Ok(request) => request.into_parts(),
            Err(error) => {
                return rejected(malformed(error.to_string()), &Method::GET, Operation::Other);
            }
        };

        // As over HTTP/2, a request must not wait for memory that other requests of its stream hold.
        head.version = Version::HTTP_2;
        head.extensions.insert(Arc::clone(&self.origin.quotas));

        let Some(key) = KeyPath::split(head.uri.path()).filter(|key| key.call == KeyCall::Kv)
        else {
            let detail = "only requests for /v1/kv/{key} and /v1/kv64/{key} can be multiplexed";
            return rejected(malformed(detail.to_owned()), &head.method, Operation::Other);
        };

        let Some(_memory) = self.origin.quotas.bodies.try_admit(bytes) else {
            let operation = Operation::on_key(&head.method, head.uri.query());
            return rejected(body_rejection(BodyError::Overloaded), &head.method, operation);
        };

        // The token may have expired or been revoked since the stream was opened.
        let caller = Caller::authenticate(app, self.origin.security, &self.head).await;
        let mut body = RequestBody::buffered(body);
        let handled = KeyResponse::execute(app, &head, &mut body, key, caller, started).await;

        let response = &handled.response;
        let size = response.body().size_hint().lower();
        if head.method == Method::GET
            && response.status().is_success()
            && size > PART_BYTES_MAX as u64
        {
            // The client repeats the read, which must count only once.
            if let Ok(key) = key.key() {
                app.service().refund_read(&key);
            }
            return Err(TooLarge(size));
        }

        Ok(handled.finish(app, &head, self.origin.address))
    }

    fn respond<R>(
        &self,
        buffers: &mut Buffers<R>,
        id: u64,
        response: Result<http::Response<Bytes>, TooLarge>,
    ) {
        match response {
            Ok(response) => {
                if response.extensions().get::<Overloaded>().is_some() {
                    buffers.shed.get_or_insert_with(|| Shedder::new(&self.app));
                }
                encode_response(&mut buffers.output, id, &response);
            }
            Err(TooLarge(size)) => {
                encode_control(&mut buffers.output, Kind::TooLarge, id, &size.to_string())
            }
        }
        self.charge_output(buffers);
    }

    fn charge_output<R>(&self, buffers: &mut Buffers<R>) {
        // The request has taken effect, so its response is sent even if it does not fit. Further
        // values are then rejected when they are read.
        buffers.share.overdraw_to(buffers.output.len());
        if buffers.output.len() >= LARGE_RESPONSE_BYTES
            && let Some(request) = self.head.extensions.get::<Arc<OpenRequest>>()
        {
            request.record_large_response();
        }
    }
}

impl<R: AsyncRead + Unpin> Buffers<R> {
    fn has_capacity(&self, calls: usize) -> bool {
        // Under overload, unread requests would time out in the socket.
        self.reader.is_some()
            && (calls < CALLS_MAX || self.shed.is_some())
            && self.output.len() < BACKLOG_BYTES_MAX
    }

    /// Returns the next request that has arrived, and answers the pings before it.
    fn next_request(&mut self) -> Option<Frame> {
        let error = loop {
            match Frame::take(&mut self.input, PART_BYTES_MAX).transpose()? {
                Ok(Frame { kind: Kind::Ping, id, .. }) => {
                    encode_control(&mut self.output, Kind::Ping, id, "");
                }
                Ok(frame) if frame.kind == Kind::Request && frame.id > self.last_id => {
                    self.last_id = frame.id;
                    return Some(frame);
                }
                Ok(_) => break "expected a ping, or a request with a higher ID".to_owned(),
                Err(error) => break error.to_string(),
            }
        };
        self.go_away(&error);
        None
    }

    /// Reads more input. All complete frames must have been taken.
    async fn read(&mut self) {
        let Some(reader) = &mut self.reader else { return pending().await };
        self.input.reserve(READ_BYTES);
        match reader.read_buf(&mut self.input).await {
            Ok(0) if self.input.is_empty() => self.reader = None,
            Ok(0) | Err(_) => self.go_away("the stream is truncated or malformed"),
            Ok(_) => {}
        }
    }

    /// Stops reading, and tells the client which requests are executed.
    fn go_away(&mut self, reason: &str) {
        (self.reader, self.input) = (None, BytesMut::new());
        encode_control(&mut self.output, Kind::GoAway, self.last_id, reason);
    }
}
