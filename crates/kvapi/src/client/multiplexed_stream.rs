//! One `POST /v1/multiplex`: a task that owns the connection, writes the queued requests, and
//! delivers each response as it arrives.
//!
//! No request is written until pings have shown that frames flow in both directions. So an older
//! node or a buffering proxy never receives a request in a stream.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, SERVER, VIA};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::pool::NodePool;
use crate::headers::CONTENT_TYPE_DEFAULT;
use crate::multiplex::{CALLS_MAX, Frame, Kind, MULTIPLEX_PATH, encode_control, encode_request};

/// How long calls wait for a stream to open, as they would wait for a connection. Behind a
/// buffering proxy, the first concurrent calls are delayed by this much.
const QUEUE_WHILE_OPENING: Duration = Duration::from_millis(100);
/// How often a stream that accepts no more calls checks whether any caller still waits.
const ABANDONED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of the head or body of a received frame. A problem document can be larger than a
/// multiplexed value.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// nginx limits a request body to 1 MiB by default, so a stream through a proxy is replaced before
/// that.
const PROXIED_BYTES_MAX: usize = 960 << 10;

/// What became of a submitted request.
#[derive(Debug)]
pub(super) enum Delivery {
    Response(Response<Bytes>),
    /// The request has had no effect, and needs a connection of its own.
    Returned(Request<Bytes>),
    /// The node may have executed the request.
    Broken(Arc<str>),
}

/// The callers' side of a stream. Dropping it closes the stream once its calls have ended.
#[derive(Debug)]
pub(super) struct StreamHandle {
    queue: UnboundedSender<Submission>,
    has_opened: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Submission {
    request: Request<Bytes>,
    deadline: Instant,
    caller: oneshot::Sender<Delivery>,
}

/// The requests that have not been written. They return to their callers when this is dropped.
struct Queue {
    receiver: UnboundedReceiver<Submission>,
    batch: Vec<Submission>,
}

/// An open stream.
struct Connection {
    /// `None` once the request body has ended.
    outgoing: Option<UnboundedSender<Bytes>>,
    incoming: Incoming,
    input: BytesMut,
    last_id: u64,
    /// How many more bytes of requests the stream accepts.
    bytes_left: usize,
    /// The written requests without a response, including those that were cancelled.
    in_flight: BTreeMap<u64, Submission>,
    /// The earliest deadline of the requests written since the last frame arrived.
    response_due: Option<Instant>,
}

/// The request body. It holds at most [`CALLS_MAX`] frames.
struct Outgoing(UnboundedReceiver<Bytes>);

impl StreamHandle {
    /// Opens a stream in the background. Unless `may_queue` is true, requests are returned until
    /// the stream is open.
    pub(super) fn open(
        pool: Arc<NodePool>,
        connect_timeout: Duration,
        may_queue: bool,
    ) -> Arc<Self> {
        let ((queue, receiver), has_opened) = (unbounded_channel(), Arc::<AtomicBool>::default());
        let handle = Arc::new(Self { queue, has_opened: Arc::clone(&has_opened) });
        let mut queue = Queue { receiver, batch: Vec::new() };
        tokio::spawn(async move {
            let opened = tokio::select! {
                opened = timeout(connect_timeout, Box::pin(connect(pool, connect_timeout))) => opened,
                () = queue.return_all_after(may_queue.then_some(QUEUE_WHILE_OPENING)) => return,
            };
            match opened.unwrap_or_else(|_| Err("no response to a ping".to_owned())) {
                Ok((connection, transfer)) => {
                    has_opened.store(true, Ordering::Release);
                    tokio::select! {
                        biased;
                        () = transfer => {}
                        () = connection.run(queue) => {}
                    }
                }
                Err(reason) => tracing::debug!(reason, "not multiplexing calls"),
            }
        });
        handle
    }

