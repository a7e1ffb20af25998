//! Outgoing messages to one peer: a bounded outbox and the task that drains it.
//!
//! Messages may be lost, but the sender must never wait for a slow peer. Messages that do not fit
//! are dropped and counted. Everything that is queued when the connection becomes free is sent in
//! one write. A few Raft messages can bypass an empty queue, which saves a context switch.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use kvcore::health::Segments;
use kvcore::message::{LARGE_APPEND_BYTES, PeerMessage, entries_memory};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::admission::FramedConnection;
use super::backlog::Backlog;
use super::body::message_size;
use super::frame::FrameError;
use super::hello::{AdmittedConnection, Channel};
use super::link::Link;
use super::loss::LossMeter;
use super::message_writer::{MessageMetrics, MessageWriter};
use crate::runtime::memory::{Permit, Pool};

/// The most batches that are queued for one peer. Each turn of the core produces one batch.
const BATCHES_MAX: usize = 1024;
/// Bytes beyond a peer's share at which even heartbeats and votes are dropped.
const EXCESS_BYTES_MAX: usize = 32 << 20;
/// Bytes of small appends that may follow the batch that filled a peer's share.
const SMALL_EXCESS_BYTES_MAX: usize = 256 << 10;
/// More is not sent directly. Under such a load, the batches of several turns should share a write.
const DIRECT_MESSAGES_MAX: usize = 16;
const DIRECT_BYTES_MAX: usize = 16 << 10;

/// The sending end of a peer's outbox.
#[derive(Debug)]
pub(super) struct Outbox {
    batches: mpsc::Sender<Batch>,
    backlog: Backlog,
    bytes_max: usize,
    /// The backlog after the last batch that was queued within the peer's share.
    filled_to: AtomicUsize,
    /// The connection's writer, while the task is not sending.
    idle_writer: Arc<Mutex<Option<MessageWriter>>>,
    dropped: Counter,
    segments: Arc<Mutex<Segments>>,
}

/// The task that drains a peer's outbox.
#[derive(Debug)]
pub(super) struct OutboxTask {
    batches: mpsc::Receiver<Batch>,
    metrics: MessageMetrics,
    segments: Arc<Mutex<Segments>>,
    idle_writer: Arc<Mutex<Option<MessageWriter>>>,
}

/// The messages of one turn. Their memory is released when the last one has been taken.
#[derive(Debug)]
struct Batch {
    messages: std::vec::IntoIter<PeerMessage>,
    _queued: Permit,
}

impl Iterator for Batch {
    type Item = PeerMessage;

    fn next(&mut self) -> Option<PeerMessage> {
        self.messages.next()
    }
}

/// Creates an outbox and its task.
pub(super) fn outbox(pool: Pool) -> (Outbox, OutboxTask) {
    let (sender, receiver) = mpsc::channel(BATCHES_MAX);
    let metrics = MessageMetrics::register();
    let dropped = metrics.dropped.clone();
    let segments = Arc::default();
    let idle_writer = Arc::default();
    let task = OutboxTask {
        segments: Arc::clone(&segments),
        batches: receiver,
        metrics,
        idle_writer: Arc::clone(&idle_writer),
    };
    let bytes_max = pool.limit() + EXCESS_BYTES_MAX;
    let backlog = Backlog::new(pool);
    let filled_to = AtomicUsize::new(0);
    (
        Outbox { batches: sender, backlog, bytes_max, filled_to, idle_writer, dropped, segments },
        task,
    )
}

impl Outbox {
    /// Returns the TCP segments that were sent directly to the peer since the last call.
    pub fn take_segments(&self) -> Segments {
        std::mem::take(&mut self.segments.lock())
    }

    /// Like [`Outbox::send`], but a few Raft messages are written to an idle connection on this thread.
    pub fn send_directly(&self, messages: Vec<PeerMessage>) {
        // Heartbeats pass through the task, which measures the packet loss after each write.
        let is_small = messages.len() <= DIRECT_MESSAGES_MAX
            && messages.iter().all(|message| matches!(message, PeerMessage::Raft { .. }))
            && messages.iter().map(message_size).sum::<usize>() <= DIRECT_BYTES_MAX;
        if !is_small {
            return self.send(messages);
        }

        // The task takes the writer before it takes a batch out of the backlog, so nothing is overtaken.
        let mut slot = self.idle_writer.try_lock();
        let writer = slot.as_deref_mut().and_then(Option::as_mut);
        let Some(writer) = writer.filter(|writer| writer.is_flushed() && self.backlog.bytes() == 0)
        else {
            drop(slot);
            return self.send(messages);
        };

        writer.send_without_waiting(messages);
        if !writer.is_flushed() {
            self.wake_task();
        }
    }

