//! Ends a pipeline early, with an error for each remaining command.
//!
//! Many clients resend a whole pipeline when its connection breaks. Replying to every command
//! prevents that.
//!
//! A client still loses replies if it outlasts a timeout: it pauses within a pipeline, keeps
//! sending, or does not read the errors. At shutdown, so does a client that sends small groups of
//! commands and reads only at the end, because it looks like a client that waits for its replies.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use kvredis::{FailureKind, Parser, Protocol, Reply};
use tokio::task::yield_now;

use super::serve::RedisServer;
use super::socket::Socket;

/// The input that is parsed before the task yields.
const INPUT_BYTES: usize = 64 << 10;
/// A client that sends nothing for this long is assumed to have sent its whole pipeline.
pub const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// A multiplexing client never stops sending. It is disconnected once its replies have flowed
/// unblocked for `SENDING_MAX`, unless it appears to be uploading a pipeline: it has sent
/// `UPLOAD_BYTES_MIN` in that time, or its input ends within a command.
const SENDING_MAX: Duration = Duration::from_secs(2);
const UPLOAD_BYTES_MIN: usize = 128 << 10;

/// The reason that a connection executes no more commands.
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// The backlog is full, and the client reads no replies.
    Overflow,
    /// The client neither sends nor reads.
    Stall,
    /// The node is stopping.
    Shutdown,
}

impl Cause {
    /// Returns the reply to each remaining command. The reply is short, because there can be
    /// millions of commands.
    pub fn reply(self) -> Reply {
        Reply::failure(
            FailureKind::NotExecuted,
            match self {
                Self::Overflow => "the pipeline exceeds the node's buffer",
                Self::Stall => "earlier replies were not read",
                Self::Shutdown => "the node is stopping",
            },
        )
    }
}

/// The requests of a connection that will not be executed. Only their count is kept.
pub struct Unexecuted {
    /// `None` after a protocol error.
    parser: Option<Parser>,
    input: BytesMut,
    count: u64,
}

impl Unexecuted {
    /// Starts with `count` already parsed requests, and adds those that remain in `parser` and
    /// `input`.
    pub fn new(mut parser: Parser, input: BytesMut, count: u64) -> Self {
        parser.drop_all_requests();
        let mut this = Self { parser: Some(parser), input, count };
        this.parse();
        // The old buffer may be as large as the largest request.
        this.input = BytesMut::from(&this.input[..]);
        this
    }

    /// Replies to all remaining requests, including those still arriving on `socket`, and closes
    /// the connection. With `expects_more`, waits for requests even if none is pending.
    pub async fn reject(
        mut self,
        cause: Cause,
        expects_more: bool,
        socket: &mut Socket,
        server: &RedisServer,
    ) {
        let reply = cause.reply();
        let limits = server.frontend.limits();
        let timeout = limits.idle_timeout;
        let started = Instant::now();
        let mut caught_up_at = None::<Instant>;
        let mut received = 0;

        while !socket.is_broken() {
            while socket.has_backlog() {
                self.input.reserve(INPUT_BYTES.saturating_sub(self.input.len()));
                received += socket.take_backlog(&mut self.input);
                self.parse();
                yield_now().await;
            }

            // Hold back the last reply until the connection closes. A client that received it would
            // send its next command.
            while self.count > 1 && !socket.is_output_full() {
                self.reply(&reply, socket, server);
            }
            socket.transfer().await;

            let is_overdue = started.elapsed() >= limits.body_timeout + timeout;
            if is_overdue || socket.stalled_for() >= timeout || socket.is_blocking_others() {
                return;
            }

            let is_within_request = self.is_within_request();
            let is_uploading = (received >= UPLOAD_BYTES_MIN
                || (received > 0 && is_within_request))
                && started.elapsed() < limits.body_timeout;
            if is_uploading || socket.stalled_for() > Duration::ZERO {
                (caught_up_at, received) = (None, 0);
            } else if !socket.has_output() {
                let is_endless =
                    caught_up_at.get_or_insert_with(Instant::now).elapsed() >= SENDING_MAX;
                let is_complete = !socket.has_backlog()
                    && !is_within_request
                    && ((self.count == 0 && !expects_more)
                        || socket.silent_for() >= SILENCE_TIMEOUT);
                if self.count <= 1 && (is_complete || is_endless) {
                    break;
                }
            }
        }

        if self.count > 0 {
            self.reply(&reply, socket, server);
        }
        socket.finish(timeout).await;
    }

    fn is_within_request(&self) -> bool {
        !self.input.is_empty() || self.parser.as_ref().is_some_and(Parser::is_within_request)
    }

    fn reply(&mut self, reply: &Reply, socket: &mut Socket, server: &RedisServer) {
        self.count -= 1;
        server.count(reply);
        // Errors have the same encoding in RESP2 and RESP3.
        socket.push(reply, Protocol::default(), None);
    }

    fn parse(&mut self) {
        while let Some(parser) = &mut self.parser {
            match parser.next(&mut self.input) {
                Ok(Some(_)) => self.count += 1,
                Ok(None) => return,
                Err(_) => self.parser = None,
            }
        }
        self.input.clear();
    }
}
