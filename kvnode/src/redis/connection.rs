//! One connection: requests are read, executed in their order, and answered together once no more are waiting.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use kvapi::batch::BATCH_BYTES_MAX;
use kvapi::stream::Stream;
use kvredis::{Call, Guard, Operation, Parser, ParserLimits, ProtocolError, Reply, Request, call};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

use super::errors::{STRANGER, no_room, of_refusal};
use super::keys::Keys;
use super::serve::RedisServer;
use super::session::Session;
use super::slots::Place;
use crate::frontend::accept::raised;
use crate::frontend::auth::Caller;
use crate::frontend::quotas::{ConnectionQuotas, Quotas, Share};
use crate::frontend::reading::{BodyError, Pieces};
use crate::frontend::rejection::of_body;
use crate::observability::metrics::RedisOperation;
use crate::tls::Entrance;

/// Room that an idle connection has for the next requests.
const READ_BYTES_MIN: usize = 4 << 10;
/// Room that a connection has which sends much.
const READ_BYTES_MAX: usize = 64 << 10;
/// Replies are sent once there are so many bytes, although more requests are waiting.
const FLUSH_BYTES: usize = 64 << 10;
/// What a connection may hold without having it counted.
pub(super) const UNCOUNTED_BYTES: usize = 64 << 10;
/// Bytes of a request beside its value, which may be as long as values can be.
const BESIDE_VALUE_BYTES: usize = 64 << 10;
/// Writes to one key that share an entry of the log.
const WRITES_IN_A_ROW_MAX: usize = 256;
/// Bytes of requests after which no further write shares the entry.
const BYTES_IN_A_ROW_MAX: usize = 1 << 20;
/// Time for which a client that has sent nonsense is still listened to, so that it gets to see why it is sent away.
const FAREWELL: Duration = Duration::from_millis(200);

