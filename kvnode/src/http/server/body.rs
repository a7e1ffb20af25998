//! Reads request bodies, with limits on size, time and the total memory of all requests.
//!
//! The body of a rejected request is drained for a while as the response is sent. Otherwise a
//! client that sends everything before it reads would get a connection reset, or a stream reset
//! over HTTP/2, and never see the error.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use http::request::Parts;
use http::{Version, header};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::timeout;

use crate::frontend::limits::{ClientLimits, DRAIN_BYTES_MAX, DRAIN_TIME_MAX};
use crate::frontend::reading::{BodyError, ChunkTimer};
use crate::runtime::memory::{Permit, Pool};

/// Initial memory for a body, regardless of its declared length. The body gets more as its bytes
/// arrive.
const INITIAL_BYTES: usize = 16 << 10;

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
    /// The client sent `Expect` and has not received `100 Continue`, so there is nothing to drain.
    awaits_continue: bool,
    is_http2: bool,
}

impl RequestBody {
    #[must_use]
    pub fn new(head: &Parts, incoming: Incoming) -> Self {
        Self {
            awaits_continue: !incoming.is_end_stream() && head.headers.contains_key(header::EXPECT),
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

/// Reads a whole body into memory. Over HTTP/1, a large body waits for memory for up to the request
/// timeout.
pub async fn read<B: Body<Data = Bytes> + Unpin>(
    body: &mut B,
    version: Version,
    bytes_max: usize,
    quota: &Pool,
    limits: &ClientLimits,
) -> Result<BufferedBody, BodyError> {
    let too_large = BodyError::TooLarge { bytes_max };
    let declared = match body.size_hint().exact() {
        None => None,
        Some(length) => match usize::try_from(length) {
            Ok(length) if length <= bytes_max => Some(length),
            Ok(_) | Err(_) => return Err(too_large),
        },
    };
    let length_max = declared.unwrap_or(bytes_max);
    let reserved = INITIAL_BYTES.min(length_max);
    let mut share = quota.empty_permit();
    if !share.try_resize(reserved) {
        share = wait_for_memory(quota, reserved, limits).await?;
    }
    let mut bytes = Vec::with_capacity(reserved);
    let mut timer = ChunkTimer::new(limits);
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
            if capacity > share.bytes() && !share.try_resize(capacity) {
                // The unread data of a waiting HTTP/2 stream would fill the connection's flow
                // control window, and stall the streams whose memory it waits for.
                if version != Version::HTTP_2 {
                    // Release the memory first: bodies that hold some memory while waiting for more
                    // could deadlock.
                    share.shrink_to(0);
                    share = wait_for_memory(quota, length_max, limits).await?;
                } else if !share.grow(capacity - share.bytes()) {
                    // A body as large as the whole quota is admitted only if it holds nothing.
                    share.shrink_to(0);
                    share = quota.try_admit(length_max).ok_or(BodyError::Overloaded)?;
                }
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
    body: &mut B,
    limits: &ClientLimits,
) -> Result<(), BodyError> {
    if body.is_end_stream() {
        return Ok(());
    }

    let mut timer = ChunkTimer::new(limits);
    while next_chunk(&mut timer, body, None).await?.is_some() {}
    Ok(())
}

async fn wait_for_memory(
    quota: &Pool,
    bytes: usize,
    limits: &ClientLimits,
) -> Result<Permit, BodyError> {
    let deadline = Instant::now() + limits.request_timeout;
    quota.admit(bytes, deadline).await.ok_or(BodyError::Overloaded)
}

async fn next_chunk<B: Body<Data = Bytes> + Unpin>(
    timer: &mut ChunkTimer,
    body: &mut B,
    share: Option<&Permit>,
) -> Result<Option<Bytes>, BodyError> {
    loop {
        match timer.next_chunk(body.frame(), share).await {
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http_body_util::{Full, StreamBody};

    use super::*;

    #[tokio::test]
    async fn an_http2_body_does_not_wait_for_memory() {
        const MIB: usize = 1 << 20;
        let (quota, limits) = (Pool::new(MIB), ClientLimits::default());
        let _full = quota.take(MIB).unwrap();
        let result = |version| {
            let mut body = Full::new(Bytes::from(vec![0_u8; MIB]));
            read(&mut body, version, MIB, &quota, &limits).now_or_never()
        };
        assert!(result(Version::HTTP_11).is_none());
        assert!(matches!(result(Version::HTTP_2), Some(Err(BodyError::Overloaded))));
    }

    #[tokio::test]
    async fn an_http2_body_as_large_as_the_quota_fits_beside_its_own_headers() {
        const MIB: usize = 1 << 20;
        let (quota, limits) = (Pool::new(MIB), ClientLimits::default());
        let _headers = quota.take(100).unwrap();
        let frame = |_| Ok::<_, ()>(Frame::data(Bytes::from(vec![0_u8; MIB / 64])));
        let mut body = StreamBody::new(futures_util::stream::iter((0..64).map(frame)));
        let body = read(&mut body, Version::HTTP_2, MIB, &quota, &limits).await.unwrap();
        assert_eq!((body.bytes.len(), body.share.bytes()), (MIB, MIB));
    }
}
