//! Requests to one peer, multiplexed on one connection and matched to their responses by ID.
//!
//! If a request is taken back from the queue, no byte of it was sent. Once the writer has taken a request, it counts as sent, even if the write fails.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use metrics::{Counter, Histogram, counter, histogram};
use thiserror::Error;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

use super::admission::Wire;
use super::backlog::release_buffer;
use super::body::{append_request, parse_answers};
use super::frame::{FrameError, FrameKind, FrameReader, Sender, append_frame};
use super::halves::ReadHalf;
use super::hello::{Channel, Greeted};
use super::link::Link;
use super::outbox::FRAME_BYTES_SOFT;
use crate::rpc::messages::{PeerAnswer, PeerRequest};

/// The most requests that are queued for one connection.
const QUEUE_MAX: usize = 4096;
/// The most bytes of requests that are queued for one connection.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The most requests that await a response on one connection.
const PENDING_MAX: usize = 16 << 10;
/// Interval for checking whether callers still wait on a superseded connection.
const DRAIN_POLL: Duration = Duration::from_millis(100);

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CallError {
    /// No byte of the request left this node: it was not applied.
    #[error("the request was not sent: {0}")]
    NotSent(NotSent),
    /// The connection ended after the request was sent: its outcome is unknown.
    #[error("the connection closed before the response arrived")]
    Lost,
    /// The deadline passed after the request was sent: its outcome is unknown.
    #[error("timed out waiting for the response")]
    Deadline,
}

/// Why a request was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NotSent {
    #[error("the node is not registered in the cluster")]
    UnknownNode,
    #[error("the node cannot be reached")]
    Unreachable,
    #[error("too many requests are queued for the node")]
    Overloaded,
    #[error("the deadline passed while the request was queued")]
    Expired,
    /// The request exceeds the frame size limit.
    #[error("the request is too large")]
    TooLong,
}

type Answered = Result<PeerAnswer, CallError>;

/// Holds a request until the writer or the caller takes it, so that a stuck queue keeps no abandoned values in memory.
#[derive(Debug)]
struct Unsent(Mutex<Option<PeerRequest>>);

impl Unsent {
    fn take(&self) -> Option<PeerRequest> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Drops the request. Returns `false` if it was already taken.
    fn abandon(&self) -> bool {
        self.take().is_some()
    }
}

#[derive(Debug)]
struct QueuedCall {
    request: Arc<Unsent>,
    bytes: usize,
    deadline: Instant,
    answer: oneshot::Sender<Answered>,
}

#[derive(Debug, Default)]
struct Shared {
    queued_bytes: AtomicUsize,
    /// The last connection attempt failed, and no retry has succeeded or been triggered by the peer.
    away: AtomicBool,
}

/// The callers' end of a peer's request queue.
#[derive(Debug)]
pub(super) struct Calls {
    queue: mpsc::Sender<QueuedCall>,
    shared: Arc<Shared>,
}

/// The task that sends a peer's queued requests.
#[derive(Debug)]
pub(super) struct CallsTask {
    queue: mpsc::Receiver<QueuedCall>,
    shared: Arc<Shared>,
    frames: Counter,
    requests_per_frame: Histogram,
}

/// Creates a peer's request queue and its task.
pub(super) fn calls() -> (Calls, CallsTask) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    let shared = Arc::<Shared>::default();
    let task = CallsTask {
        queue: receiver,
        shared: Arc::clone(&shared),
        frames: counter!("ringkv_peer_frames_sent_total", "kind" => "requests"),
        requests_per_frame: histogram!("ringkv_peer_requests_per_frame"),
    };
    (Calls { queue: sender, shared }, task)
}

