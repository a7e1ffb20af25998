//! A single attempt: sends a request once, and reports whether it may have reached the node.

use std::error::Error as _;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use tokio::time::{Instant, timeout_at};

use super::pool::{Connection, NodePool};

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
    NotSent(String),
    /// The request may have been sent, in part or in full, but no complete response arrived.
    Broken(String),
}

/// Sends a request over an idle or a new connection, and reads the whole response.
pub(super) async fn exchange(
    pool: &NodePool,
    request: &Request<Bytes>,
    connect_timeout: Duration,
    deadline: Instant,
) -> Exchange {
    for _ in 0..STALE_CONNECTIONS_MAX {
        let connection = match pool.take_idle() {
            Some(connection) => connection,
            None => {
                let left = deadline.saturating_duration_since(Instant::now());
                match pool.dial(connect_timeout.min(left)).await {
                    Ok(connection) => connection,
                    Err(reason) => return Exchange::NotSent(reason),
                }
            }
        };
        match send(pool, connection, request, deadline).await {
            Some(result) => return result,
            None => continue,
        }
    }
    Exchange::NotSent(format!("{}: the node closes new connections immediately", pool.authority()))
}

/// Sends a request over one connection. Returns `None` if the connection was closed before any byte
/// was sent.
async fn send(
    pool: &NodePool,
    mut connection: Connection,
    request: &Request<Bytes>,
    deadline: Instant,
) -> Option<Exchange> {
    let ready = connection.ready();
    if !matches!(timeout_at(deadline, ready).await, Ok(Ok(()))) {
        return None;
    }
    let response =
        match timeout_at(deadline, connection.try_send_request(outgoing(pool, request))).await {
            Ok(Ok(response)) => response,
            Ok(Err(mut error)) => {
                // hyper returns the request only if it was never written to the connection.
                if error.take_message().is_some() {
                    return None;
                }
                return Some(broken(pool, &root_cause(error.error())));
            }
            Err(_) => return Some(broken(pool, "no response before the deadline")),
        };
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect();
    let body = match timeout_at(deadline, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) => {
            return Some(broken(pool, &format!("the response was interrupted: {error}")));
        }
        Err(_) => {
            return Some(broken(pool, "the response did not complete before the deadline"));
        }
    };
    pool.release(connection);
    Some(Exchange::Responded(Response::from_parts(head, body)))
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

fn broken(pool: &NodePool, reason: &str) -> Exchange {
    Exchange::Broken(format!("{}: {reason}", pool.authority()))
}

fn root_cause(error: &hyper::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}
