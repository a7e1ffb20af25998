//! Reads request bodies, with limits on size, time and the total memory of all requests.
//!
//! The body of a rejected request is drained for a while as the response is sent. Otherwise a
//! client that sends everything before it reads would get a connection reset, or a stream reset
//! over HTTP/2, and never see the error.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Version, header};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::timeout;

use super::app::App;
use super::request_memory;
use crate::frontend::limits::{DRAIN_BYTES_MAX, DRAIN_TIME_MAX};
use crate::frontend::reading::{BodyError, ChunkTimer};
use crate::runtime::memory::Permit;

/// Initial memory for a body, regardless of its declared length. The body gets more as its bytes
/// arrive.
const INITIAL_BYTES: usize = 16 << 10;
/// hyper cannot send `100 Continue` over HTTP/2. curl and Go send their bodies after a second
/// anyway, and a client that still waits after this time gets a 417.
const CONTINUE_WAIT: Duration = Duration::from_secs(2);

/// A fully received body, and its share of the request buffer.
#[derive(Debug)]
pub struct BufferedBody {
    /// The body, in an allocation of exactly its size.
    pub bytes: Bytes,
    /// Must be held for as long as the bytes are in use.
    pub share: Permit,
}

/// The body of one request. When it is dropped, any unread part is drained, within limits.
#[derive(Debug)]
pub struct RequestBody {
    incoming: Option<Incoming>,
    /// The unread body of a multiplexed request, which has no `incoming`.
    buffered: Bytes,
    /// An HTTP/1.1 client waits for `100 Continue`, so there is nothing to drain.
    awaits_continue: bool,
    is_http2: bool,
}

impl RequestBody {
    #[must_use]
    pub fn new(head: &Parts, incoming: Incoming) -> Self {
        Self {
            awaits_continue: head.version == Version::HTTP_11
                && !incoming.is_end_stream()
                && expects_continue(head),
            incoming: Some(incoming),
            buffered: Bytes::new(),
            is_http2: head.version == Version::HTTP_2,
        }
    }

    /// Creates a body that has already been received.
    #[must_use]
    pub fn buffered(bytes: Bytes) -> Self {
        Self { incoming: None, buffered: bytes, awaits_continue: false, is_http2: false }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { incoming, buffered, awaits_continue, is_http2 } = &mut *self;
        *awaits_continue = false;

        let Some(incoming) = incoming else {
            let bytes = std::mem::take(buffered);
            return Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))));
        };

        Poll::Ready(match ready!(Pin::new(&mut *incoming).poll_frame(context)) {
            Some(frame) => Some(frame.map_err(|_| BodyError::Malformed)),
            // hyper also reports `RST_STREAM` and `GOAWAY` with `NO_ERROR` as the body's end, but
            // only `END_STREAM` completes a request.
            None if *is_http2 && !incoming.is_end_stream() => Some(Err(BodyError::Malformed)),
            None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().map_or(self.buffered.is_empty(), Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let buffered = || SizeHint::with_exact(self.buffered.len() as u64);
        self.incoming.as_ref().map_or_else(buffered, Incoming::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(incoming) = self.incoming.take()
            && !incoming.is_end_stream()
            && !self.awaits_continue
        {
            tokio::spawn(timeout(DRAIN_TIME_MAX, drain(incoming)));
        }
    }
}

/// Reads a whole body into memory, within the client's quota.
pub async fn read<B: Body<Data = Bytes> + Unpin>(
    app: &App,
    head: &Parts,
    body: &mut B,
    bytes_max: usize,
) -> Result<BufferedBody, BodyError> {
    let too_large = BodyError::TooLarge { bytes_max };
    let length_max = match body.size_hint().exact().map(usize::try_from) {
        None => bytes_max,
        Some(Ok(declared)) if declared <= bytes_max => declared,
        Some(Ok(_) | Err(_)) => return Err(too_large),
    };

    let mut share = request_memory::admit(app, head, INITIAL_BYTES.min(length_max)).await?;
    let mut bytes = Vec::with_capacity(share.bytes());
    let mut timer = start_timer(app, head);

    while !body.is_end_stream() {
        let Some(chunk) = next_chunk(&mut timer, body, Some(&share)).await? else { break };
        let length = bytes.len() + chunk.len();
        if length > bytes_max {
            return Err(too_large);
        }

        if length > bytes.capacity() {
            // Once an eighth has arrived, the rest is likely to follow, so allocate all of it.
            let growth = if length >= length_max / 8 { length_max } else { bytes.capacity() * 2 };
            let capacity = length.max(growth).min(length_max);
            if !request_memory::try_grow(app, head, &mut share, capacity) {
                // Release the memory first: bodies that hold some memory while waiting for more
                // could deadlock.
                share.shrink_to(0);
                share = request_memory::admit(app, head, length_max).await?;
            }
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&chunk);
    }

    share.shrink_to(bytes.len());
    Ok(BufferedBody { bytes: Bytes::from(bytes.into_boxed_slice()), share })
}

/// Waits for the end of a request whose body has no meaning. Until then, the client can still
/// abandon the request.
pub async fn skip<B: Body<Data = Bytes> + Unpin>(
    app: &App,
    head: &Parts,
    body: &mut B,
) -> Result<(), BodyError> {
    if body.is_end_stream() {
        return Ok(());
    }

    let mut timer = start_timer(app, head);
    while next_chunk(&mut timer, body, None).await?.is_some() {}
    Ok(())
}

fn start_timer(app: &App, head: &Parts) -> ChunkTimer {
    let mut timer = ChunkTimer::new(app.limits());
    if head.version == Version::HTTP_2 && expects_continue(head) {
        timer.limit_first_chunk(CONTINUE_WAIT);
    }
    timer
}

fn expects_continue(head: &Parts) -> bool {
    let expectation = head.headers.get(header::EXPECT);
    expectation.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

async fn next_chunk<B: Body<Data = Bytes> + Unpin>(
    timer: &mut ChunkTimer,
    body: &mut B,
    share: Option<&Permit>,
) -> Result<Option<Bytes>, BodyError> {
    loop {
        match timer.next_chunk(body.frame(), share).await {
            None if timer.limits_first_chunk() => return Err(BodyError::AwaitsContinue),
            None => return Err(BodyError::TooSlow),
            Some(None) => return Ok(None),
            Some(Some(Err(_))) => return Err(BodyError::Malformed),
            // Trailers are ignored.
            Some(Some(Ok(frame))) => {
                if let Ok(chunk) = frame.into_data() {
                    timer.record_chunk(chunk.len());
                    return Ok(Some(chunk));
                }
            }
        }
    }
}

async fn drain(mut incoming: Incoming) {
    let mut drained = 0;
    while drained < DRAIN_BYTES_MAX
        && let Some(Ok(frame)) = incoming.frame().await
    {
        drained += frame.data_ref().map_or(0, |chunk| chunk.len() as u64);
    }
}
