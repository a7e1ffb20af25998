//! The queue of responses to one peer.
//!
//! Responding never blocks. The number of requests in flight bounds the queue, and no more requests
//! are read from a peer that does not read its responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvcore::{Overload, Rejection};
use metrics::counter;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};

use super::backlog::{Backlog, release_buffer};
use super::body::append_response;
use super::frame::{FRAME_BYTES_SOFT, FrameError, FrameKind, Sender, append_frame};
use crate::identity::local::LocalNode;
use crate::rpc::messages::PeerResponse;
use crate::runtime::memory::{Permit, Pool};

/// The most requests in flight on one connection.
const IN_FLIGHT_MAX: usize = 8192;
/// The number of queued responses at which a connection stops reading requests.
const QUEUED_MAX: usize = 2 * IN_FLIGHT_MAX;
/// A value of this size is not queued while the memory is exhausted.
const LARGE_VALUE_BYTES: usize = 32 << 10;
/// The most responses that are dequeued at a time.
const BATCH_MAX: usize = 4096;

/// A response that waits to be written: the request's ID, the response and its memory.
pub(super) type QueuedResponse = (u64, PeerResponse, Permit);

/// The response queue of one connection.
#[derive(Debug)]
pub(super) struct ResponseQueue {
    responses: mpsc::UnboundedSender<QueuedResponse>,
    in_flight: AtomicUsize,
    queued: AtomicUsize,
    backlog: Backlog,
    written: Notify,
}

impl ResponseQueue {
    pub fn new(responses: mpsc::UnboundedSender<QueuedResponse>, pool: Pool) -> Self {
        Self {
            responses,
            in_flight: AtomicUsize::new(0),
            queued: AtomicUsize::new(0),
            backlog: Backlog::new(pool),
            written: Notify::new(),
        }
    }

    /// Counts a request as in flight, and returns its responder.
    pub fn admit(self: &Arc<Self>, id: u64) -> Responder {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        Responder { id, queue: Some(Arc::clone(self)) }
    }

    /// Returns whether too many requests are in flight.
    pub fn is_overloaded(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) > IN_FLIGHT_MAX
    }

    /// Waits until the peer has read enough of its responses.
    pub async fn wait_for_capacity(&self) {
        // `Notify` keeps a notification that arrives before the wait.
        while self.queued.load(Ordering::Relaxed) >= QUEUED_MAX || self.backlog.is_full() {
            self.written.notified().await;
        }
    }

    fn push(&self, id: u64, mut response: PeerResponse) {
        // Reads from disk complete after their requests were admitted. A read can be repeated.
        let is_large_value = matches!(
            response,
            PeerResponse::Value { .. }
                | PeerResponse::Snapshots(_)
                | PeerResponse::Replies(_)
                | PeerResponse::Part(_)
                | PeerResponse::Excerpt(_)
        ) && response.size() >= LARGE_VALUE_BYTES;
        if is_large_value && self.backlog.is_overdrawn() {
            response = PeerResponse::Rejected(Rejection::Overloaded(Overload::PeerQueue));
        }
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.queued.fetch_add(1, Ordering::Relaxed);
        let queued = self.backlog.add(response.size());
        // If the connection has closed, the response is dropped.
        let _ = self.responses.send((id, response, queued));
    }
}

/// The handle for responding to one request, exactly once and from any thread.
#[derive(Debug)]
#[must_use = "every request needs a response"]
pub struct Responder {
    id: u64,
    queue: Option<Arc<ResponseQueue>>,
}

impl Responder {
    pub fn respond(mut self, response: PeerResponse) {
        if let Some(queue) = self.queue.take() {
            queue.push(self.id, response);
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            queue.push(self.id, PeerResponse::Rejected(Rejection::OutcomeUnknown));
        }
    }
}

/// Writes responses until the connection closes.
pub(super) async fn write_responses(
    local: &LocalNode,
    writer: &mut (impl AsyncWrite + Unpin),
    receiver: &mut mpsc::UnboundedReceiver<QueuedResponse>,
    queue: &ResponseQueue,
) -> Result<(), FrameError> {
    let frames = counter!("ringkv_peer_frames_sent_total", "kind" => "answers");
    let mut buffer = Vec::new();
    let mut batch = Vec::new();

    while receiver.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let mut responses = batch.drain(..).peekable();
        while responses.peek().is_some() {
            let sender = Sender::of(local);
            let count = append_frame(&mut buffer, FrameKind::Responses, &sender, |body| {
                let start = body.len();
                let mut count = 0;
                while body.len() - start < FRAME_BYTES_SOFT
                    && let Some((id, response, _queued)) = responses.next()
                {
                    count += 1;
                    append_response(body, id, &response);
                }
                count
            })?;

            frames.increment(1);
            writer.write_all(&buffer).await?;
            writer.flush().await?;
            buffer.clear();
            queue.queued.fetch_sub(count, Ordering::Relaxed);
            queue.written.notify_one();
        }

        if receiver.is_empty() {
            release_buffer(&mut buffer);
        }
    }
    Ok(())
}
