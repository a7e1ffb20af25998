//! The frames of `/v1/multiplex`, which carries many single-key requests on one connection.
//!
//! Both sides send a series of frames. A frame is `kind (1) | id (8) | head length (2) | body length
//! (4) | head | body`, with big-endian integers. A head is a list of fields, separated by `\n`: the
//! method and target of a request or the status of a response, then each header's name and value.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::header::{
    CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use thiserror::Error;

use crate::headers::{
    IDEMPOTENCY_KEY, KV_IDEMPOTENCY_WINDOW, KV_PARTITION, KV_RING_EPOCH, KV_ROUTE, KV_SERVED_BY,
    KV_TIMEOUT_MS,
};
use crate::stamp::{KV_STAMP, KV_TIMELINE};

/// Path of the route.
pub const MULTIPLEX_PATH: &str = "/v1/multiplex";
/// The value of the `Upgrade` header that opens a stream.
pub const PROTOCOL: &str = "ringkv-multiplex";
/// Maximum size of a request's head, of its body, and of a value in a response. Larger values need
/// a request of their own, so that they delay no other call.
pub const PART_BYTES_MAX: usize = 16 << 10;
/// A node stops reading a stream while this many of its requests are in progress.
pub const CALLS_MAX: usize = 1024;

const PREFIX_BYTES: usize = 15;
const SEPARATOR: u8 = b'\n';
/// More headers than a key request or its response can use.
const HEADERS_MAX: usize = 32;

/// The type of a [`Frame`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// From the client: a single-key request. IDs start at 1 and increase.
    Request = 1,
    /// From the node: the response to the request with this ID.
    Response = 2,
    /// From the client, and echoed by the node.
    Ping = 3,
    /// From the node: the value is too large, so send this read as a request of its own. The head is
    /// the size of the value.
    TooLarge = 4,
    /// From the node: requests after this ID are not executed. The head is the reason.
    GoAway = 5,
}

/// One element of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Frame {
    /// The type of the frame.
    pub kind: Kind,
    /// The request that the frame refers to.
    pub id: u64,
    /// The fields, separated by `\n`.
    pub head: Bytes,
    /// The body of the request or response.
    pub body: Bytes,
}

/// Why a frame is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The stream cannot continue.
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    /// The stream cannot continue.
    #[error("a frame's head or body exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// Only this frame is affected.
    #[error("invalid frame: {0}")]
    InvalidHead(&'static str),
}

impl Frame {
    /// Consumes the next frame of a stream. Returns `None` if that frame is still incomplete.
    ///
    /// # Errors
    /// If the kind is unknown, or the head or the body is larger than `bytes_max`.
    pub fn take(input: &mut BytesMut, bytes_max: usize) -> Result<Option<Self>, FrameError> {
        let Some(mut prefix) = input.get(..PREFIX_BYTES) else { return Ok(None) };
        let kind = match prefix.get_u8() {
            1 => Kind::Request,
            2 => Kind::Response,
            3 => Kind::Ping,
            4 => Kind::TooLarge,
            5 => Kind::GoAway,
            other => return Err(FrameError::UnknownKind(other)),
        };
        let id = prefix.get_u64();
        let head_bytes = usize::from(prefix.get_u16());
        let body_bytes = prefix.get_u32() as usize;
        if head_bytes.max(body_bytes) > bytes_max {
            return Err(FrameError::TooLarge(bytes_max));
        }
        let end = PREFIX_BYTES + head_bytes + body_bytes;
        // Copied, so that a frame that is kept for long does not pin the whole buffer.
        let Some(mut body) = input.get(PREFIX_BYTES..end).map(Bytes::copy_from_slice) else {
            return Ok(None);
        };
        input.advance(end);
        Ok(Some(Self { kind, id, head: body.split_to(head_bytes), body }))
    }

    /// Parses the frame as a request.
    ///
    /// # Errors
    /// [`FrameError::InvalidHead`] with the cause.
    pub fn into_request(self) -> Result<Request<Bytes>, FrameError> {
        let mut fields = self.head.split(|byte| *byte == SEPARATOR);
        let mut request = Request::new(self.body);
        let method = fields.next().and_then(|method| Method::from_bytes(method).ok());
        *request.method_mut() = method.ok_or(FrameError::InvalidHead("invalid method"))?;
        // `Uri` would drop a `#` and what follows it, which changes the key.
        let target = fields.next().filter(|it| it.starts_with(b"/") && !it.contains(&b'#'));
        let uri = target.and_then(|it| Uri::from_maybe_shared(self.head.slice_ref(it)).ok());
        *request.uri_mut() =
            uri.ok_or(FrameError::InvalidHead("the target must be a percent-encoded path"))?;
        *request.headers_mut() = parse_headers(&self.head, fields)?;
        Ok(request)
    }

