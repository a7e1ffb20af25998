//! Waits for a connection's next request, and sizes its input buffer.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use tokio::task::yield_now;

use super::signals::{Signal, Signals};
use super::{Connection, End};
use crate::frontend::auth::Caller;
use crate::frontend::reading::{ChunkTimer, Progress};
use crate::redis::unexecuted::{Cause, SILENCE_TIMEOUT};
use crate::runtime::timer::sleep_until;

/// The initial capacity of the input buffer, which is also its capacity on an idle connection.
pub(super) const READ_BYTES_MIN: usize = 4 << 10;
/// The capacity to which the input buffer grows on a busy connection.
pub(super) const READ_BYTES_MAX: usize = 64 << 10;
/// Request bytes that a connection may hold without reserving memory.
const UNCOUNTED_BYTES: usize = 64 << 10;

impl Connection {
    /// Flushes pending replies, and waits for more input.
    pub(super) async fn wait(&mut self, signals: &mut Signals) -> Result<(), End> {
        if self.replies_since_idle > 0
            && (!self.input.is_empty() || self.parser.is_within_request())
        {
            self.split_at = Some(Instant::now());
        }

        self.shrink_input();
        if !self.parser.is_within_request() {
            self.request_memory = None;
        }

        if !self.socket.has_backlog() {
            self.flush().await?;
        }
        self.session.multi.abort_if_contended();

        self.parser.set_unauthenticated(matches!(self.caller(), Caller::Anonymous));
        if self.socket.has_backlog() {
            self.take_backlog().await;
            return Ok(());
        }

        if self.input.is_empty() && !self.parser.is_within_request() {
            self.wait_while_idle(signals).await
        } else {
            self.read_rest_of_request().await
        }
    }

    /// Waits for the first bytes of the next request.
    async fn wait_while_idle(&mut self, signals: &mut Signals) -> Result<(), End> {
        self.slot.mark_idle();
        self.plan.note_idle();
        let is_unauthenticated = matches!(self.caller(), Caller::Anonymous);
        let holds_memory =
            self.read_capacity > READ_BYTES_MIN || self.session.multi.large_memory().is_some();
        let idle_timeout = match is_unauthenticated {
            true => Some(self.server.frontend.limits().head_timeout),
            false => holds_memory.then_some(Progress::CHECK_INTERVAL),
        };
        let timer = idle_timeout.map(|timeout| sleep_until(Instant::now() + timeout));

        self.reset_input();
        let read = tokio::select! {
            biased;
            read = self.socket.read(&mut self.input) => Some(read),
            Some(()) = OptionFuture::from(timer) => None,
            Some(signal) = signals.next() => return Err(self.end_while_idle(signal)),
        };
        self.slot.mark_busy();

        match read {
            Some(Ok(bytes @ 1..)) => {
                self.replies_since_idle = 0;
                self.replies_in_turn = 0;
                let capacity = if bytes < self.read_capacity {
                    self.read_capacity / 2
                } else {
                    self.read_capacity * 2
                };
                self.read_capacity = capacity.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
                Ok(())
            }
            None if !is_unauthenticated => {
                self.read_capacity = READ_BYTES_MIN;
                Ok(())
            }
            Some(Ok(0) | Err(_)) | None => Err(End::Immediate),
        }
    }

    /// Reuses the empty input buffer, or replaces it to release the memory of large requests.
    fn reset_input(&mut self) {
        let capacity = self.read_capacity;
        // Only a buffer that has been reclaimed shows its whole size.
        let is_reclaimed = self.input.capacity() < capacity && self.input.try_reclaim(capacity);
        if !is_reclaimed || self.input.capacity() > capacity {
            self.input = BytesMut::with_capacity(capacity);
        }
    }

    fn end_while_idle(&self, signal: Signal) -> End {
        let expects_more = self.may_be_mid_pipeline() && self.socket.silent_for() < SILENCE_TIMEOUT;
        match signal {
            Signal::Shutdown if expects_more => End::Early(Cause::Shutdown),
            Signal::Shutdown | Signal::SlotNeeded => End::Immediate,
        }
    }

    /// Reads until the partial request is complete. It must arrive at a minimum rate.
    async fn read_rest_of_request(&mut self) -> Result<(), End> {
        let frontend = Arc::clone(&self.server.frontend);
        let limits = frontend.limits();

        let mut pieces = ChunkTimer::new(limits);
        loop {
            let had_memory = self.request_memory.is_some();
            self.reserve_input().await;
            if !had_memory && self.request_memory.is_some() {
                // The wait for memory does not count against the client.
                pieces = ChunkTimer::new(limits);
            }

            let read = self.socket.read(&mut self.input);
            let memory = self.request_memory.as_ref().or(self.session.multi.large_memory());
            match pieces.next_chunk(read, memory).await {
                Some(Ok(bytes @ 1..)) => pieces.record_chunk(bytes),
                Some(Ok(0) | Err(_)) | None => return Err(End::Immediate),
            }

            self.peeked = match self.next() {
                Ok(None) => None,
                next => Some(next),
            };
            if self.peeked.is_some() {
                return Ok(());
            }
        }
    }

    /// Continues with input that was read ahead.
    async fn take_backlog(&mut self) {
        self.reserve_input().await;
        if self.request_memory.is_none() {
            self.input.reserve(READ_BYTES_MAX / 2);
        }
        self.socket.take_backlog(&mut self.input);
        // Yield, because commands such as `PING` never wait, and a backlog can hold millions of
        // them.
        yield_now().await;
    }

    /// Moves the input to a new buffer after a large request or group. Even an empty remainder keeps
    /// the whole old buffer alive.
    fn shrink_input(&mut self) {
        let look_ahead_memory = self.plan.input_memory.take();
        if self.request_memory.is_some() || look_ahead_memory.is_some() {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Grows the input buffer for the request that is being read. Drops the request if the memory
    /// cannot be reserved.
    async fn reserve_input(&mut self) {
        let arrived = self.input.len();
        let missing = self.parser.next_bytes().saturating_sub(arrived);
        // Trust the declared length only after a substantial part of the argument has arrived.
        let expected = if arrived >= UNCOUNTED_BYTES / 4 { missing } else { missing.min(arrived) };
        let bytes = self.parser.held_bytes() + arrived + expected + READ_BYTES_MIN;

        let fits = if bytes <= UNCOUNTED_BYTES {
            self.shrink_input();
            self.request_memory = None;
            true
        } else if let Some(share) = &mut self.request_memory {
            share.overdraw_to(bytes)
        } else {
            let quotas = self.quotas();
            let began = Instant::now();
            let deadline = began + self.server.frontend.limits().redis_timeout() / 4 * 3;
            self.request_memory = match self.session.multi.large_memory().is_some() {
                // Do not wait for memory while the open transaction holds some.
                true => {
                    let mut share = quotas.bodies.empty_permit();
                    share.overdraw_to(bytes).then_some(share)
                }
                false => self.socket.during(pin!(quotas.bodies.admit(bytes, deadline))).await,
            };
            self.memory_wait += began.elapsed();
            self.request_memory.is_some()
        };

        if !fits {
            self.parser.drop_request();
        }
        self.input.reserve(if fits { expected + READ_BYTES_MIN } else { READ_BYTES_MIN });
    }
}
