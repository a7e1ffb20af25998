//! Buffered I/O for a connection. Replies are sent and requests are read ahead while a command
//! executes.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use kvapi::stream::Stream;
use kvredis::{Protocol, Reply};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::timeout;

use super::backlog::{Backlog, CHUNK_BYTES};
use crate::frontend::reading::Progress;
use crate::runtime::dated::DatedStream;
use crate::runtime::memory::{Permit, ReadAhead};
use crate::runtime::stall::Arrival;
use crate::runtime::timer::{sleep_until, timeout_at};

/// How long a reply may be delayed to coalesce it with later replies, so that a pipeline needs few
/// system calls.
const SEND_DELAY: Duration = Duration::from_millis(10);
/// How often a waiting connection rechecks its limits.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The next command waits until the output is smaller than this.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// A larger output buffer is released once it has been sent.
const KEPT_OUTPUT_BYTES_MAX: usize = 16 << 10;
/// A client with a full backlog that reads no reply for this long is assumed to be blocked in its
/// own send. Common send timeouts start at three seconds.
const DEADLOCK_AFTER: Duration = Duration::from_secs(2);
/// The limit on unsent bytes in the kernel while the backlog is paced. By default the kernel
/// buffers megabytes, which hides that the client is not reading.
const UNSENT_BYTES_MAX: u32 = 16 << 10;
/// The backlog that is still executed after the client disconnects, since a client may send a short
/// pipeline without waiting. The rest is dropped, because the client has probably timed out and is
/// resending it.
const ORPHANED_BYTES_MAX: usize = 64 << 10;
/// How long input is still read after the last reply. Closing with unread input would reset the
/// connection.
pub const LINGER: Duration = Duration::from_millis(200);

/// A client's stream, with its read-ahead backlog and its unsent replies.
#[derive(Debug)]
pub struct Socket {
    stream: DatedStream<Stream>,
    backlog: Backlog,
    /// The input that has been passed to the connection.
    delivered_bytes: u64,
    has_input_ended: bool,
    output: BytesMut,
    /// Whether the output buffer is released once it is empty.
    is_output_large: bool,
    /// Whether the TLS layer may hold unsent bytes.
    needs_flush: bool,
    /// The memory of the large replies in the output.
    reply_memory: Vec<Permit>,
    /// Whether a write has failed. Replies are discarded from then on.
    is_broken: bool,
    limits_unsent_bytes: bool,
    /// When the stream was last checked for input.
    polled_at: Instant,
    received_at: Instant,
    /// Since when the output has been blocked without progress.
    blocked_since: Option<Instant>,
    sent_bytes: u64,
    progress: Progress,
    progress_checked_at: Instant,
}

impl Socket {
    pub fn new(stream: DatedStream<Stream>) -> Self {
        let now = Instant::now();
        Self {
            stream,
            backlog: Backlog::default(),
            delivered_bytes: 0,
            has_input_ended: false,
            output: BytesMut::new(),
            is_output_large: false,
            needs_flush: false,
            reply_memory: Vec::new(),
            is_broken: false,
            limits_unsent_bytes: false,
            polled_at: now,
            received_at: now,
            blocked_since: None,
            sent_bytes: 0,
            progress: Progress::starting_at(0),
            progress_checked_at: now,
        }
    }

    /// Sets the quota for reading ahead.
    pub fn set_read_ahead_quota(&mut self, memory: Option<ReadAhead>) {
        self.backlog.count_against(memory);
    }

    /// Returns the arrival of the request that precedes the connection's `unparsed` input.
    pub fn arrival_before(&self, unparsed: &[u8]) -> Arrival {
        self.stream.arrival_at(self.delivered_bytes - unparsed.len() as u64)
    }

