//! Items: keys with their backed-up content, in the encoding used both on the wire and in chunks.
//!
//! Layout, little-endian: `key length (2) | key | flags (1)`. If flag bit 0 (present) is set, this
//! is followed by `[expiry, Unix ms (8)]` if bit 1 is set, `[length (2) | content type]` if bit 2
//! is set, and `length (4) | value`.
//!
//! A stream of items ends with `0 (2) | records (8) | bytes (8) | sum (16)`, which is unambiguous
//! because no key is empty. `ff ff` is a keepalive and carries no data.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

use crate::digest::{ContentDigest, Sum};
use crate::position::Position;

const PRESENT: u8 = 1;
const EXPIRES: u8 = 2;
const HAS_TYPE: u8 = 4;

/// Sent in place of a key length.
const KEEPALIVE: u16 = u16::MAX;

const KEY_BYTES_MAX: usize = 4096;
const VALUE_BYTES_MAX: usize = 16 << 20;

/// The size of the end-of-stream marker.
pub const END_BYTES: usize = 34;

/// A key's value and metadata. The version is omitted, because each cluster assigns its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content<'a> {
    pub value: &'a [u8],
    /// Media type stored with the value.
    pub content_type: Option<&'a str>,
    /// The expiry time, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

/// A key with its content, or a tombstone for the key. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    position: Position,
    bytes: Bytes,
}

/// The bytes are not a valid item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("malformed records")]
pub struct MalformedItem;

/// One element of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamElement {
    Item(Item),
    /// The end of the stream, with the sender's digest of the preceding items.
    End(ContentDigest),
}

/// Encodes a key with its content, or a tombstone if `content` is `None`.
///
/// # Panics
/// If the key is empty, or a field is longer than the store allows.
pub fn encode(bytes: &mut BytesMut, key: &[u8], content: Option<Content<'_>>) {
    assert!((1..=KEY_BYTES_MAX).contains(&key.len()), "keys are checked when they are written");
    bytes.put_u16_le(key.len() as u16);
    bytes.put_slice(key);
    let Some(Content { value, content_type, expires_at_ms }) = content else {
        return bytes.put_u8(0);
    };
    let expires = if expires_at_ms.is_some() { EXPIRES } else { 0 };
    let has_type = if content_type.is_some() { HAS_TYPE } else { 0 };
    bytes.put_u8(PRESENT | expires | has_type);
    if let Some(at_ms) = expires_at_ms {
        bytes.put_u64_le(at_ms);
    }
    if let Some(text) = content_type {
        bytes.put_u16_le(u16::try_from(text.len()).expect("limited when it was stored"));
        bytes.put_slice(text.as_bytes());
    }
    bytes.put_u32_le(u32::try_from(value.len()).expect("limited when it was stored"));
    bytes.put_slice(value);
}

/// Encodes a keepalive, which readers skip.
pub fn encode_keepalive(bytes: &mut BytesMut) {
    bytes.put_u16_le(KEEPALIVE);
}

/// Encodes the end-of-stream marker, with the digest of the preceding items.
pub fn encode_end(bytes: &mut BytesMut, before: &ContentDigest) {
    bytes.put_u16_le(0);
    bytes.put_u64_le(before.records);
    bytes.put_u64_le(before.bytes);
    bytes.put_u128_le(before.sum.0);
}

impl Item {
    /// Creates an item, or a tombstone if `content` is `None`.
    #[must_use]
    pub fn new(key: &[u8], content: Option<Content<'_>>) -> Self {
        let mut bytes = BytesMut::new();
        encode(&mut bytes, key, content);
        Self { position: Position::of(key), bytes: bytes.freeze() }
    }

    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the key by which items are sorted.
    #[must_use]
    pub fn sort_key(&self) -> (Position, &[u8]) {
        (self.position, self.key())
    }

    /// Compares by [`Item::sort_key`]. Reads the keys, which are seldom in the CPU's cache, only if
    /// the positions are equal.
    #[must_use]
    pub fn order(&self, other: &Self) -> std::cmp::Ordering {
        self.position.cmp(&other.position).then_with(|| self.key().cmp(other.key()))
    }

