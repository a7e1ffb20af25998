//! One multiplexed stream: a task that owns an upgraded connection, writes the queued requests, and
//! delivers each response as it arrives.
//!
//! A request stays in the queue until the socket and the node can take it. Until then its caller can
//! withdraw it, and knows that it was not applied.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use retry::{InFlight, jittered};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use super::activity::{Activity, MonitoredStream};
use super::exchange::Exchange;
use super::pool::{AGE_MAX, NodePool, NotSent, Sender};
use super::timeouts::Timeouts;
use crate::multiplex::{CALLS_MAX, Frame, Kind, MULTIPLEX_PATH, PROTOCOL, encode_request};

/// Maximum size of the head or body of a received frame. A problem document can be larger than a
/// multiplexed value.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The size of one read or write.
const BUFFER_BYTES: usize = 64 << 10;

/// What became of a submitted request.
#[derive(Debug)]
pub(super) enum Delivery {
    Done(Exchange),
    /// The stream has ended or has not opened, and the request has had no effect.
    Returned(Request<Bytes>),
    /// The value has this size, and needs a connection of its own.
    TooLarge(Request<Bytes>, usize),
}

/// How the attempt to open a stream has ended.
#[derive(Clone, Debug)]
pub(super) enum Opening {
    Upgraded,
    /// The node or a proxy has not responded with 101.
    Declined,
    Unreachable(NotSent),
}

/// The callers' side of a stream. Dropping it closes the stream.
#[derive(Debug)]
pub(super) struct StreamHandle {
    pub opening: Arc<OnceLock<Opening>>,
    pub activity: Arc<Activity>,
    pub retires_at: Instant,
    queue: UnboundedSender<Submission>,
    /// Outlasts the queue, which closes when the node sends a go-away frame.
    _in_use: oneshot::Sender<()>,
}

#[derive(Debug)]
struct Submission {
    request: Request<Bytes>,
    timeouts: Timeouts,
    /// Set by the task when it writes the request, or to `None` by a caller that withdraws it.
    sent_at: Arc<OnceLock<Option<Instant>>>,
    caller: oneshot::Sender<Delivery>,
    in_flight: InFlight,
}

/// The requests that have not been written. They return to their callers when this is dropped.
struct Queue {
    receiver: UnboundedReceiver<Submission>,
    batch: VecDeque<Submission>,
}

/// An open stream.
struct Connection {
    socket: MonitoredStream,
    input: BytesMut,
    output: BytesMut,
    is_flushed: bool,
    is_accepting: bool,
    last_id: u64,
    /// The written requests without a response, including those that were cancelled.
    in_flight: BTreeMap<u64, Submission>,
}

impl StreamHandle {
    /// Opens a stream in the background.
    pub fn open(pool: Arc<NodePool>, stretch: u32) -> Arc<Self> {
        let (queue, receiver) = unbounded_channel();
        let (_in_use, unused) = oneshot::channel();
        let (opening, activity) = Default::default();
        let retires_at = Instant::now() + jittered(AGE_MAX);
        let handle = Self { opening, activity, retires_at, queue, _in_use };
        let queue = Queue { receiver, batch: VecDeque::new() };
        let opening = Arc::clone(&handle.opening);
        let activity = Arc::clone(&handle.activity);
        tokio::spawn(async move {
            let authority = Arc::clone(&pool.authority);
            let opened = Box::pin(connect(pool, activity, stretch)).await;
            let _ = opening.set(opened.as_ref().err().cloned().unwrap_or(Opening::Upgraded));
            let Ok(mut connection) = opened else { return };
            let served = tokio::select! {
                biased;
                served = connection.serve(queue) => served,
                _ = unused => Ok(()),
            };
            let Err(error) = served else { return };
            for Submission { caller, .. } in connection.in_flight.into_values() {
                let reason = format!("{authority}: the stream was interrupted: {error}");
                let _ = caller.send(Delivery::Done(Exchange::Broken(reason)));
            }
        });
        Arc::new(handle)
    }

