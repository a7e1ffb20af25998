//! One connection: requests are read, executed in their order, and answered together once no more are waiting.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use kvapi::batch::BATCH_BYTES_MAX;
use kvapi::stream::Stream;
use kvredis::transaction::Step;
use kvredis::{Call, Parser, ParserLimits, ProtocolError, Reply, Request, call, rejection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

use super::commands::Commands;
use super::errors::{STRANGER, in_pipeline, is_repeatable, of_refusal};
use super::pipeline::{self, Piped};
use super::serve::RedisServer;
use super::session::Session;
use super::slots::Place;
use super::transactions::Transactions;
use crate::frontend::accept::raised;
use crate::frontend::auth::Caller;
use crate::frontend::quotas::{ConnectionQuotas, Quotas, Share};
use crate::frontend::reading::{BodyError, Pieces, Progress};
use crate::frontend::rejection::of_body;
use crate::observability::metrics::RedisOperation;
use crate::observability::rejections;
use crate::tls::Entrance;

/// Room that an idle connection has for the next requests.
const READ_BYTES_MIN: usize = 4 << 10;
/// Room that a connection has which sends much.
const READ_BYTES_MAX: usize = 64 << 10;
/// Replies are sent once there are so many bytes, although more requests are waiting.
const FLUSH_BYTES: usize = 64 << 10;
/// A larger output buffer is released once it has been sent.
const KEPT_OUTPUT_BYTES_MAX: usize = 16 << 10;
/// What a connection may hold without having it counted.
const UNCOUNTED_BYTES: usize = 64 << 10;
/// Bytes of a request beside its value, which may be as long as values can be.
const BESIDE_VALUE_BYTES: usize = 64 << 10;
/// Pipelined commands that run together.
const RUN_COMMANDS_MAX: usize = 256;
/// Bytes of requests after which no further command joins them.
const RUN_BYTES_MAX: usize = 1 << 20;
/// Time for which a client that has sent nonsense is still listened to, so that it gets to see why it is sent away.
const FAREWELL: Duration = Duration::from_millis(200);

/// The next request, if it is complete.
type Next = Result<Option<Request>, ProtocolError>;

/// Why a connection ends.
enum End {
    /// The client has gone, is too slow, or is not wanted any more.
    Now,
    /// It has sent what is no request.
    Nonsense(ProtocolError),
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self::Now
    }
}

/// A connection.
pub struct Connection {
    face: Arc<RedisServer>,
    place: Arc<Place>,
    stream: Stream,
    session: Session,
    parser: Parser,
    /// Whether the client has ever pipelined a write. A pipeline can arrive in pieces, so any later request may be part
    /// of one.
    pipelines_writes: bool,
    input: BytesMut,
    /// Room for what is read next.
    room: usize,
    output: BytesMut,
    /// A request that was read too early.
    ahead: Option<Next>,
    quotas: ConnectionQuotas,
    /// The memory that the requests take.
    held: Option<Share>,
    /// The memory that the replies take.
    owed: Vec<Share>,
}

impl Connection {
    /// A connection that came in this way.
    pub fn new(
        face: Arc<RedisServer>,
        place: Arc<Place>,
        stream: Stream,
        session: Session,
    ) -> Self {
        let value_bytes_max = face.frontend.limits().value_bytes_max;
        let limits = ParserLimits {
            argument_bytes_max: value_bytes_max.max(BESIDE_VALUE_BYTES),
            request_bytes_max: value_bytes_max.max(BATCH_BYTES_MAX) + BESIDE_VALUE_BYTES,
        };
        let (input, output, ahead, quotas) = Default::default();
        let (parser, room) = (Parser::new(limits), READ_BYTES_MIN);
        let (held, owed) = (None, Vec::new());
        Self {
            face,
            place,
            stream,
            session,
            parser,
            pipelines_writes: false,
            input,
            room,
            output,
            ahead,
            quotas,
            held,
            owed,
        }
    }