    /// Parses the frame as a response.
    ///
    /// # Errors
    /// [`FrameError::InvalidHead`] with the cause.
    pub fn into_response(self) -> Result<Response<Bytes>, FrameError> {
        let mut fields = self.head.split(|byte| *byte == SEPARATOR);
        let mut response = Response::new(self.body);
        let status = fields.next().and_then(|status| StatusCode::from_bytes(status).ok());
        *response.status_mut() = status.ok_or(FrameError::InvalidHead("invalid status"))?;
        *response.headers_mut() = parse_headers(&self.head, fields)?;
        Ok(response)
    }
}

/// Returns whether a request fits in a frame.
#[must_use]
pub fn fits(request: &Request<Bytes>) -> bool {
    let headers = request.headers().iter();
    let headers: usize = headers.map(|(name, value)| name.as_str().len() + value.len() + 2).sum();
    let line = request.method().as_str().len() + 1 + target_of(request).len();
    (line + headers).max(request.body().len()) <= PART_BYTES_MAX
}

/// Appends a request, which must [fit](fits).
pub fn encode_request(output: &mut BytesMut, id: u64, request: &Request<Bytes>) {
    encode(output, Kind::Request, id, request.body(), |head| {
        head.put_slice(request.method().as_str().as_bytes());
        put_field(head, target_of(request).as_bytes());
        put_headers(head, request.headers());
    });
}

/// Appends a response.
pub fn encode_response(output: &mut BytesMut, id: u64, response: &Response<Bytes>) {
    encode(output, Kind::Response, id, response.body(), |head| {
        head.put_slice(response.status().as_str().as_bytes());
        put_headers(head, response.headers());
    });
}

/// Appends a frame without a body. `reason` must be short.
pub fn encode_control(output: &mut BytesMut, kind: Kind, id: u64, reason: &str) {
    encode(output, kind, id, &[], |head| head.put_slice(reason.as_bytes()));
}

fn encode(
    output: &mut BytesMut,
    kind: Kind,
    id: u64,
    body: &[u8],
    head: impl FnOnce(&mut BytesMut),
) {
    output.put_u8(kind as u8);
    output.put_u64(id);
    let head_length_at = output.len();
    output.put_u16(0);
    output.put_u32(u32::try_from(body.len()).expect("values are far smaller"));
    let head_at = output.len();
    head(output);
    let head_bytes = u16::try_from(output.len() - head_at).expect("callers limit the head");
    output[head_length_at..][..2].copy_from_slice(&head_bytes.to_be_bytes());
    output.put_slice(body);
}

fn target_of(request: &Request<Bytes>) -> &str {
    request.uri().path_and_query().map_or("/", |target| target.as_str())
}

fn put_field(head: &mut BytesMut, field: &[u8]) {
    head.put_u8(SEPARATOR);
    head.put_slice(field);
}

fn put_headers(head: &mut BytesMut, headers: &HeaderMap) {
    // These headers only protect browsers, which never render a frame.
    let is_for_browsers =
        |name: &HeaderName| name == CONTENT_SECURITY_POLICY || name == X_CONTENT_TYPE_OPTIONS;
    for (name, value) in headers.iter().filter(|(name, _)| !is_for_browsers(name)) {
        put_field(head, name.as_str().as_bytes());
        put_field(head, value.as_bytes());
    }
}

fn parse_headers<'a>(
    head: &Bytes,
    mut fields: impl Iterator<Item = &'a [u8]>,
) -> Result<HeaderMap, FrameError> {
    let mut headers = HeaderMap::with_capacity(6);
    while let Some(name) = fields.next() {
        if headers.len() == HEADERS_MAX {
            return Err(FrameError::InvalidHead("too many headers"));
        }
        let name = header_name(name).ok_or(FrameError::InvalidHead("invalid header name"))?;
        let value = fields.next().map(|it| HeaderValue::from_maybe_shared(head.slice_ref(it)));
        let value = value.and_then(Result::ok);
        headers.append(name, value.ok_or(FrameError::InvalidHead("invalid header value"))?);
    }
    Ok(headers)
}

/// Parses a header name. The names that most calls have need no allocation.
fn header_name(name: &[u8]) -> Option<HeaderName> {
    Some(match name {
        b"content-length" => CONTENT_LENGTH,
        b"content-type" => CONTENT_TYPE,
        b"etag" => ETAG,
        b"idempotency-key" => IDEMPOTENCY_KEY,
        b"kv-idempotency-window" => KV_IDEMPOTENCY_WINDOW,
        b"kv-partition" => KV_PARTITION,
        b"kv-ring-epoch" => KV_RING_EPOCH,
        b"kv-route" => KV_ROUTE,
        b"kv-served-by" => KV_SERVED_BY,
        b"kv-stamp" => KV_STAMP,
        b"kv-timeline" => KV_TIMELINE,
        b"kv-timeout-ms" => KV_TIMEOUT_MS,
        other => HeaderName::from_bytes(other).ok()?,
    })
}

#[cfg(test)]
mod tests;