/// What came next: a request, as far as it was understood.
type Next = Result<Option<Result<Call, Reply>>, ProtocolError>;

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
    guard: Guard,
    input: BytesMut,
    /// Room for what is read next.
    room: usize,
    output: BytesMut,
    /// A request that was read too early.
    ahead: Option<Next>,
    quotas: ConnectionQuotas,
    /// The memory that the requests take, and how much that is.
    held: Option<(Share, usize)>,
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
            guard: Guard::default(),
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
                Ok(Some(call)) => self.answer(call).await,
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
        if let Some(ahead) = self.ahead.take() {
            return ahead;
        }
        let now_ms = || self.face.frontend.service().clock_ms();
        let Some(request) = self.parser.next(&mut self.input)? else { return Ok(None) };
        Ok(Some(match request {
            Request::Command(words) => {
                self.guard.parse(&words, !self.input.is_empty(), now_ms())?
            }
            Request::TooLarge => {
                Err(of_refusal(of_body(BodyError::TooLarge { bytes_max: BATCH_BYTES_MAX })))
            }
            Request::Dropped => Err(of_refusal(of_body(BodyError::Overloaded))),
        }))
    }

    /// Sends what is to be sent, and waits until more has been received.
    async fn wait(&mut self, closing: &mut watch::Receiver<bool>) -> Result<(), End> {
        self.flush().await?;
        if !self.parser.is_within_request() {
            self.held = None;
        }
        let (frontend, place) = (Arc::clone(&self.face.frontend), Arc::clone(&self.place));
        self.parser.treat_as_stranger(matches!(self.caller(), Caller::Nobody));
        let limits = frontend.limits();
        if self.input.is_empty() && !self.parser.is_within_request() {
            place.note_idle();
            let is_stranger = matches!(self.caller(), Caller::Nobody);
            let patience = if is_stranger { limits.head_timeout } else { Duration::MAX };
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
                Ok(Ok(0) | Err(_)) | Err(_) => Err(End::Now),
            };
        }
        // The rest of a request has to come, at a certain rate.
        let mut pieces = Pieces::new(limits);
        loop {
            let missing = self.parser.next_bytes().saturating_sub(self.input.len());
            // Once a part of it is there, the rest is likely to follow.
            self.input.reserve(missing.min(self.input.len()).max(READ_BYTES_MIN));
            self.count();
            let read = timeout(pieces.patience(), self.stream.read_buf(&mut self.input)).await;
            match read {
                Ok(Ok(bytes @ 1..)) => pieces.note(bytes),
                Ok(Ok(0) | Err(_)) | Err(_) => return Err(End::Now),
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

    /// Counts the memory that the request takes which is being read. If there is none, the request is dropped.
    fn count(&mut self) {
        let bytes = self.parser.held_bytes() + self.input.capacity();
        let (mut share, counted) = match self.held.take() {
            Some(held) => held,
            None if bytes <= UNCOUNTED_BYTES => return,
            None => match self.quotas().bodies.take(0) {
                Some(share) => (share, 0),
                None => return self.parser.drop_request(),
            },
        };
        if bytes <= counted || share.grow(bytes - counted) {
            self.held = Some((share, counted.max(bytes)));
        } else {
            self.parser.drop_request();
        }
    }

    fn quotas(&self) -> Arc<Quotas> {
        self.face.frontend.quotas_of_client(&self.quotas, self.caller().token_id())
    }

    /// Executes a request, and those after it that can share its entry of the log.
    async fn answer(&mut self, call: Result<Call, Reply>) -> Result<(), End> {
        let caller = self.caller();
        let is_stranger = matches!(caller, Caller::Nobody);
        let face = Arc::clone(&self.face);
        let keys = Keys::new(&face.frontend, &caller);
        let (operation, started) = (operation_of(&call), Instant::now());
        let note = |count| face.frontend.metrics().redis.note(operation, count, started.elapsed());
        let reply = match call {
            Ok(call) if is_stranger && !call.is_for_strangers() => {
                Err(Reply::Error(STRANGER.to_owned()))
            }
            Err(error) => Err(error),
            Ok(Call::Answered(reply)) => Ok(reply),
            Ok(Call::Key(operation)) if operation.is_one_write() => {
                let run = self.in_a_row(operation);
                let replies = keys.in_a_row(run).await;
                note(replies.len());
                for reply in replies {
                    self.push(&reply);
                }
                return self.flush_if_full().await;
            }
            // Once it has written, its reply must be sent whether there is room or not.
            Ok(Call::Key(it)) if it.writes() && it.reads() && !self.has_room_for_value() => {
                Err(no_room())
            }
            // Boxed: what is asked most would carry the room of all others around.
            Ok(Call::Key(operation)) => Box::pin(keys.one(operation)).await,
            Ok(Call::Keys(operations, combine)) => {
                Box::pin(keys.several(operations, combine, &self.quotas())).await
            }
            Ok(Call::Together(together)) => Box::pin(keys.together(together)).await,
            Ok(Call::Scan(scan)) => Box::pin(keys.scan(scan, &face.cursors)).await,
            Ok(Call::Size) => Box::pin(keys.size()).await,
            #[cfg(feature = "faults")]
            Ok(Call::Clear) => Box::pin(keys.clear()).await,
            Ok(Call::Session(call::Session::Info(sections))) => Ok(face.facts().info(&sections)),
            Ok(Call::Session(call::Session::Settings(names))) => Ok(face.facts().settings(&names)),
            Ok(Call::Session(call::Session::Quit)) => {
                self.push(&Reply::OK);
                self.flush().await?;
                return Err(End::Now);
            }
            Ok(Call::Session(call)) => {
                let reply = Box::pin(self.session.answer(&face.frontend, call)).await;
                self.parser.treat_as_stranger(matches!(self.caller(), Caller::Nobody));
                reply
            }
        };
        note(1);
        self.push_counted(reply.unwrap_or_else(|error| error), operation);
        self.flush_if_full().await
    }

    /// The writes to the key of this one that come next.
    fn in_a_row(&mut self, first: Operation) -> Vec<Operation> {
        let (mut run, before) = (vec![first], self.input.len());
        while run.len() < WRITES_IN_A_ROW_MAX && before - self.input.len() < BYTES_IN_A_ROW_MAX {
            match self.next() {
                Ok(None) => break,
                Ok(Some(Ok(Call::Key(next)))) if next.is_one_write() && next.key == run[0].key => {
                    run.push(next);
                }
                other => {
                    self.ahead = Some(other);
                    break;
                }
            }
        }
        run
    }

    fn has_room_for_value(&self) -> bool {
        self.quotas().answers.take(self.face.frontend.limits().value_bytes_max).is_some()
    }

    /// Adds a reply that may be long. Without memory for it, a command that has changed nothing is refused.
    fn push_counted(&mut self, mut reply: Reply, operation: RedisOperation) {
        let bytes = reply.value_bytes();
        if bytes > UNCOUNTED_BYTES {
            match self.quotas().answers.take(bytes) {
                Some(share) => self.owed.push(share),
                None if matches!(operation, RedisOperation::Write) => {}
                None => reply = no_room(),
            }
        }
        self.push(&reply);
    }

    fn push(&mut self, reply: &Reply) {
        self.face.count(reply);
        reply.write(self.session.protocol, &mut self.output);
    }

    async fn flush_if_full(&mut self) -> Result<(), End> {
        if self.output.len() >= FLUSH_BYTES { Ok(self.flush().await?) } else { Ok(()) }
    }

    /// Sends all replies. A client that does not take them is given up.
    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        let pause_max = self.face.frontend.limits().body_pause_max;
        while self.output.has_remaining() {
            if timeout(pause_max, self.stream.write_buf(&mut self.output)).await?? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        timeout(pause_max, self.stream.flush()).await??;
        self.owed.clear();
        if self.output.capacity() > FLUSH_BYTES {
            self.output = BytesMut::new();
        }
        Ok(())
    }
}

fn operation_of(call: &Result<Call, Reply>) -> RedisOperation {
    let of = |writes| if writes { RedisOperation::Write } else { RedisOperation::Read };
    match call {
        Ok(Call::Key(operation)) => of(operation.writes()),
        Ok(Call::Keys(operations, _)) => of(operations.iter().any(Operation::writes)),
        Ok(Call::Together(_)) => RedisOperation::Write,
        Ok(Call::Scan(_) | Call::Size) => RedisOperation::Scan,
        #[cfg(feature = "faults")]
        Ok(Call::Clear) => RedisOperation::Write,
        Ok(Call::Answered(_) | Call::Session(_)) | Err(_) => RedisOperation::Other,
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
