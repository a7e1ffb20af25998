//! Records when a node or a connection last made progress. Health and timeouts are computed from that.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::stream::Stream;

/// The traffic of one node or one connection.
#[derive(Debug, Default)]
pub(super) struct Activity(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    pub progressed_at: Option<Instant>,
    /// When the newest request that has a response was sent.
    pub newest_answered: Option<Instant>,
    /// When the first call since the last progress began. A cancelled call counts too.
    pub unanswered_since: Option<Instant>,
    pub refusal: Option<Refusal>,
}

/// Where the last attempt to connect has failed without a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Direct,
    BehindProxy,
}

impl Activity {
    pub fn state(&self) -> State {
        *self.lock()
    }

    /// Records that a call waits from this time on. Returns how long earlier calls have waited.
    pub fn record_call(&self, at: Instant) -> Duration {
        at - *self.lock().unanswered_since.get_or_insert(at)
    }

    /// Records that a call which began at this time has timed out.
    pub fn record_timeout(&self, began: Instant) {
        let mut state = self.lock();
        let since = state.progressed_at.map_or(began, |it| it.max(began));
        state.unanswered_since = Some(state.unanswered_since.map_or(since, |it| it.min(since)));
    }

    pub fn record_progress(&self, now: Instant) {
        let mut state = self.lock();
        state.progressed_at = Some(now);
        state.unanswered_since = None;
        state.refusal = None;
    }

    pub fn record_response(&self, sent_at: Instant) {
        let mut state = self.lock();
        state.newest_answered = state.newest_answered.max(Some(sent_at));
    }

    pub fn set_refusal(&self, refusal: Option<Refusal>) {
        self.lock().refusal = refusal;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A socket that records its progress.
#[derive(Debug)]
pub(super) struct MonitoredStream {
    stream: Stream,
    pub connection: Arc<Activity>,
    pub node: Arc<Activity>,
    is_write_blocked: bool,
}

impl MonitoredStream {
    pub fn new(stream: Stream, connection: Arc<Activity>, node: Arc<Activity>) -> Self {
        Self { stream, connection, node, is_write_blocked: false }
    }

    /// A write shows progress only if it had to wait for the peer. It says nothing about the node,
    /// whose kernel accepts bytes even while the process hangs.
    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if std::mem::replace(&mut self.is_write_blocked, written.is_pending()) && written.is_ready()
        {
            self.connection.record_progress(Instant::now());
        }
        written
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            let now = Instant::now();
            self.connection.record_progress(now);
            self.node.record_progress(now);
        }
        read
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, buffer);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, buffers);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