    /// Queues a request. If the result is an error, the node may have executed the request.
    pub(super) fn submit(
        &self,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> oneshot::Receiver<Delivery> {
        let (caller, delivery) = oneshot::channel();
        if let Err(rejected) = self.queue.send(Submission { request, deadline, caller }) {
            rejected.0.return_to_caller();
        }
        delivery
    }

    pub(super) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    pub(super) fn has_opened(&self) -> bool {
        self.has_opened.load(Ordering::Acquire)
    }
}

impl Submission {
    fn return_to_caller(self) {
        let _ = self.caller.send(Delivery::Returned(self.request));
    }
}

impl Queue {
    /// Returns every request to its caller, starting after `delay`. Ends when no handle is left.
    async fn return_all_after(&mut self, delay: Option<Duration>) {
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        while let Some(submission) = self.receiver.recv().await {
            submission.return_to_caller();
        }
    }

    /// Collects the requests that are ready in `batch`. Returns false if no handle is left.
    async fn fill_batch(&mut self) -> bool {
        if self.batch.is_empty() && self.receiver.recv_many(&mut self.batch, CALLS_MAX).await == 0 {
            return false;
        }
        // Other runnable tasks may be about to submit requests. Without this, the runtime would run
        // this task after each of them.
        yield_now().await;
        self.batch.extend(std::iter::from_fn(|| self.receiver.try_recv().ok()));
        true
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.receiver.close();
        let queued = std::iter::from_fn(|| self.receiver.try_recv().ok());
        self.batch.drain(..).chain(queued).for_each(Submission::return_to_caller);
    }
}

/// Opens a stream. Also returns the future that moves its bytes, which never completes.
async fn connect(
    pool: Arc<NodePool>,
    timeout: Duration,
) -> Result<(Connection, impl Future<Output = ()>), String> {
    let socket = TokioIo::new(pool.connect(timeout).await?);
    let (mut sender, transfer) = http1::handshake(socket).await.map_err(|it| it.to_string())?;
    let mut transfer = Box::pin(async move {
        // The response body reports an error, after the frames that precede it.
        let _ = transfer.await;
        pending().await
    });
    let (outgoing, body) = unbounded_channel();
    let mut request = Request::new(Outgoing(body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(MULTIPLEX_PATH);
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE_DEFAULT));
    pool.add_headers(request.headers_mut());
    let handshake = async {
        let _ = outgoing.send(ping());
        let response = sender.send_request(request).await.map_err(|it| it.to_string())?;
        if response.status() != StatusCode::OK {
            return Err(format!("{}: status {}", pool.authority(), response.status()));
        }
        // Nodes send neither header.
        let is_proxied = [SERVER, VIA].iter().any(|name| response.headers().contains_key(name));
        let mut connection = Connection {
            bytes_left: if is_proxied { PROXIED_BYTES_MAX } else { usize::MAX },
            outgoing: Some(outgoing),
            incoming: response.into_body(),
            input: BytesMut::new(),
            last_id: 0,
            in_flight: BTreeMap::new(),
            response_due: None,
        };
        connection.receive_ping().await?;
        // A proxy may stop forwarding the request once the response has started.
        connection.send(ping());
        connection.receive_ping().await?;
        Ok(connection)
    };
    let connection = tokio::select! {
        connection = handshake => connection?,
        () = &mut transfer => unreachable!("it never completes"),
    };
    Ok((connection, transfer))
}

fn ping() -> Bytes {
    let mut frame = BytesMut::new();
    encode_control(&mut frame, Kind::Ping, 0, "");
    frame.freeze()
}

impl Connection {
    async fn run(mut self, queue: Queue) {
        let Err(reason) = self.serve(queue).await else { return };
        let reason: Arc<str> = reason.into();
        for Submission { caller, .. } in self.in_flight.into_values() {
            let _ = caller.send(Delivery::Broken(Arc::clone(&reason)));
        }
    }