/// Takes the request back if its caller is dropped before the request is sent.
struct AbandonOnDrop<'a>(&'a Unsent);

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl Calls {
    /// Sends a request and waits for the response.
    pub async fn call(&self, request: PeerRequest, deadline: Instant) -> Answered {
        if self.shared.away.load(Ordering::Acquire) {
            return Err(CallError::NotSent(NotSent::Unreachable));
        }
        let bytes = request.size();
        let queued = self.shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        let unsent = Arc::new(Unsent(Mutex::new(Some(request))));
        let call = QueuedCall { request: Arc::clone(&unsent), bytes, deadline, answer };
        if queued.saturating_add(bytes) > QUEUE_BYTES_MAX || self.queue.try_send(call).is_err() {
            self.shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(CallError::NotSent(NotSent::Overloaded));
        }
        let _abandon = AbandonOnDrop(&unsent);
        match tokio::time::timeout_at(deadline.into(), answered).await {
            Ok(Ok(answered)) => answered,
            // The task was dropped, together with its peer.
            Ok(Err(_gone)) if unsent.abandon() => Err(CallError::NotSent(NotSent::Unreachable)),
            Ok(Err(_gone)) => Err(CallError::Lost),
            Err(_elapsed) if unsent.abandon() => Err(CallError::NotSent(NotSent::Expired)),
            Err(_elapsed) => Err(CallError::Deadline),
        }
    }
}

/// The reply channels of sent requests, by ID.
type Pending = Mutex<HashMap<u64, oneshot::Sender<Answered>>>;

impl CallsTask {
    /// Connects, sends requests and delivers responses until the callers' end is dropped.
    pub async fn run(mut self, mut link: Link) {
        while !self.queue.is_closed() {
            match link.connect(Channel::Requests).await {
                Ok(connection) => {
                    self.shared.away.store(false, Ordering::Release);
                    let mut next = Ok(Some(connection));
                    while let Ok(Some(connection)) = next {
                        next = self.drive(&link, connection).await;
                    }
                    next.err().inspect(|error| link.lost("requests", error));
                }
                Err(pause) => {
                    self.shared.away.store(true, Ordering::Release);
                    self.fail_queued();
                    match link.pause(pause).await {
                        // The peer is back, so requests wait for the next dial.
                        true => self.shared.away.store(false, Ordering::Release),
                        false => self.fail_queued(),
                    }
                }
            }
        }
    }

    /// Uses a connection until it closes. Requests that have no response by then are lost. If a better connection supersedes it, returns that connection, and keeps reading the outstanding responses in the background.
    async fn drive(
        &mut self,
        link: &Link,
        connection: Greeted,
    ) -> Result<Option<Greeted>, FrameError> {
        let Greeted { wire: Wire { mut reader, mut writer, .. }, mut pass, relay } = connection;
        let (pending, outdated) = (Pending::default(), link.outdated(relay, Channel::Requests));
        let ended = tokio::select! {
            () = pass.revoked() => Err(FrameError::Truncated),
            ended = read_answers(&mut reader, &pending) => ended.map(|()| None),
            ended = self.write_requests(link, &mut writer, &pending, outdated) => ended,
        };
        if ended.is_err() {
            lose_all(&pending);
            return ended;
        }
        tokio::spawn(async move {
            let _still_open = writer;
            tokio::select! {
                () = pass.revoked() => {}
                _ = read_answers(&mut reader, &pending) => {}
                () = all_answered(&pending) => {}
            }
            lose_all(&pending);
        });
        ended
    }