    fn wake_task(&self) {
        let empty = Batch { messages: Vec::new().into_iter(), _queued: self.backlog.add(0) };
        // If the queue is full, the task wakes anyway.
        let _ = self.batches.try_send(empty);
    }

    /// Queues messages without blocking. A peer that has used its share of the memory gets only a
    /// few small appends until it has caught up, so that one large value does not cause the appends
    /// of other partitions to be dropped.
    pub fn send(&self, mut messages: Vec<PeerMessage>) {
        let is_full = self.backlog.is_full();
        if is_full {
            let takes_small =
                self.backlog.bytes() < self.filled_to.load(Relaxed) + SMALL_EXCESS_BYTES_MAX;
            let is_dropped = |message: &mut PeerMessage| {
                let append = message.as_data_append();
                append.is_some_and(|it| !takes_small || entries_memory(it) > LARGE_APPEND_BYTES)
            };
            let appends = messages.extract_if(.., is_dropped).count();
            self.dropped.increment(appends as u64);
        }
        let count = messages.len() as u64;
        let is_stuck = self.backlog.bytes() > self.bytes_max;
        let queued = self.backlog.add(messages.iter().map(message_size).sum());
        if !is_full {
            self.filled_to.store(self.backlog.bytes(), Relaxed);
        }
        let batch = Batch { messages: messages.into_iter(), _queued: queued };
        if count > 0 && (is_stuck || self.batches.try_send(batch).is_err()) {
            self.dropped.increment(count);
        }
    }
}

impl OutboxTask {
    /// Connects and sends until the outbox is dropped.
    pub async fn run(mut self, mut link: Link) {
        while !self.batches.is_closed() {
            match link.connect(Channel::Messages).await {
                Ok(connection) => {
                    let mut next = Ok(Some(connection));
                    while let Ok(Some(connection)) = next {
                        next = self.drive(&link, connection).await;
                    }
                    next.err().inspect(|error| link.log_closed("messages", error));
                }
                Err(pause) => {
                    // Messages for an unreachable peer would be stale when it returns.
                    self.drop_queued();
                    link.pause(pause).await;
                }
            }
        }
    }

    /// Uses a connection until it closes. If a better connection supersedes it, returns that
    /// connection.
    async fn drive(
        &mut self,
        link: &Link,
        connection: AdmittedConnection,
    ) -> Result<Option<AdmittedConnection>, FrameError> {
        let AdmittedConnection { framed, mut permit, relay } = connection;
        let mut superseded = Box::pin(link.superseded(relay, Channel::Messages));
        let FramedConnection { mut reader, writer, descriptor, .. } = framed;
        let mut loss = relay.is_none().then(|| LossMeter::new(descriptor));
        let mut writer = MessageWriter::new(writer, link.local().clone(), self.metrics.clone());
        let mut batches = Vec::new();

        loop {
            let parked = Parked::new(&self.idle_writer, writer);
            tokio::select! {
                biased;
                () = permit.revoked() => return Err(FrameError::Truncated),
                // The peer sends nothing on this connection, so a read only detects that it has
                // closed.
                ended = reader.next() => return ended.and(Err(FrameError::Truncated)),
                next = &mut superseded => return Ok(next),
                count = self.batches.recv_many(&mut batches, BATCHES_MAX) => if count == 0 {
                    return Ok(None);
                }
            }
            writer = parked.take_back();

            writer.send(batches.drain(..).flatten()).await?;
            if self.batches.is_empty() {
                writer.release_buffer();
            }

            if let Some(sample) = loss.as_mut().and_then(LossMeter::sample) {
                let mut segments = self.segments.lock();
                *segments = segments.plus(sample);
            }
        }
    }

    #[cfg(test)]
    pub fn queued_batches(&self) -> usize {
        self.batches.len()
    }

    fn drop_queued(&mut self) {
        while let Ok(batch) = self.batches.try_recv() {
            self.metrics.dropped.increment(batch.messages.len() as u64);
        }
    }
}

/// Lends a writer to the outbox. Dropping it drops the writer, so the connection ends with its task.
struct Parked<'a>(&'a Mutex<Option<MessageWriter>>);

impl<'a> Parked<'a> {
    fn new(slot: &'a Mutex<Option<MessageWriter>>, writer: MessageWriter) -> Self {
        *slot.lock() = Some(writer);
        Self(slot)
    }

    fn take_back(self) -> MessageWriter {
        let writer = self.0.lock().take();
        writer.expect("the outbox only borrows the writer")
    }
}

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}
