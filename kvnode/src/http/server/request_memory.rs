//! Admits a request's headers and body to the request buffer.
//!
//! An HTTP/1 request that does not fit waits, and its data stays in the socket. The data of a
//! waiting HTTP/2 request stays in this process, and fills a part of the connection's flow control
//! window. So only a few HTTP/2 requests wait, and the others are rejected.

use std::time::Instant;

use http::Version;
use http::request::Parts;
use kvapi::KeyPath;

use super::app::App;
use super::http2::STREAM_WINDOW_BYTES;
use crate::frontend::limits::ClientLimits;
use crate::frontend::reading::BodyError;
use crate::runtime::memory::{Permit, Pool};

/// Approximate memory of an HTTP/2 request in progress, without its headers and its body.
const STREAM_BYTES: usize = 8 << 10;
/// Approximate memory of a parsed header, without its name and its value.
const HEADER_BYTES: usize = 128;

/// Limits the HTTP/2 requests that wait for memory. Dispatch attaches a connection's limit to its
/// requests.
#[derive(Clone, Debug)]
pub struct Waiters(Pool);

impl Waiters {
    /// Returns a limit at which the unread data takes at most a quarter of the request buffer's size.
    pub fn of_node(limits: &ClientLimits) -> Self {
        let count = limits.request_buffer_bytes / 4 / STREAM_WINDOW_BYTES as usize;
        Self(Pool::new(count.max(1)))
    }

    /// Returns the limit of one connection. A second waiter could fill the connection's window, and
    /// stall the requests whose memory it waits for.
    pub fn of_connection(&self) -> Self {
        Self(self.0.child(1))
    }
}

/// Returns the memory of an HTTP/2 request without its body. For HTTP/1, the limit on connections
/// bounds this memory.
pub fn stream_bytes(head: &Parts) -> usize {
    let target_bytes = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let header_bytes =
        head.headers.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());

    STREAM_BYTES + target_bytes + header_bytes.sum::<usize>()
}

/// Admits `bytes` for a request that holds no large permit, waiting for up to the request timeout.
pub async fn admit(app: &App, head: &Parts, bytes: usize) -> Result<Permit, BodyError> {
    let quota = &app.quotas_of(&head.extensions).bodies;
    let mut share = quota.empty_permit();
    if try_grow(app, head, &mut share, bytes) {
        return Ok(share);
    }

    let waiter = head.extensions.get().and_then(|Waiters(waiters)| waiters.take(1));
    if head.version == Version::HTTP_2 && waiter.is_none() {
        return Err(BodyError::Overloaded);
    }

    let deadline = Instant::now() + app.limits().request_timeout;
    quota.admit(bytes, deadline).await.ok_or(BodyError::Overloaded)
}

/// Grows a request's share to at least `bytes`, if that needs no waiting.
pub fn try_grow(app: &App, head: &Parts, share: &mut Permit, bytes: usize) -> bool {
    if bytes <= share.bytes() || share.try_resize(bytes) {
        return true;
    }

    // A single write does not wait behind the bodies of queued bulk work.
    if KeyPath::split(head.uri.path()).is_some() && app.admission().waiting() > 0 {
        return share.overdraw_to(bytes);
    }

    // Few HTTP/2 requests can queue. So they may pass the queue, and overdraw their client's quota
    // while the node has free memory.
    let of_node = &app.quotas().bodies;
    head.version == Version::HTTP_2
        && of_node.used() + bytes <= of_node.limit() + share.bytes()
        && share.overdraw_to(bytes)
}