    /// Whether input has been read ahead.
    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Whether a reply has not been sent completely.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty() || self.needs_flush
    }

    /// Whether the output must be sent before the next command starts. That command may wait for
    /// memory, so earlier replies must not hold any.
    pub fn is_output_full(&self) -> bool {
        self.output.len() >= OUTPUT_BYTES_MAX || !self.reply_memory.is_empty()
    }

    /// Whether a write has failed, so that no more replies can be sent.
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether the client and the node are each blocked until the other reads.
    pub fn is_deadlocked(&self) -> bool {
        self.blocked_since.is_some_and(|since| since.elapsed() >= DEADLOCK_AFTER)
            && !self.has_input_ended
            && self.backlog.is_full()
    }

    /// Returns the time since input last arrived.
    pub fn silent_for(&self) -> Duration {
        self.received_at.elapsed()
    }

    /// Returns how long replies have been blocked while the client has neither read nor sent
    /// anything.
    pub fn stalled_for(&self) -> Duration {
        self.blocked_since.map_or(Duration::ZERO, |since| since.max(self.received_at).elapsed())
    }

    /// Whether the client has nearly stopped reading large replies while other requests are waiting
    /// for their memory.
    pub fn is_blocking_others(&mut self) -> bool {
        if self.progress_checked_at.elapsed() < Progress::CHECK_INTERVAL {
            return false;
        }
        self.progress_checked_at = Instant::now();
        self.progress.is_stalled(self.sent_bytes)
            && self.reply_memory.first().is_some_and(Permit::is_contended)
    }

    /// Appends a reply to the output, and keeps its `memory` until it has been sent.
    pub fn push(&mut self, reply: &Reply, protocol: Protocol, memory: Option<Permit>) {
        if self.is_broken {
            return;
        }
        if let Some(memory) = memory {
            self.reply_memory.push(memory);
            self.progress = Progress::starting_at(self.sent_bytes);
            self.progress_checked_at = Instant::now();
        }
        reply.write(protocol, &mut self.output);
        self.is_output_large |= self.output.capacity() > KEPT_OUTPUT_BYTES_MAX;
    }

    /// Fills the spare capacity of `input`, from the backlog if there is one. Returns 0 at the end
    /// of the input. Cancel safe.
    pub async fn read(&mut self, input: &mut BytesMut) -> io::Result<usize> {
        if self.has_backlog() {
            return Ok(self.take_backlog(input));
        }
        if self.has_input_ended {
            return Ok(0);
        }
        let read = self.stream.read_buf(input).await;
        self.delivered_bytes += read.as_ref().map_or(0, |bytes| *bytes as u64);
        self.received_at = Instant::now();
        self.polled_at = self.received_at;
        read
    }

    /// Fills the spare capacity of `input` from the backlog. Returns the number of bytes.
    pub fn take_backlog(&mut self, input: &mut BytesMut) -> usize {
        let count = self.backlog.pop_into(input);
        self.delivered_bytes += count as u64;
        self.update_unsent_limit();
        count
    }

    /// Awaits `work` while sending the output and reading ahead.
    pub async fn during<T>(&mut self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        // Commands that complete immediately never reach the timer below.
        if self.polled_at.elapsed() >= SEND_DELAY {
            let _ = poll_fn(|context| Poll::Ready(self.poll_transfer(context))).await;
        }
        // A lone command has nothing to send, and short timers make every wait for I/O more expensive.
        let is_lone = !self.has_output() && !self.has_backlog();
        let delay = if is_lone { CHECK_INTERVAL } else { SEND_DELAY };
        let mut timer = sleep_until(self.polled_at + delay);
        let mut is_due = false;
        poll_fn(|context| {
            if let Poll::Ready(result) = work.as_mut().poll(context) {
                return Poll::Ready(result);
            }
            // The backlog's pace and limit change without a wake-up.
            while timer.poll_unpin(context).is_ready() {
                is_due = true;
                timer = sleep_until(Instant::now() + CHECK_INTERVAL);
            }
            if is_due {
                let _ = self.poll_transfer(context);
            }
            Poll::Pending
        })
        .await
    }

    /// Sends the output for up to [`CHECK_INTERVAL`], and reads ahead while the send is blocked.
    /// Returns whether all output was sent.
    pub async fn send(&mut self) -> bool {
        let send = poll_fn(|context| {
            let sent = self.poll_send(context);
            if sent.is_pending() {
                self.poll_read_ahead(context);
            }
            sent
        });
        timeout_at(Instant::now() + CHECK_INTERVAL, send).await.is_some()
    }

    /// Sends and reads ahead until there is a backlog or the pending output has been sent, for at
    /// most [`CHECK_INTERVAL`].
    pub async fn transfer(&mut self) {
        let had_output = self.has_output();
        let transfer = poll_fn(|context| {
            let is_sent = self.poll_transfer(context).is_ready();
            match self.has_backlog() || (had_output && is_sent) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        let _ = timeout(CHECK_INTERVAL, transfer).await;
    }

    /// Sends the output, giving up if the client reads nothing for `pause_max`. Then closes the
    /// connection gracefully, so that the client can still read what was sent.
    pub async fn finish(&mut self, pause_max: Duration) {
        while !self.send().await {
            let is_stalled = self.blocked_since.is_some_and(|since| since.elapsed() >= pause_max);
            if is_stalled || self.is_blocking_others() {
                return;
            }
        }
        let close = async {
            self.stream.shutdown().await?;
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        };
        // The connection closes even if this fails.
        let _ = timeout(LINGER, close).await;
    }

    fn poll_transfer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // Send first, because reading can exhaust the task's cooperative budget.
        let sent = self.poll_send(context);
        self.poll_read_ahead(context);
        sent
    }

    fn poll_read_ahead(&mut self, context: &mut Context<'_>) {
        let now = Instant::now();
        self.polled_at = now;
        let mut buffer = [MaybeUninit::uninit(); CHUNK_BYTES];
        // Pacing only serves to detect whether the client reads, so it does not apply once the
        // output is blocked.
        while !self.has_input_ended
            && !self.backlog.is_full()
            && (self.blocked_since.is_some() || self.backlog.is_within_pace(now))
        {
            let mut buffer = ReadBuf::uninit(&mut buffer);
            match Pin::new(&mut self.stream).poll_read(context, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    self.received_at = now;
                    self.backlog.push(buffer.filled(), now);
                }
                Poll::Ready(_) => self.has_input_ended = true,
                Poll::Pending => break,
            }
        }
        self.update_unsent_limit();
    }

    fn update_unsent_limit(&mut self) {
        let is_paced = self.backlog.is_paced();
        if std::mem::replace(&mut self.limits_unsent_bytes, is_paced) == is_paced {
            return;
        }
        // 0 restores the default. If setting the option fails, a deadlock is only detected later.
        let bytes = if is_paced { UNSENT_BYTES_MAX } else { 0 };
        let _ = SockRef::from(self.stream.socket()).set_tcp_notsent_lowat(bytes);
    }

    /// Returns `Ready` once all output has been sent, or discarded after an error.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match self.poll_write_all(context) {
            Poll::Pending => {
                self.blocked_since.get_or_insert_with(Instant::now);
                return Poll::Pending;
            }
            Poll::Ready(Ok(())) => {}
            Poll::Ready(Err(_)) => {
                (self.is_broken, self.has_input_ended) = (true, true);
                self.backlog.truncate(ORPHANED_BYTES_MAX);
                self.output.clear();
            }
        }
        (self.needs_flush, self.blocked_since) = (false, None);
        self.reply_memory.clear();
        if std::mem::take(&mut self.is_output_large) {
            self.output = BytesMut::new();
        }
        Poll::Ready(())
    }

    fn poll_write_all(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let count = ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(count);
            self.sent_bytes += count as u64;
            (self.needs_flush, self.blocked_since) = (true, None);
        }
        match self.needs_flush {
            true => Pin::new(&mut self.stream).poll_flush(context),
            false => Poll::Ready(Ok(())),
        }
    }
}
