//! Writes frames of messages to one connection.
//!
//! The connection's task owns the writer while it sends. In between, it parks the writer, so that a core thread can
//! send a few messages without waking the task.

use std::io;
use std::iter::Peekable;

use futures_util::FutureExt;
use kvcore::message::PeerMessage;
use metrics::{Counter, Histogram, counter, histogram};
use tokio::io::AsyncWriteExt;

use super::backlog::release_buffer;
use super::body::{ITEMS_PER_FRAME_MAX, append_message, message_items, message_size};
use super::frame::{FRAME_BYTES_SOFT, FrameError, FrameKind, Sender, append_frame};
use super::halves::WriteHalf;
use crate::identity::local::LocalNode;

#[derive(Debug)]
pub(super) struct MessageWriter {
    socket: WriteHalf,
    local: LocalNode,
    /// The frames that have not been flushed completely.
    buffer: Vec<u8>,
    /// How much of `buffer` the socket has accepted.
    written: usize,
    metrics: MessageMetrics,
}

#[derive(Clone, Debug)]
pub(super) struct MessageMetrics {
    pub dropped: Counter,
    frames: Counter,
    messages_per_frame: Histogram,
}

impl MessageMetrics {
    pub fn register() -> Self {
        Self {
            dropped: counter!("ringkv_peer_messages_dropped_total"),
            frames: counter!("ringkv_peer_frames_sent_total", "kind" => "messages"),
            messages_per_frame: histogram!("ringkv_peer_messages_per_frame"),
        }
    }
}

impl MessageWriter {
    pub fn new(socket: WriteHalf, local: LocalNode, metrics: MessageMetrics) -> Self {
        Self { socket, local, buffer: Vec::new(), written: 0, metrics }
    }

    /// Sends the messages, after whatever an earlier call has left unsent.
    pub async fn send(&mut self, messages: impl Iterator<Item = PeerMessage>) -> io::Result<()> {
        let mut messages = messages.peekable();
        while messages.peek().is_some() {
            self.append(&mut messages);
            if self.buffer.len() >= FRAME_BYTES_SOFT {
                self.flush().await?;
            }
        }

        self.flush().await
    }

    /// Sends as much as the socket takes without waiting. The next [`Self::send`] sends the rest, or
    /// meets the same error.
    pub fn send_without_waiting(&mut self, messages: Vec<PeerMessage>) {
        let mut messages = messages.into_iter().peekable();
        while messages.peek().is_some() {
            self.append(&mut messages);
        }

        let _ = self.flush().now_or_never();
    }

    pub fn is_flushed(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Frees a large buffer. The writer must be flushed.
    pub fn release_buffer(&mut self) {
        release_buffer(&mut self.buffer);
    }

    fn append(&mut self, messages: &mut Peekable<impl Iterator<Item = PeerMessage>>) {
        match append_messages(&mut self.buffer, &Sender::of(&self.local), messages) {
            Ok(count) => {
                self.metrics.frames.increment(1);
                self.metrics.messages_per_frame.record(count as f64);
            }
            Err(error) => {
                tracing::error!(%error, "dropped a message that exceeds the frame size limit");
                self.metrics.dropped.increment(1);
            }
        }
    }

    /// Cancel-safe: the next call continues where this one has stopped.
    async fn flush(&mut self) -> io::Result<()> {
        while self.written < self.buffer.len() {
            match self.socket.write(&self.buffer[self.written..]).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                bytes => self.written += bytes,
            }
        }
        self.socket.flush().await?;

        self.buffer.clear();
        self.written = 0;
        Ok(())
    }
}

/// Appends one frame with as many messages as fit, and at least one. Returns their number.
fn append_messages(
    buffer: &mut Vec<u8>,
    sender: &Sender,
    messages: &mut Peekable<impl Iterator<Item = PeerMessage>>,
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
