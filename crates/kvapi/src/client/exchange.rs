//! A single attempt: sends a request once, and reports whether it may have reached the node.

use std::error::Error as _;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use tokio::time::{Instant, timeout, timeout_at};

use super::activity::Refusal;
use super::pool::{Connection, NodePool, NotSent, Pools, Sender};
use super::timeouts::Timeouts;
use crate::headers::{CONTENT_TYPE_PROBLEM, KV_RING_EPOCH};
use crate::multiplex::PART_BYTES_MAX;

/// Maximum size of a response body. It exceeds the largest value and any ring document.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of connections to try for one request, if the node has already closed them.
const STALE_CONNECTIONS_MAX: usize = 8;

/// The result of one attempt.
#[derive(Debug)]
pub(super) enum Exchange {
    /// The node responded.
    Responded(Response<Bytes>),
    /// No byte of the request was sent.
    NotSent(NotSent),
    /// The request may have been sent, in part or in full, but no complete response arrived.
    Broken(String),
}

impl Exchange {
    pub fn into_result(self) -> Result<Response<Bytes>, String> {
        match self {
            Self::Responded(response) => Ok(response),
            Self::NotSent(NotSent { reason, .. }) | Self::Broken(reason) => Err(reason),
        }
    }

    /// Treats a proxy that has lost its node like a broken connection. The node may have executed the
    /// request.
    pub fn unless_gateway_error(self, pool: &NodePool) -> Self {
        if let Self::Responded(response) = &self
            && (502..=504).contains(&response.status().as_u16())
            && !response.headers().contains_key(KV_RING_EPOCH)
            && response.headers().get(CONTENT_TYPE).is_none_or(|it| it != CONTENT_TYPE_PROBLEM)
        {
            pool.activity.set_refusal(Some(Refusal::BehindProxy));
            return Self::Broken(pool.describe(format!("a proxy returned {}", response.status())));
        }
        self
    }

    /// Ends an attempt that has not got its turn in time.
    pub fn still_queued(pool: &NodePool, timeouts: &Timeouts) -> Self {
        pool.activity.record_timeout(timeouts.began);
        Self::NotSent(pool.not_sent("timed out before the request could be sent"))
    }

    /// Ends an attempt that has not got its response in time.
    pub fn timed_out(pool: &NodePool, timeouts: &Timeouts) -> Self {
        pool.activity.record_timeout(timeouts.began);
        if timeouts.began.elapsed() >= pool.silence_max() {
            pool.close_idle();
        }
        Self::Broken(pool.describe("no response before the deadline"))
    }
}

/// Like [`exchange`], but within the client's limits. The response is expected to have
/// `response_bytes` bytes.
pub(super) async fn exchange_in_turn(
    pools: &Pools,
    pool: &NodePool,
    request: &Request<Bytes>,
    response_bytes: usize,
    timeouts: &Timeouts,
) -> Exchange {
    let turn = pin!(pool.limits.acquire(request.body().len().max(response_bytes)));
    let Some(mut turn) = timeouts.run(turn, || timeouts.turn_due(pool, &pool.activity)).await
    else {
        return Exchange::still_queued(pool, timeouts);
    };

    let mut exchange = pin!(try_connections(pool, request, timeouts, || pools.make_room()));
    if !turn.has_bytes() {
        return exchange.await;
    }

    let began = Instant::now();
    let bytes = pool.limits.bytes_in_flight();
    let result = match timeout(pool.limits.stall_timeout(), &mut exchange).await {
        Ok(result) => result,
        Err(_) => {
            turn.release_bytes();
            exchange.await
        }
    };

    if let Exchange::Responded(response) = &result
        && response.status().is_success()
        && request.body().len().max(response.body().len()) > PART_BYTES_MAX
    {
        pool.limits.record_transfer(bytes, began.elapsed());
    }
    result
}

/// Sends a request over an idle or a new connection, and reads the whole response.
pub(super) async fn exchange(
    pool: &NodePool,
    request: &Request<Bytes>,
    timeouts: &Timeouts,
) -> Exchange {
    try_connections(pool, request, timeouts, || ()).await
}

async fn try_connections(
    pool: &NodePool,
    request: &Request<Bytes>,
    timeouts: &Timeouts,
    before_dial: impl Fn(),
) -> Exchange {
    let is_large = request.body().len() > PART_BYTES_MAX;
    for _ in 0..STALE_CONNECTIONS_MAX {
        let mut connection = match pool.take_idle() {
            Some(connection) => connection,
            None => {
                before_dial();
                let connect_by = timeouts.send_by();
                let dial = Box::pin(pool.dial(Arc::default(), timeouts.stretch));
                match timeout_at(connect_by, dial).await {
                    Ok(Ok(connection)) => connection,
                    Ok(Err(error)) => return Exchange::NotSent(error),
                    Err(_) => return Exchange::NotSent(pool.not_sent("connection timed out")),
                }
            }
        };

        let Connection { sender, activity, .. } = &mut connection;
        if !matches!(timeout_at(timeouts.send_by(), sender.ready()).await, Ok(Ok(()))) {
            continue;
        }

        let mut request = outgoing(pool, request);
        let sent_at = Instant::now();
        timeouts.update_header(request.headers_mut(), sent_at);
        let due = || timeouts.response_due(pool, activity, sent_at);
        let result = timeouts.run(pin!(send(sender, request)), due).await;

        match result {
            Some(Ok(None)) => {}
            Some(Ok(Some(response))) => {
                pool.activity.record_response(sent_at);
                // After an early rejection, the connection may be stuck with the rest of the body.
                if response.status().is_success() || !is_large || connection.sender.is_ready() {
                    pool.release(connection, sent_at);
                }
                return Exchange::Responded(response);
            }
            Some(Err(reason)) => return Exchange::Broken(pool.describe(reason)),
            None => return Exchange::timed_out(pool, timeouts),
        }
    }

    Exchange::NotSent(pool.not_sent("the node closes new connections immediately"))
}

/// Returns `None` if the connection was closed before any byte was sent.
async fn send(
    sender: &mut Sender,
    request: Request<Full<Bytes>>,
) -> Result<Option<Response<Bytes>>, String> {
    let (head, body) = match sender.try_send_request(request).await {
        Ok(response) => response.into_parts(),
        // hyper returns the request only if it was never written to the connection.
        Err(error) if error.message().is_some() => return Ok(None),
        Err(error) => return Err(root_cause(error.error())),
    };
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| format!("the response was interrupted: {error}"))?;
    Ok(Some(Response::from_parts(head, body.to_bytes())))
}

fn outgoing(pool: &NodePool, request: &Request<Bytes>) -> Request<Full<Bytes>> {
    let mut cloned = Request::new(Full::new(request.body().clone()));
    *cloned.method_mut() = request.method().clone();
    *cloned.uri_mut() = request.uri().clone();
    *cloned.headers_mut() = request.headers().clone();
    // A proxy may pass the request on as HTTP/1.0, where an empty body needs its length too.
    if request.body().is_empty() && matches!(*request.method(), Method::PUT | Method::POST) {
        cloned.headers_mut().insert(CONTENT_LENGTH, 0.into());
    }
    pool.add_headers(cloned.headers_mut());
    cloned
}

fn root_cause(error: &hyper::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}
