//! The frame format of the peer protocol.
//!
//! Layout of the header, little-endian: magic (4), feature level (2), kind (1), zero (1), cluster
//! ID (16, zero before the bootstrap), sender's node ID (16), sender's epoch (8), length of the
//! body (4), checksum (8). The checksum is xxh3-64 over the body, seeded with xxh3-64 of the header
//! bytes before it, so that it covers both.
//!
//! The level is the sender's current feature level. A binary that does not support that level
//! cannot complete a handshake with the sender, in either direction.
//!
//! An invalid frame closes its connection, because nothing after it can be trusted. Memory grows
//! with the bytes received, never with the declared length alone.

use std::time::Duration;

use bytes::{Buf, BytesMut};
use kvcore::level::UnsupportedLevel;
use kvcore::{ClusterId, Level};
use metrics::{Counter, counter};
use placement::{Epoch, NodeId};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::backlog::BUFFER_BYTES_KEPT;
use crate::identity::local::LocalNode;

pub const HEADER_BYTES: usize = 60;
/// The maximum body size of a handshake frame, which holds two names and an address.
pub const HANDSHAKE_BYTES_MAX: usize = 64 << 10;
/// The maximum body size of any other frame: twice the largest value, plus overhead.
pub const BODY_BYTES_MAX: usize = 40 << 20;
/// A frame is closed at this size, so that one write stays close to the size of a socket buffer.
pub(super) const FRAME_BYTES_SOFT: usize = 1 << 20;

const MAGIC: [u8; 4] = *b"rkvp";
/// The first bytes of a TLS connection.
const TLS_HANDSHAKE: [u8; 2] = [0x16, 0x03];
/// Offset of the checksum, the header's last field.
const CHECKSUM_AT: usize = HEADER_BYTES - 8;
/// The least buffer space that is reserved for a read.
const READ_BYTES: usize = 64 << 10;
/// The most buffer space that is reserved at a time for a body that has not arrived yet.
const READ_BYTES_MAX: usize = 1 << 20;
/// The longest pause within a frame. A partial frame holds memory.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The type of a frame's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// The dialing node's first frame.
    Hello,
    /// The response to `Hello`.
    HelloResponse,
    /// Messages from core to core.
    Messages,
    /// Requests, each with an ID.
    Requests,
    /// Responses, each with its request's ID.
    Responses,
    /// A step of the admission exchange that follows the handshake.
    Admission,
}

impl FrameKind {
    const fn number(self) -> u8 {
        match self {
            Self::Hello => 1,
            Self::HelloResponse => 2,
            Self::Messages => 3,
            Self::Requests => 4,
            Self::Responses => 5,
            Self::Admission => 6,
        }
    }

    const fn of_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Hello),
            2 => Some(Self::HelloResponse),
            3 => Some(Self::Messages),
            4 => Some(Self::Requests),
            5 => Some(Self::Responses),
            6 => Some(Self::Admission),
            _ => None,
        }
    }

    /// Returns the maximum body size for this kind.
    #[must_use]
    pub const fn body_bytes_max(self) -> usize {
        match self {
            Self::Hello | Self::HelloResponse | Self::Admission => HANDSHAKE_BYTES_MAX,
            Self::Messages | Self::Requests | Self::Responses => BODY_BYTES_MAX,
        }
    }
}

/// The sender fields of a frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    /// The sender's cluster, if it belongs to one.
    pub cluster: Option<ClusterId>,
    pub node: NodeId,
    /// The sender's current epoch.
    pub epoch: Epoch,
    /// The sender's current feature level.
    pub level: Level,
}

impl Sender {
    /// Returns the fields for a frame that `node` sends now.
    #[must_use]
    pub fn of(node: &LocalNode) -> Self {
        let level =
            node.view().with(|view| view.map_or(Level::FLOOR, |view| view.state.level.or_floor()));
        Self { cluster: node.cluster(), node: node.id(), epoch: node.view().epoch(), level }
    }
}

/// A frame with a valid checksum.
#[derive(Debug)]
pub struct Frame {
    pub kind: FrameKind,
    pub sender: Sender,
    pub body: BytesMut,
}