    async fn write_requests(
        &mut self,
        link: &Link,
        writer: &mut (impl AsyncWrite + Unpin),
        pending: &Pending,
        outdated: impl Future<Output = Option<Greeted>>,
    ) -> Result<Option<Greeted>, FrameError> {
        let mut outdated = Box::pin(outdated);
        let mut next_id = 1;
        let mut buffer = Vec::new();
        let mut queued = Vec::new();
        loop {
            tokio::select! {
                biased;
                next = &mut outdated => return Ok(next),
                count = self.queue.recv_many(&mut queued, QUEUE_MAX) => if count == 0 {
                    return Ok(None);
                }
            }
            // tokio runs a woken task right after its waker. Other tasks that are ready go first, to share the frame.
            tokio::task::yield_now().await;
            queued.extend(std::iter::from_fn(|| self.queue.try_recv().ok()).take(QUEUE_MAX));
            let bytes = queued.iter().map(|call: &QueuedCall| call.bytes).sum();
            self.shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            let mut calls = queued.drain(..).peekable();
            while calls.peek().is_some() {
                let now = Instant::now();
                let sender = Sender::of(link.local());
                let count = append_frame(&mut buffer, FrameKind::Requests, &sender, |body| {
                    let start = body.len();
                    let mut count = 0;
                    while body.len() - start < FRAME_BYTES_SOFT
                        && let Some(call) = calls.next()
                    {
                        count += usize::from(take(call, next_id, now, body, pending));
                        next_id += 1;
                    }
                    count
                })?;
                if count > 0 {
                    self.frames.increment(1);
                    self.requests_per_frame.record(count as f64);
                    writer.write_all(&buffer).await?;
                    writer.flush().await?;
                }
                buffer.clear();
            }
            if self.queue.is_empty() {
                release_buffer(&mut buffer);
            }
        }
    }

    fn fail_queued(&mut self) {
        while let Ok(call) = self.queue.try_recv() {
            self.shared.queued_bytes.fetch_sub(call.bytes, Ordering::Relaxed);
            refuse(call, NotSent::Unreachable);
        }
    }
}

/// Waits until no caller waits for a response any more.
async fn all_answered(pending: &Pending) {
    while !lock(pending).values().all(oneshot::Sender::is_closed) {
        tokio::time::sleep(DRAIN_POLL).await;
    }
}

fn lose_all(pending: &Pending) {
    for (_, answer) in lock(pending).drain() {
        // The caller may have been dropped.
        let _ = answer.send(Err(CallError::Lost));
    }
}

/// Fails a request as not sent, unless its caller has already abandoned it.
fn refuse(call: QueuedCall, why: NotSent) {
    if call.request.abandon() {
        let _ = call.answer.send(Err(CallError::NotSent(why)));
    }
}

/// Appends a request to a frame body, unless it has expired, was abandoned or exceeds a limit. Returns whether it was appended.
fn take(call: QueuedCall, id: u64, now: Instant, body: &mut Vec<u8>, pending: &Pending) -> bool {
    let Some(remaining) = call.deadline.checked_duration_since(now).filter(|left| !left.is_zero())
    else {
        refuse(call, NotSent::Expired);
        return false;
    };
    if call.bytes > FrameKind::Requests.body_bytes_max() / 2 {
        refuse(call, NotSent::TooLong);
        return false;
    }
    let mut pending = lock(pending);
    if pending.len() >= PENDING_MAX {
        // The IDs of callers that have timed out are removed only here.
        pending.retain(|_, answer| !answer.is_closed());
    }
    if pending.len() >= PENDING_MAX {
        refuse(call, NotSent::Overloaded);
        return false;
    }
    let Some(request) = call.request.take() else { return false };
    append_request(body, id, remaining.max(Duration::from_millis(1)), &request);
    pending.insert(id, call.answer);
    true
}

async fn read_answers(
    reader: &mut FrameReader<ReadHalf>,
    pending: &Pending,
) -> Result<(), FrameError> {
    while let Some(frame) = reader.next().await? {
        if frame.kind != FrameKind::Answers {
            return Err(FrameError::NotAFrame);
        }
        let answers = parse_answers(&frame.body).map_err(|error| {
            tracing::debug!(%error, "malformed answers");
            FrameError::NotAFrame
        })?;
        let mut pending = lock(pending);
        for (id, answer) in answers {
            if let Some(caller) = pending.remove(&id) {
                let _ = caller.send(answer.map_err(|_undecodable| CallError::Lost));
            }
        }
    }
    Err(FrameError::Truncated)
}

fn lock(pending: &Pending) -> std::sync::MutexGuard<'_, HashMap<u64, oneshot::Sender<Answered>>> {
    pending.lock().unwrap_or_else(PoisonError::into_inner)
}
