//! Answers on their way back to one peer.
//!
//! Whoever answers never waits: the number of requests under way bounds the queue, and a peer that
//! does not take its answers is not asked for more requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvcore::Rejection;
use metrics::counter;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};

use super::backlog::{Backlog, Queued, release_buffer};
use super::body::append_answer;
use super::frame::{FrameError, FrameKind, Sender, append_frame};
use super::outbox::FRAME_BYTES_SOFT;
use crate::identity::local::LocalNode;
use crate::rpc::messages::PeerAnswer;
use crate::runtime::memory::Pool;

/// Requests of one connection that may be under way.
const UNDER_WAY_MAX: usize = 8192;
/// Answers of one connection that may wait to be written before no more requests are read.
const QUEUED_MAX: usize = 2 * UNDER_WAY_MAX;
/// A value of this size is not queued while the memory is exhausted.
const LARGE_VALUE_BYTES: usize = 32 << 10;
/// Answers taken from the queue at a time.
const TAKEN_MAX: usize = 4096;

/// A response that waits to be written: the request's ID, the response and its memory.
pub(super) type QueuedAnswer = (u64, PeerAnswer, Queued);

/// The answers of one connection.
#[derive(Debug)]
pub(super) struct AnswerQueue {
    answers: mpsc::UnboundedSender<QueuedAnswer>,
    under_way: AtomicUsize,
    queued: AtomicUsize,
    backlog: Backlog,
    written: Notify,
}

impl AnswerQueue {
    pub fn new(answers: mpsc::UnboundedSender<QueuedAnswer>, pool: Pool) -> Self {
        Self {
            answers,
            under_way: AtomicUsize::new(0),
            queued: AtomicUsize::new(0),
            backlog: Backlog::new(pool),
            written: Notify::new(),
        }
    }

    /// Takes a request on.
    pub fn admit(self: &Arc<Self>, id: u64) -> Answerer {
        self.under_way.fetch_add(1, Ordering::Relaxed);
        Answerer { id, queue: Some(Arc::clone(self)) }
    }

    /// Whether as many requests are under way as may be.
    pub fn is_overloaded(&self) -> bool {
        self.under_way.load(Ordering::Relaxed) > UNDER_WAY_MAX
    }

    /// Waits until the peer has taken enough of its answers.
    pub async fn room(&self) {
        // A notification that comes before the wait is kept for it.
        while self.queued.load(Ordering::Relaxed) >= QUEUED_MAX || self.backlog.is_full() {
            self.written.notified().await;
        }
    }

    fn push(&self, id: u64, mut answer: PeerAnswer) {
        // Reads from disk complete after their requests were admitted. A read can be repeated.
        let is_large_value = matches!(answer, PeerAnswer::Value { .. } | PeerAnswer::Replies(_))
            && answer.size() >= LARGE_VALUE_BYTES;
        if is_large_value && self.backlog.is_overdrawn() {
            answer = PeerAnswer::Refused(Rejection::Overloaded);
        }
        self.under_way.fetch_sub(1, Ordering::Relaxed);
        self.queued.fetch_add(1, Ordering::Relaxed);
        let queued = self.backlog.add(answer.size());
        // A connection that is gone takes its answers with it.
        let _ = self.answers.send((id, answer, queued));
    }
}

/// The one chance to answer a request; may be used from any thread.
#[derive(Debug)]
#[must_use = "a request must be answered"]
pub struct Answerer {
    id: u64,
    queue: Option<Arc<AnswerQueue>>,
}

impl Answerer {
    /// Answers the request.
    pub fn answer(mut self, answer: PeerAnswer) {
        if let Some(queue) = self.queue.take() {
            queue.push(self.id, answer);
        }
    }
}

impl Drop for Answerer {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            queue.push(self.id, PeerAnswer::Refused(Rejection::OutcomeUnknown));
        }
    }
}

/// Writes answers until the connection ends.
pub(super) async fn write_answers(
    local: &LocalNode,
    writer: &mut (impl AsyncWrite + Unpin),
    receiver: &mut mpsc::UnboundedReceiver<QueuedAnswer>,
    queue: &AnswerQueue,
) -> Result<(), FrameError> {
    let frames = counter!("ringkv_peer_frames_sent_total", "kind" => "answers");
    let mut buffer = Vec::new();
    let mut taken = Vec::new();
    while receiver.recv_many(&mut taken, TAKEN_MAX).await > 0 {
        let mut answers = taken.drain(..).peekable();
        while answers.peek().is_some() {
            let sender = Sender::of(local);
            let count = append_frame(&mut buffer, FrameKind::Answers, &sender, |body| {
                let start = body.len();
                let mut count = 0;
                while body.len() - start < FRAME_BYTES_SOFT
                    && let Some((id, answer, _queued)) = answers.next()
                {
                    count += 1;
                    append_answer(body, id, &answer);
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
