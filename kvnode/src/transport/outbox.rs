//! Outgoing messages to one peer: a bounded outbox and the task that drains it.
//!
//! Messages may be lost, but the sender must never wait for a slow peer. Messages that do not fit
//! are dropped and counted. Everything that is queued when the connection becomes free is sent in
//! one write.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use kvcore::Level;
use kvcore::health::Segments;
use kvcore::message::{LARGE_APPEND_BYTES, PeerMessage, entries_memory};
use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::admission::FramedConnection;
use super::backlog::{Backlog, release_buffer};
use super::body::{ITEMS_PER_FRAME_MAX, append_message, message_items, message_size};
use super::frame::{FrameError, FrameKind, Sender, append_frame};
use super::hello::{AdmittedConnection, Channel};
use super::link::Link;
use super::loss::LossMeter;
use crate::runtime::memory::{Permit, Pool};

/// The most batches that are queued for one peer. Each turn of the core produces one batch.
const BATCHES_MAX: usize = 1024;
/// Bytes beyond a peer's share at which even heartbeats and votes are dropped.
const EXCESS_BYTES_MAX: usize = 32 << 20;
/// Bytes of small appends that may follow the batch that filled a peer's share.
const SMALL_EXCESS_BYTES_MAX: usize = 256 << 10;
/// A frame is closed at this size, so that one write stays close to the size of a socket buffer.
pub(super) const FRAME_BYTES_SOFT: usize = 1 << 20;

/// The sending end of a peer's outbox.
#[derive(Debug)]
pub(super) struct Outbox {
    batches: mpsc::Sender<Batch>,
    backlog: Backlog,
    bytes_max: usize,
    /// The backlog after the last batch that was queued within the peer's share.
    filled_to: AtomicUsize,
    dropped: Counter,
    segments: Arc<Mutex<Segments>>,
}

/// The task that drains a peer's outbox.
#[derive(Debug)]
pub(super) struct OutboxTask {
    batches: mpsc::Receiver<Batch>,
    dropped: Counter,
    segments: Arc<Mutex<Segments>>,
    frames: Counter,
    messages_per_frame: Histogram,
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
    let dropped = counter!("ringkv_peer_messages_dropped_total");
    let segments = Arc::default();
    let task = OutboxTask {
        segments: Arc::clone(&segments),
        batches: receiver,
        dropped: dropped.clone(),
        frames: counter!("ringkv_peer_frames_sent_total", "kind" => "messages"),
        messages_per_frame: histogram!("ringkv_peer_messages_per_frame"),
    };
    let bytes_max = pool.limit() + EXCESS_BYTES_MAX;
    let backlog = Backlog::new(pool);
    let filled_to = AtomicUsize::new(0);
    (Outbox { batches: sender, backlog, bytes_max, filled_to, dropped, segments }, task)
}

impl Outbox {
    /// Returns the TCP segments that were sent directly to the peer since the last call.
    pub fn take_segments(&self) -> Segments {
        std::mem::take(&mut self.segments.lock())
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
        let has_admission = framed.has_admission();
        let FramedConnection { mut reader, mut writer, descriptor, .. } = framed;
        let mut loss = relay.is_none().then(|| LossMeter::new(descriptor));

        let mut buffer = Vec::new();
        let mut batches = Vec::new();
        loop {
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

            let sender = Sender::of(link.local());
            let mut messages = batches.drain(..).flatten().peekable();
            while messages.peek().is_some() {
                match append_messages(&mut buffer, &sender, &mut messages) {
                    Ok(count) => {
                        self.frames.increment(1);
                        self.messages_per_frame.record(count as f64);
                    }
                    Err(error) => {
                        tracing::error!(%error, "dropped a message that exceeds the frame size limit");
                        self.dropped.increment(1);
                    }
                }
                if buffer.len() >= FRAME_BYTES_SOFT || messages.peek().is_none() {
                    writer.write_all(&buffer).await?;
                    writer.flush().await?;
                    buffer.clear();
                }
            }

            if self.batches.is_empty() {
                release_buffer(&mut buffer);
            }

            if let Some(sample) = loss.as_mut().and_then(LossMeter::sample) {
                let mut segments = self.segments.lock();
                *segments = segments.plus(sample);
            }

            if !has_admission && sender.level >= Level::FENCING {
                // The upgrade is finished: the next connection records both incarnations.
                return Ok(None);
            }
        }
    }

    #[cfg(test)]
    pub fn queued_batches(&self) -> usize {
        self.batches.len()
    }

    fn drop_queued(&mut self) {
        while let Ok(batch) = self.batches.try_recv() {
            self.dropped.increment(batch.messages.len() as u64);
        }
    }
}

/// Appends one frame with as many messages as fit, and at least one. Returns their number.
fn append_messages(
    buffer: &mut Vec<u8>,
    sender: &Sender,
    messages: &mut std::iter::Peekable<impl Iterator<Item = PeerMessage>>,
) -> Result<usize, FrameError> {
    append_frame(buffer, FrameKind::Messages, sender, |body| {
        let start = body.len();
        let mut items = 0;
        let mut count = 0;
        loop {
            let space = FRAME_BYTES_SOFT.saturating_sub(body.len() - start);
            let fits = |message: &PeerMessage| {
                count == 0
                    || (message_size(message) <= space
                        && items + message_items(message) <= ITEMS_PER_FRAME_MAX)
            };
            let Some(message) = messages.next_if(fits) else { return count };
            items += message_items(&message);
            count += 1;
            append_message(body, &message);
        }
    })
}
