//! Limits what HTTP/2 streams hold, for the whole node and for each connection.
//!
//! An HTTP/1 connection has one request at a time, so the limit on connections is enough for it.

use std::time::{Duration, Instant};

use axum::body::Body;
use axum::response::Response;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper::body::Body as _;

use super::app::App;
use super::request_memory::Waiters;
use super::responses::with_share;
use crate::frontend::limits::ClientLimits;
use crate::runtime::memory::{Permit, Pool};

/// Some clients fail the requests beyond a connection's limit, instead of queueing them.
const STREAMS_MIN: u32 = 320;
const STREAMS_MAX: u32 = 1024;
/// A connection gets one stream for this much of the request buffer. The limit on streams is the
/// only back-pressure on interleaved uploads, and values of 64 KiB must fit on all streams at once.
const BUFFER_BYTES_PER_STREAM: usize = 100 << 10;

/// Approximate memory of a stream whose rejection is delayed.
const DELAYED_BYTES: usize = 4 << 10;
/// Approximate memory of a stream whose response is not sent yet, without the body.
const UNSENT_BYTES: usize = 2 << 10;
/// Every connection may have this many unsent responses.
const UNSENT_ALLOWED: usize = 8;
/// While memory is scarce, a connection with more unsent responses must send one this often.
const UNSENT_TIME_MAX: Duration = Duration::from_secs(1);

/// The limits of a node, or of one of its connections.
#[derive(Clone, Debug)]
pub struct StreamLimits {
    pub waiters: Waiters,
    delayed: Pool,
    unsent: Pool,
}

/// Detects a client that leaves many small responses unread. The response buffer counts only their
/// bodies, and rejections would stay unread too.
#[derive(Debug)]
pub struct UnsentResponses {
    of_node: Pool,
    of_connection: Pool,
    /// The count at the last check, and when it last changed.
    count: usize,
    changed_at: Instant,
}

/// Returns the maximum number of concurrent requests on one connection.
pub fn streams_max(limits: &ClientLimits) -> u32 {
    let streams = limits.request_buffer_bytes / BUFFER_BYTES_PER_STREAM;
    u32::try_from(streams).unwrap_or(STREAMS_MAX).clamp(STREAMS_MIN, STREAMS_MAX)
}

impl StreamLimits {
    pub fn of_node(app: &App) -> Self {
        let responses = &app.quotas().responses;
        let connections = app.read_buffers();

        Self {
            waiters: Waiters::of_node(app.limits()),
            delayed: responses.child(responses.limit() / 2),
            unsent: connections.child(connections.limit()),
        }
    }

    pub fn of_connection(&self, limits: &ClientLimits) -> Self {
        // With all its streams taken, a client would queue its requests until they are late.
        let delayed_max = streams_max(limits) as usize / 2;

        Self {
            waiters: self.waiters.of_connection(),
            delayed: self.delayed.child(delayed_max * DELAYED_BYTES),
            unsent: self.unsent.child(self.unsent.limit()),
        }
    }

    /// Returns `None` if a rejection must be sent immediately.
    pub fn try_delay(&self) -> Option<Permit> {
        self.delayed.take(DELAYED_BYTES)
    }

    /// Counts a response until its body is written. Streamed responses have limits of their own.
    pub fn count_until_sent(&self, response: &mut Response) {
        let body = response.body_mut();
        if body.size_hint().exact().is_none() || body.is_end_stream() {
            return;
        }

        let collected = body.collect().now_or_never().and_then(Result::ok);
        let bytes = collected.expect("a body of known length is in memory").to_bytes();
        *body = Body::from(with_share(bytes, self.unsent.charge(UNSENT_BYTES)));
    }
}

impl UnsentResponses {
    pub fn new(of_node: &StreamLimits, of_connection: &StreamLimits) -> Self {
        Self {
            of_node: of_node.unsent.clone(),
            of_connection: of_connection.unsent.clone(),
            count: 0,
            changed_at: Instant::now(),
        }
    }

    /// Returns whether to close the connection. Call it after writing all that the client accepts.
    pub fn check_stalled(&mut self) -> bool {
        let count = self.current_count();
        if count != self.count {
            self.count = count;
            self.changed_at = Instant::now();
        }

        count > UNSENT_ALLOWED
            && self.of_node.is_half_full()
            && (self.of_node.is_full() || self.changed_at.elapsed() > UNSENT_TIME_MAX)
    }

    /// Returns whether there are new responses that must not wait for the connection's next turn.
    pub fn are_urgent(&self) -> bool {
        self.of_node.is_half_full() && self.current_count() > self.count
    }

    fn current_count(&self) -> usize {
        self.of_connection.used() / UNSENT_BYTES
    }
}