    /// Serves calls until either side stops, and then waits for the remaining responses.
    async fn serve(&mut self, mut queue: Queue) -> Result<(), String> {
        while self.outgoing.is_some() {
            tokio::select! {
                biased;
                frame = self.receive() => self.deliver(frame?)?,
                is_open = queue.fill_batch() => match is_open && !self.is_silent() {
                    true => self.write(&mut queue.batch),
                    false => self.outgoing = None,
                },
            }
        }
        drop(queue);
        while self.in_flight.values().any(|call| !call.caller.is_closed()) {
            if let Ok(frame) = timeout(ABANDONED_CHECK_INTERVAL, self.receive()).await {
                self.deliver(frame?)?;
            }
        }
        Ok(())
    }

    /// Returns whether the connection may be half-open, and would then fail every later call too.
    fn is_silent(&self) -> bool {
        self.response_due.is_some_and(|due| due <= Instant::now())
    }

    fn write(&mut self, batch: &mut Vec<Submission>) {
        let mut output = BytesMut::with_capacity(batch.len() * 128);
        for submission in batch.drain(..).filter(|it| !it.caller.is_closed()) {
            // At its limit, the node would not read the request until an earlier one has completed.
            if self.in_flight.len() >= CALLS_MAX || output.len() >= self.bytes_left {
                submission.return_to_caller();
                continue;
            }
            self.last_id += 1;
            let due = self.response_due.get_or_insert(submission.deadline);
            *due = submission.deadline.min(*due);
            encode_request(&mut output, self.last_id, &submission.request);
            self.in_flight.insert(self.last_id, submission);
        }
        self.bytes_left = self.bytes_left.saturating_sub(output.len());
        if !output.is_empty() {
            self.send(output.freeze());
        }
        if self.bytes_left == 0 {
            self.outgoing = None;
        }
    }

    fn send(&self, frames: Bytes) {
        if let Some(outgoing) = &self.outgoing {
            // If the connection is closed, `receive` reports that.
            let _ = outgoing.send(frames);
        }
    }

    fn deliver(&mut self, frame: Frame) -> Result<(), String> {
        self.response_due = None;
        let id = frame.id;
        let is_get = |call: &Submission| call.request.method() == Method::GET;
        match frame.kind {
            Kind::Response => {
                let response = frame.into_response().map_err(|error| error.to_string())?;
                let call = self.in_flight.remove(&id).ok_or("a response has an unknown ID")?;
                let _ = call.caller.send(Delivery::Response(response));
            }
            Kind::TooLarge if self.in_flight.get(&id).is_some_and(is_get) => {
                self.in_flight.remove(&id).into_iter().for_each(Submission::return_to_caller);
            }
            Kind::GoAway => {
                self.outgoing = None;
                let unread = self.in_flight.split_off(&id.saturating_add(1));
                unread.into_values().for_each(Submission::return_to_caller);
            }
            Kind::Request | Kind::Ping | Kind::TooLarge => {
                return Err(format!("unexpected {:?} frame", frame.kind));
            }
        }
        Ok(())
    }

    async fn receive_ping(&mut self) -> Result<(), String> {
        match self.receive().await?.kind {
            Kind::Ping => Ok(()),
            other => Err(format!("a ping was answered with a {other:?} frame")),
        }
    }

    /// Returns the next frame. Cancelling this loses no input.
    async fn receive(&mut self) -> Result<Frame, String> {
        loop {
            let frame = Frame::take(&mut self.input, RESPONSE_BYTES_MAX);
            if let Some(frame) = frame.map_err(|error| error.to_string())? {
                return Ok(frame);
            }
            let chunk = self.incoming.frame().await.ok_or("the node ended the stream")?;
            let chunk = chunk.map_err(|error| format!("the stream was interrupted: {error}"))?;
            self.input.extend_from_slice(chunk.data_ref().map_or(&[], |data| data));
        }
    }
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<hyper::body::Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|frames| Some(Ok(hyper::body::Frame::data(frames?))))
    }
}