    pub async fn exchange(
        &self,
        pool: &NodePool,
        request: Request<Bytes>,
        timeouts: &Timeouts,
    ) -> Delivery {
        let (caller, delivery) = oneshot::channel();
        let sent_at = Arc::<OnceLock<_>>::default();
        let in_flight = pool.multiplexer.shedder.begin(timeouts.began.into_std());
        let submission = Submission {
            request,
            timeouts: *timeouts,
            sent_at: Arc::clone(&sent_at),
            caller,
            in_flight,
        };
        if let Err(rejected) = self.queue.send(submission) {
            return Delivery::Returned(rejected.0.request);
        }

        let due = || {
            let turn_due = timeouts.turn_due(pool, &self.activity);
            if turn_due <= Instant::now() {
                let _ = sent_at.set(None);
            }
            let sent_at = sent_at.get().copied().flatten();
            sent_at.map_or(turn_due, |it| timeouts.response_due(pool, &self.activity, it))
        };

        let exchange = match (timeouts.run(delivery, due).await, self.opening.get()) {
            (_, Some(Opening::Unreachable(error))) => Exchange::NotSent(error.clone()),
            (Some(Ok(delivery)), _) => return delivery,
            (Some(Err(_)), _) => Exchange::Broken(pool.describe("the connection was closed")),
            (None, _) => {
                self.activity.record_timeout(timeouts.began);
                match sent_at.get_or_init(|| None) {
                    Some(_) => Exchange::timed_out(pool, timeouts),
                    None => Exchange::still_queued(pool, timeouts),
                }
            }
        };
        Delivery::Done(exchange)
    }

    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }
}

impl Submission {
    fn return_to_caller(self) {
        let _ = self.caller.send(Delivery::Returned(self.request));
    }
}

impl Queue {
    /// Collects the requests that are ready in `batch`. Returns `None` if no handle is left.
    async fn fill_batch(&mut self) -> Option<()> {
        if self.batch.is_empty() {
            self.batch.push_back(self.receiver.recv().await?);
        }
        // Other runnable tasks may be about to submit requests. Without this, the runtime would run
        // this task after each of them.
        yield_now().await;
        self.batch.extend(std::iter::from_fn(|| self.receiver.try_recv().ok()));
        Some(())
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.receiver.close();
        let queued = std::iter::from_fn(|| self.receiver.try_recv().ok());
        self.batch.drain(..).chain(queued).for_each(Submission::return_to_caller);
    }
}

async fn connect(
    pool: Arc<NodePool>,
    activity: Arc<Activity>,
    stretch: u32,
) -> Result<Connection, Opening> {
    let sender = pool.dial(activity, stretch).await.map_err(Opening::Unreachable)?.sender;
    let upgraded = timeout(pool.options.read_attempt_timeout, upgrade(&pool, sender)).await;
    upgraded.unwrap_or_else(|_| Err("no response".to_owned())).map_err(|reason| {
        tracing::debug!(node = &*pool.authority, reason, "not multiplexing calls");
        Opening::Declined
    })
}

async fn upgrade(pool: &NodePool, mut sender: Sender) -> Result<Connection, String> {
    let mut request = Request::default();
    *request.uri_mut() = Uri::from_static(MULTIPLEX_PATH);
    request.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    request.headers_mut().insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
    pool.add_headers(request.headers_mut());
    let response = sender.send_request(request).await.map_err(|it| it.to_string())?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(format!("status {}", response.status()));
    }
    let upgraded = hyper::upgrade::on(response).await.map_err(|it| it.to_string())?;
    let parts = upgraded.downcast::<TokioIo<MonitoredStream>>().expect("the pool's socket type");
    Ok(Connection {
        socket: parts.io.into_inner(),
        input: parts.read_buf.into(),
        output: BytesMut::new(),
        is_flushed: true,
        is_accepting: true,
        last_id: 0,
        in_flight: BTreeMap::new(),
    })
}