    /// Returns a copy that does not keep its chunk in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { position: self.position, bytes: Bytes::copy_from_slice(&self.bytes) }
    }

    /// Like [`Item::detached`], with one buffer for all items.
    #[must_use]
    pub fn compacted(items: &[Self]) -> Vec<Self> {
        let mut all = Bytes::from(items.iter().map(Self::as_bytes).collect::<Vec<_>>().concat());
        items
            .iter()
            .map(|it| Self { position: it.position, bytes: all.split_to(it.bytes.len()) })
            .collect()
    }

    /// Returns the encoded item.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.bytes[2..self.key_end()]
    }

    /// Returns false for a tombstone.
    #[must_use]
    pub fn is_present(&self) -> bool {
        self.bytes[self.key_end()] & PRESENT != 0
    }

    /// Returns the expiry time, in Unix milliseconds.
    #[must_use]
    pub fn expires_at_ms(&self) -> Option<u64> {
        let rest = &self.bytes[self.key_end()..];
        (rest[0] & EXPIRES != 0).then(|| (&rest[1..]).get_u64_le())
    }

    /// Returns the content, or `None` for a tombstone.
    #[must_use]
    pub fn content(&self) -> Option<Content<'_>> {
        let mut rest = &self.bytes[self.key_end()..];
        let flags = rest.get_u8();
        if flags & PRESENT == 0 {
            return None;
        }
        let expires_at_ms = (flags & EXPIRES != 0).then(|| rest.get_u64_le());
        let content_type = (flags & HAS_TYPE != 0).then(|| {
            let length = usize::from(rest.get_u16_le());
            let (text, after) = rest.split_at(length);
            rest = after;
            std::str::from_utf8(text).expect("checked when it was read")
        });
        Some(Content { value: &rest[4..], content_type, expires_at_ms })
    }

    /// Returns the value without copying it, or `None` for a tombstone.
    #[must_use]
    pub fn shared_value(&self) -> Option<Bytes> {
        let value = self.content()?.value;
        Some(self.bytes.slice(self.bytes.len() - value.len()..))
    }

    fn key_end(&self) -> usize {
        2 + usize::from(u16::from_le_bytes([self.bytes[0], self.bytes[1]]))
    }
}

impl StreamElement {
    /// Consumes the next element of a stream. Returns `None` if it is still incomplete.
    pub fn take(bytes: &mut Bytes) -> Result<Option<Self>, MalformedItem> {
        while bytes.starts_with(&KEEPALIVE.to_le_bytes()) {
            bytes.advance(2);
        }
        let mut head = &bytes[..];
        let Some(key_length) = get(&mut head, 2) else { return Ok(None) };
        if key_length == 0 {
            if bytes.len() < END_BYTES {
                return Ok(None);
            }
            let mut end = bytes.split_to(END_BYTES);
            end.advance(2);
            let records = end.get_u64_le();
            let bytes = end.get_u64_le();
            let sum = Sum(end.get_u128_le());
            return Ok(Some(Self::End(ContentDigest { records, bytes, sum })));
        }
        let length = item_length(head, key_length as usize)?;
        let Some(length) = length.filter(|length| *length <= head.len()) else { return Ok(None) };
        let item = bytes.split_to(2 + length);
        let position = Position::of(&item[2..2 + key_length as usize]);
        Ok(Some(Self::Item(Item { position, bytes: item })))
    }
}

/// Returns the key and the encoded length of the item at the start of `bytes`, whose value may be
/// incomplete. Returns `None` if the fields before the value are incomplete.
pub(crate) fn peek(mut bytes: &[u8]) -> Result<Option<(&[u8], usize)>, MalformedItem> {
    let key_length = match get(&mut bytes, 2) {
        None => return Ok(None),
        Some(0) => return Err(MalformedItem),
        Some(key_length) => key_length as usize,
    };
    let length = item_length(bytes, key_length)?;
    Ok(length.map(|length| (&bytes[..key_length], 2 + length)))
}

/// Returns the length of an item, excluding its key length field. Returns `None` if the fields
/// before its value are still incomplete.
fn item_length(bytes: &[u8], key_length: usize) -> Result<Option<usize>, MalformedItem> {
    if key_length > KEY_BYTES_MAX {
        return Err(MalformedItem);
    }
    let Some(mut rest) = bytes.get(key_length..) else { return Ok(None) };
    let Some(flags) = get(&mut rest, 1) else { return Ok(None) };
    let flags = flags as u8;
    if flags & PRESENT == 0 {
        return if flags == 0 { Ok(Some(key_length + 1)) } else { Err(MalformedItem) };
    }
    if flags & !(PRESENT | EXPIRES | HAS_TYPE) != 0 {
        return Err(MalformedItem);
    }
    if flags & EXPIRES != 0 && get(&mut rest, 8).is_none() {
        return Ok(None);
    }
    if flags & HAS_TYPE != 0 {
        let Some(length) = get(&mut rest, 2) else { return Ok(None) };
        let Some((text, after)) = rest.split_at_checked(length as usize) else { return Ok(None) };
        std::str::from_utf8(text).map_err(|_| MalformedItem)?;
        rest = after;
    }
    let Some(length) = get(&mut rest, 4) else { return Ok(None) };
    if length as usize > VALUE_BYTES_MAX {
        return Err(MalformedItem);
    }
    let value_starts = bytes.len() - rest.len();
    Ok(Some(value_starts + length as usize))
}

/// Consumes a little-endian integer of `count` bytes, at most eight. Returns `None` if too few
/// bytes are available.
fn get(bytes: &mut &[u8], count: usize) -> Option<u64> {
    let (number, rest) = bytes.split_at_checked(count)?;
    *bytes = rest;
    Some(number.iter().rev().fold(0, |all, byte| all << 8 | u64::from(*byte)))
}