    /// Serves the connection to its end; after `closing` holds true, once nothing is under way.
    pub async fn run(mut self, mut closing: watch::Receiver<bool>) {
        let End::Nonsense(error) = self.serve(&mut closing).await else { return };
        Reply::error(error).write(self.session.protocol, &mut self.output);
        if self.flush().await.is_ok() && self.stream.shutdown().await.is_ok() {
            // It is about to end, whatever still comes.
            let _ = timeout(FAREWELL, async {
                self.input.clear();
                while let Ok(1..) = self.stream.read_buf(&mut self.input).await {
                    self.input.clear();
                }
            })
            .await;
        }
    }

    async fn serve(&mut self, closing: &mut watch::Receiver<bool>) -> End {
        loop {
            let served = match self.next() {
                Ok(Some(request)) => self.answer(request).await,
                Ok(None) => self.wait(closing).await,
                Err(error) => return End::Nonsense(error),
            };
            if let Err(end) = served {
                return end;
            }
        }
    }

    fn caller(&self) -> Caller {
        self.session.caller(&self.face.frontend)
    }

    /// Takes the next request off the input, if it is there.
    fn next(&mut self) -> Next {
        let next = self.ahead.take().unwrap_or_else(|| self.parser.next(&mut self.input));
        // Any web page can make a browser send commands as the body of an HTTP request.
        let is_http = |name: &Bytes| {
            ["post", "host:"].iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
        };
        match next? {
            Some(Request::Command(words)) if words.first().is_some_and(is_http) => {
                Err(ProtocolError::Http)
            }
            next => Ok(next),
        }
    }

    /// Sends what is to be sent, and waits until more has been received.
    async fn wait(&mut self, closing: &mut watch::Receiver<bool>) -> Result<(), End> {
        self.shrink_input();
        if !self.parser.is_within_request() {
            self.held = None;
        }
        self.flush().await?;
        self.session.multi.abort_if_contended();
        let (frontend, place) = (Arc::clone(&self.face.frontend), Arc::clone(&self.place));
        self.parser.treat_as_stranger(matches!(self.caller(), Caller::Nobody));
        let limits = frontend.limits();
        if self.input.is_empty() && !self.parser.is_within_request() {
            place.note_idle();
            let is_stranger = matches!(self.caller(), Caller::Nobody);
            let holds_memory =
                self.room > READ_BYTES_MIN || self.session.multi.large_memory().is_some();
            let patience = match is_stranger {
                true => limits.head_timeout,
                false if holds_memory => Progress::CHECK_EVERY,
                false => Duration::MAX,
            };
            // The memory of large requests is not kept.
            self.input = BytesMut::with_capacity(self.room);
            let read = tokio::select! {
                biased;
                read = timeout(patience, self.stream.read_buf(&mut self.input)) => read,
                () = place.leave.notified() => return Err(End::Now),
                () = raised(closing.clone()) => return Err(End::Now),
            };
            place.note_busy();
            return match read {
                Ok(Ok(bytes @ 1..)) => {
                    let room = if bytes < self.room { self.room / 2 } else { self.room * 2 };
                    self.room = room.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
                    Ok(())
                }
                Err(_elapsed) if !is_stranger => {
                    self.room = READ_BYTES_MIN;
                    Ok(())
                }
                Ok(Ok(0) | Err(_)) | Err(_) => Err(End::Now),
            };
        }
        // The rest of a request has to come, at a certain rate.
        let mut pieces = Pieces::new(limits);
        loop {
            self.reserve_input().await;
            let read = self.stream.read_buf(&mut self.input);
            let memory = self.held.as_ref().or(self.session.multi.large_memory());
            match pieces.next_piece(read, memory).await {
                Some(Ok(bytes @ 1..)) => pieces.note(bytes),
                Some(Ok(0) | Err(_)) | None => return Err(End::Now),
            }
            self.ahead = match self.next() {
                Ok(None) => None,
                next => Some(next),
            };
            if self.ahead.is_some() {
                return Ok(());
            }
        }
    }