/// The reason why a frame cannot be read or written.
#[derive(Debug, Error)]
pub enum FrameError {
    #[error("connection lost")]
    Io(#[from] std::io::Error),
    /// The rest of a frame did not arrive in time.
    #[error("timed out reading a frame")]
    Stalled,
    #[error("the connection closed in the middle of a frame")]
    Truncated,
    /// The bytes are not a valid frame, or not the expected frame.
    #[error("the data is not a frame of the ringkv peer protocol")]
    NotAFrame,
    /// The bytes begin a TLS handshake.
    #[error("the peer uses TLS: start this node with --credentials")]
    Encrypted,
    /// The sender's feature level is newer than this binary supports.
    #[error("{0}; upgrade this node")]
    Level(#[from] UnsupportedLevel),
    /// This version does not support the frame kind.
    #[error("unknown frame kind {number}")]
    UnknownKind { number: u8 },
    /// The body exceeds the limit for its kind.
    #[error("a frame body of {bytes} bytes exceeds the limit")]
    TooLong { bytes: usize },
    #[error("checksum mismatch")]
    Checksum,
}

/// Appends a frame to `buffer`. `write_body` appends the body.
///
/// # Errors
/// [`FrameError::TooLong`] if the body exceeds the limit for its kind. The buffer is then
/// unchanged.
pub fn append_frame<T>(
    buffer: &mut Vec<u8>,
    kind: FrameKind,
    sender: &Sender,
    write_body: impl FnOnce(&mut Vec<u8>) -> T,
) -> Result<T, FrameError> {
    let start = buffer.len();
    buffer.extend_from_slice(&MAGIC);
    buffer.extend_from_slice(&u16::from(sender.level.get()).to_le_bytes());
    buffer.extend_from_slice(&[kind.number(), 0]);
    buffer.extend_from_slice(&sender.cluster.map_or(0, |cluster| cluster.0).to_le_bytes());
    buffer.extend_from_slice(&sender.node.as_u128().to_le_bytes());
    buffer.extend_from_slice(&sender.epoch.get().to_le_bytes());
    buffer.resize(start + HEADER_BYTES, 0);
    let written = write_body(buffer);
    let bytes = buffer.len() - start - HEADER_BYTES;
    let length = u32::try_from(bytes).ok().filter(|_| bytes <= kind.body_bytes_max());
    let Some(length) = length else {
        buffer.truncate(start);
        return Err(FrameError::TooLong { bytes });
    };
    let frame = &mut buffer[start..];
    frame[CHECKSUM_AT - 4..CHECKSUM_AT].copy_from_slice(&length.to_le_bytes());
    let checksum = checksum(frame);
    frame[CHECKSUM_AT..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Ok(written)
}

fn checksum(frame: &[u8]) -> u64 {
    xxh3_64_with_seed(&frame[HEADER_BYTES..], xxh3_64(&frame[..CHECKSUM_AT]))
}

/// A parsed header. Its body may not have arrived yet.
struct Header {
    kind: FrameKind,
    sender: Sender,
    length: usize,
    checksum: u64,
}

impl Header {
    fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let bytes: &mut &[u8] = &mut &bytes[..];
        let mut magic = [0; 4];
        bytes.copy_to_slice(&mut magic);
        if magic != MAGIC {
            let is_encrypted = magic.starts_with(&TLS_HANDSHAKE);
            return Err(if is_encrypted { FrameError::Encrypted } else { FrameError::NotAFrame });
        }
        let level = Level::try_from(u8::try_from(bytes.get_u16_le()).unwrap_or(u8::MAX))?;
        let number = bytes.get_u8();
        let kind = FrameKind::of_number(number).ok_or(FrameError::UnknownKind { number })?;
        if bytes.get_u8() != 0 {
            return Err(FrameError::NotAFrame);
        }
        let cluster = bytes.get_u128_le();
        let sender = Sender {
            cluster: (cluster != 0).then_some(ClusterId(cluster)),
            node: NodeId::from_u128(bytes.get_u128_le()),
            epoch: Epoch::new(bytes.get_u64_le()),
            level,
        };
        let length = usize::try_from(bytes.get_u32_le()).unwrap_or(usize::MAX);
        if length > kind.body_bytes_max() {
            return Err(FrameError::TooLong { bytes: length });
        }
        Ok(Self { kind, sender, length, checksum: bytes.get_u64_le() })
    }
}

/// Splits a byte stream into frames.
#[derive(Debug)]
pub struct FrameReader<R> {
    source: R,
    buffer: BytesMut,
    /// Whether the buffer has grown for a large frame.
    has_grown: bool,
    received_bytes: Counter,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub fn new(source: R) -> Self {
        Self {
            source,
            buffer: BytesMut::new(),
            has_grown: false,
            received_bytes: counter!("ringkv_peer_received_bytes_total"),
        }
    }

    /// Replaces the source, and keeps the bytes that were read ahead.
    pub fn map_source<S>(
        self,
        replace: impl FnOnce(R) -> std::io::Result<S>,
    ) -> Result<FrameReader<S>, FrameError> {
        let Self { source, buffer, has_grown, received_bytes } = self;
        Ok(FrameReader { source: replace(source)?, buffer, has_grown, received_bytes })
    }

    /// Reads the next frame. Returns `None` if the connection closed between frames. Cancel-safe.
    ///
    /// # Errors
    /// After an error, the connection must be closed.
    pub async fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        if !self.fill(HEADER_BYTES).await? {
            return if self.buffer.is_empty() { Ok(None) } else { Err(FrameError::Truncated) };
        }
        let header =
            self.buffer[..HEADER_BYTES].try_into().expect("the slice has the size of a header");
        let header = Header::parse(header)?;
        if !self.fill(HEADER_BYTES + header.length).await? {
            return Err(FrameError::Truncated);
        }
        if checksum(&self.buffer[..HEADER_BYTES + header.length]) != header.checksum {
            return Err(FrameError::Checksum);
        }
        self.received_bytes.increment((HEADER_BYTES + header.length) as u64);
        self.buffer.advance(HEADER_BYTES);
        let body = self.buffer.split_to(header.length);
        self.has_grown |= header.length > BUFFER_BYTES_KEPT;
        if self.has_grown && self.buffer.is_empty() {
            (self.buffer, self.has_grown) = (BytesMut::new(), false);
        }
        Ok(Some(Frame { kind: header.kind, sender: header.sender, body }))
    }

    pub fn source(&self) -> &R {
        &self.source
    }

    /// Returns the underlying reader. Bytes that were buffered beyond the last frame are lost.
    pub fn into_source(self) -> R {
        self.source
    }

    #[cfg(test)]
    pub fn buffered_capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Reads until `wanted` bytes are buffered. Returns `false` if the stream ends first.
    async fn fill(&mut self, wanted: usize) -> Result<bool, FrameError> {
        while self.buffer.len() < wanted {
            let missing = wanted - self.buffer.len();
            self.buffer.reserve(missing.clamp(READ_BYTES, READ_BYTES_MAX));
            let is_begun = !self.buffer.is_empty();
            let read = self.source.read_buf(&mut self.buffer);
            let read = match is_begun {
                false => read.await?,
                true => {
                    timeout(PAUSE_MAX, read).await.map_err(|_elapsed| FrameError::Stalled)??
                }
            };
            if read == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