impl Connection {
    /// Serves calls until the node stops reading, and then waits for the remaining responses.
    async fn serve(&mut self, mut queue: Queue) -> io::Result<()> {
        // A go-away frame may have arrived with the 101.
        self.deliver_all()?;
        while self.is_accepting {
            let has_room = self.is_flushed && self.in_flight.len() < CALLS_MAX;
            tokio::select! {
                biased;
                transferred = poll_fn(|context| self.poll_transfer(context)) => transferred?,
                Some(()) = queue.fill_batch(), if has_room => self.encode(&mut queue.batch),
            }
        }
        drop(queue);
        while !self.in_flight.is_empty() {
            poll_fn(|context| self.poll_transfer(context)).await?;
        }
        Ok(())
    }

    fn encode(&mut self, batch: &mut VecDeque<Submission>) {
        let now = Instant::now();
        while self.output.len() < BUFFER_BYTES
            && self.in_flight.len() < CALLS_MAX
            && let Some(mut call) = batch.pop_front()
        {
            if !call.caller.is_closed() && call.sent_at.set(Some(now)).is_ok() {
                self.last_id += 1;
                call.timeouts.update_header(call.request.headers_mut(), now);
                encode_request(&mut self.output, self.last_id, &call.request);
                self.in_flight.insert(self.last_id, call);
                self.is_flushed = false;
            }
        }
    }

    /// Completes when the output is flushed, or input was delivered.
    fn poll_transfer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_flushed
            && let Poll::Ready(flushed) = self.poll_flush(context)
        {
            // After an error, the input may still have responses and a go-away frame.
            self.is_accepting &= flushed.is_ok();
            self.is_flushed = true;
            return Poll::Ready(Ok(()));
        }
        self.input.reserve(BUFFER_BYTES);
        if ready!(pin!(self.socket.read_buf(&mut self.input)).poll(context))? == 0 {
            return Poll::Ready(Err(io::Error::other("the connection was closed")));
        }
        Poll::Ready(self.deliver_all())
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
        }
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn deliver_all(&mut self) -> io::Result<()> {
        let mut newest = None;
        let now = Instant::now();
        while let Some(frame) =
            Frame::take(&mut self.input, RESPONSE_BYTES_MAX).map_err(io::Error::other)?
        {
            newest = newest.max(self.deliver(frame, now)?);
        }
        if let Some(sent_at) = newest {
            self.socket.connection.record_response(sent_at);
            self.socket.node.record_response(sent_at);
        }
        Ok(())
    }

    /// Returns when the request was sent that the frame completes.
    fn deliver(&mut self, frame: Frame, now: Instant) -> io::Result<Option<Instant>> {
        let Frame { kind, id, .. } = frame;
        if kind == Kind::GoAway {
            self.is_accepting = false;
            let unread = self.in_flight.split_off(&id.saturating_add(1));
            unread.into_values().for_each(Submission::return_to_caller);
            return Ok(None);
        }
        let unexpected = || io::Error::other(format!("unexpected {kind:?} frame"));
        let Submission { request, sent_at, caller, in_flight, .. } =
            self.in_flight.remove(&id).ok_or_else(unexpected)?;
        let sent_at = sent_at.get().copied().flatten();
        let _ = caller.send(match kind {
            Kind::Response => {
                let response = frame.into_response().map_err(io::Error::other)?;
                if !is_rejection(response.status()) {
                    in_flight.complete(1, now.into_std());
                }
                Delivery::Done(Exchange::Responded(response))
            }
            Kind::TooLarge if request.method() == Method::GET => {
                let size = str::from_utf8(&frame.head).ok().and_then(|it| it.parse().ok());
                Delivery::TooLarge(request, size.unwrap_or(0))
            }
            Kind::Request | Kind::Ping | Kind::TooLarge | Kind::GoAway => return Err(unexpected()),
        });
        Ok(sent_at)
    }
}

/// Whether the node has responded without executing the request.
fn is_rejection(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::MISDIRECTED_REQUEST
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::SERVICE_UNAVAILABLE
    )
}