    /// Moves the input to a new buffer after a large request. Even an empty remainder keeps the whole old buffer alive.
    fn shrink_input(&mut self) {
        if self.held.is_some() {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Grows the input buffer for the request that is being read. Without memory for that, the request is dropped.
    async fn reserve_input(&mut self) {
        let arrived = self.input.len();
        let missing = self.parser.next_bytes().saturating_sub(arrived);
        // Once a part of it is there, the rest is likely to follow.
        let expected = if arrived >= UNCOUNTED_BYTES / 4 { missing } else { missing.min(arrived) };
        let bytes = self.parser.held_bytes() + arrived + expected + READ_BYTES_MIN;
        let fits = if bytes <= UNCOUNTED_BYTES {
            self.shrink_input();
            self.held = None;
            true
        } else if let Some(share) = &mut self.held {
            share.overdraw_to(bytes)
        } else {
            let quotas = self.quotas();
            let deadline = Instant::now() + self.face.frontend.limits().request_timeout;
            self.held = match self.session.multi.large_memory().is_some() {
                // The connection would wait for memory while it holds some.
                true => {
                    let mut share = quotas.bodies.empty_share();
                    share.overdraw_to(bytes).then_some(share)
                }
                false => quotas.bodies.reserve(bytes, deadline).await,
            };
            self.held.is_some()
        };
        if !fits {
            self.parser.drop_request();
        }
        self.input.reserve(if fits { expected + READ_BYTES_MIN } else { READ_BYTES_MIN });
    }

    fn quotas(&self) -> Arc<Quotas> {
        self.face.frontend.quotas_of_client(&self.quotas, self.caller().token_id())
    }

    /// Executes a request, and those after it that can run together with it.
    async fn answer(&mut self, request: Request) -> Result<(), End> {
        let error = match request {
            Request::Command(words) => return self.execute(words).await,
            Request::TooLarge => BodyError::TooLarge { bytes_max: BATCH_BYTES_MAX },
            Request::Dropped => BodyError::Overloaded,
        };
        self.push(of_refusal(of_body(error)), None);
        self.session.multi.fail();
        self.flush_if_full().await
    }

    async fn execute(&mut self, words: Vec<Bytes>) -> Result<(), End> {
        let (face, caller, quotas) = (Arc::clone(&self.face), self.caller(), self.quotas());
        let (server, database, started) = (&*face, self.session.database, Instant::now());
        let call = match server.parse(&words, database) {
            Ok(call) if matches!(caller, Caller::Nobody) && !call.is_for_strangers() => {
                self.session.multi.fail();
                self.push(Reply::Error(STRANGER.to_owned()), None);
                return self.flush_if_full().await;
            }
            call => call,
        };
        let name = words.first().cloned().unwrap_or_default();
        let note = |operation, count| {
            face.frontend.metrics().redis.note(operation, count, started.elapsed())
        };
        let (is_quit, mut operation) =
            (call == Ok(Call::Session(call::Session::Quit)), operation_of(&call));
        let is_session = matches!(call, Ok(Call::Session(_) | Call::Control(_)));
        let (session, mut reserved) = (&mut self.session, None);
        let reply_memory = &mut reserved;
        let mut commands =
            Commands { server, caller: &caller, quotas: &quotas, session, reply_memory };
        let reply = match (commands.queue(&words), call) {
            (Some(reply), _) => {
                operation = RedisOperation::Other;
                reply
            }
            (None, Err(error)) => error,
            (None, Ok(Call::Key(first)))
                if !self.input.is_empty() && server.options.pipeline.joins(&first, &first) =>
            {
                let (client, run) = (
                    Transactions { server, caller: &caller },
                    self.run_from((first, Step { database, words })),
                );
                let writes = run.iter().filter(|(operation, _)| operation.writes()).count();
                let (reads, replies) =
                    (run.len() - writes, Box::pin(pipeline::run(client, run, &quotas)).await);
                note(RedisOperation::Write, writes);
                note(RedisOperation::Read, reads);
                self.pipelines_writes |= writes > 0;
                replies.into_iter().for_each(|(reply, memory)| self.push(reply, memory));
                return self.flush_if_full().await;
            }
            (None, Ok(call)) => commands.execute(call, words).await.unwrap_or_else(|error| error),
        };
        note(operation, 1);
        if let Some(reason) =
            rejection::reason(&reply).filter(|_| !matches!(caller, Caller::Nobody))
        {
            rejections::note(rejection::name(&[name]), reason);
        }
        if is_session {
            self.parser.treat_as_stranger(matches!(self.caller(), Caller::Nobody));
        }
        let is_write = matches!(operation, RedisOperation::Write);
        if is_write && !self.pipelines_writes {
            self.pipelines_writes = !self.output.is_empty() || self.has_input();
        }
        let (reply, memory) = pipeline::counted(reply, is_write, &quotas, reserved);
        self.push(reply, memory);
        if is_quit {
            self.flush().await?;
            return Err(End::Now);
        }
        self.flush_if_full().await
    }

    /// A command, and those after it that can run together with it.
    fn run_from(&mut self, first: Piped) -> Vec<Piped> {
        let (mut run, before, database) = (vec![first], self.input.len(), self.session.database);
        while run.len() < RUN_COMMANDS_MAX && before - self.input.len() < RUN_BYTES_MAX {
            let next = self.next();
            if let Ok(Some(Request::Command(words))) = &next
                && let Ok(Call::Key(operation)) = self.face.parse(words, database)
                && self.face.options.pipeline.joins(&run[0].0, &operation)
            {
                run.push((operation, Step { database, words: words.clone() }));
                continue;
            }
            self.ahead = Some(next).filter(|next| !matches!(next, Ok(None)));
            break;
        }
        run
    }

    /// Whether the client has sent more without waiting for a reply.
    fn has_input(&mut self) -> bool {
        self.ahead.is_some()
            || !self.input.is_empty()
            || self.parser.is_within_request()
            || matches!(self.stream.read_buf(&mut self.input).now_or_never(), Some(Ok(1..)))
    }

    fn push(&mut self, mut reply: Reply, memory: Option<Share>) {
        if is_repeatable(&reply) && (self.pipelines_writes || self.has_input()) {
            reply = in_pipeline(reply);
        }
        self.face.count(&reply);
        self.owed.extend(memory);
        reply.write(self.session.protocol, &mut self.output);
    }

    async fn flush_if_full(&mut self) -> Result<(), End> {
        // The next command may wait for memory, so the replies before it must not hold any.
        if self.output.len() >= FLUSH_BYTES || !self.owed.is_empty() {
            Ok(self.flush().await?)
        } else {
            Ok(())
        }
    }

    /// Sends all replies. A client that does not take them is given up.
    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        let limits = self.face.frontend.limits();
        let pause_max = limits.body_pause_max;
        // Checked first, because the capacity no longer includes what has been written.
        let is_large = self.output.capacity() > KEPT_OUTPUT_BYTES_MAX;
        let mut pieces = (!self.owed.is_empty()).then(|| Pieces::of_response(limits));
        while self.output.has_remaining() {
            let write = self.stream.write_buf(&mut self.output);
            let bytes = match &mut pieces {
                Some(pieces) => {
                    let written = pieces.next_piece(write, self.owed.first()).await;
                    let bytes = written.ok_or(io::ErrorKind::TimedOut)??;
                    pieces.note(bytes);
                    bytes
                }
                None => timeout(pause_max, write).await??,
            };
            if bytes == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        timeout(pause_max, self.stream.flush()).await??;
        self.owed.clear();
        if is_large {
            self.output = BytesMut::new();
        }
        Ok(())
    }
}

fn operation_of(call: &Result<Call, Reply>) -> RedisOperation {
    match call {
        Ok(call) if call.writes() => RedisOperation::Write,
        Ok(Call::Key(_) | Call::Keys(..) | Call::Eval(_)) => RedisOperation::Read,
        Ok(Call::Scan(_) | Call::Size | Call::Names(_)) => RedisOperation::Scan,
        Ok(_) | Err(_) => RedisOperation::Other,
    }
}

/// Tells a client that must use an encrypted connection.
pub async fn turn_away(mut stream: Stream, entrance: Entrance) {
    let text: &[u8] = match entrance {
        Entrance::Unencrypted => b"-ERR this node takes encrypted connections only: use TLS\r\n",
        _ => b"-ERR max number of clients reached\r\n",
    };
    // The client is told or not; there is nobody else to tell.
    let _ = timeout(FAREWELL, stream.write_all(text)).await;
}
