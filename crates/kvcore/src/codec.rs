//! The codec for everything that nodes store or send to each other.
//!
//! An encoded value is one [`Level`] byte, followed by bincode with fixed-width integers. Fixed
//! width gives each value a single encoding, and decoding rejects trailing bytes, so equal values
//! have equal bytes. A size limit keeps a corrupt length from causing a huge allocation.
//!
//! The level byte is the lowest level that has every field that the value uses ([`Since`]). A
//! binary of that level can therefore decode the value, and encodes it to the same bytes.

use std::cell::RefCell;
use std::fmt;

use bytes::Bytes;
pub use migration::since::Since;
use migration::since::at_level;
use placement::{RingSnapshot, SnapshotError};
use serde::de::{DeserializeOwned, Error, Visitor};
use serde::{Deserializer, Serialize};
use thiserror::Error;

use crate::level::{Level, UnsupportedLevel};

/// The memory limit for decoding one value. The largest value is a cluster state with 4096
/// partitions.
const DECODE_BYTES_MAX: usize = 64 << 20;

/// Why a value could not be decoded.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// The input is empty, so it lacks even the level byte.
    #[error("the value is empty")]
    Empty,
    /// The value was written by a newer binary.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// The value contains a ring for a different hash function, so another version of ringkv wrote
    /// it.
    #[error(transparent)]
    Ring(SnapshotError),
    /// The bytes are not an encoding of the requested type.
    #[error("malformed value")]
    Malformed(#[from] bincode::error::DecodeError),
    /// Bytes remain after the value.
    #[error("{count} trailing bytes after the value")]
    Trailing { count: usize },
}

fn configuration() -> impl bincode::config::Config {
    bincode::config::standard()
        .with_little_endian()
        .with_fixed_int_encoding()
        .with_limit::<DECODE_BYTES_MAX>()
}

/// Encodes a value.
#[must_use]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    encode_from(Level::INITIAL, value, BYTES_EXPECTED)
}

/// The initial buffer capacity: enough for most values that are stored with every write.
const BYTES_EXPECTED: usize = 128;

/// Encodes a value that is known to need at least the level `known`, into a buffer with a capacity
/// of `bytes_expected`.
#[must_use]
pub fn encode_from<T: Serialize>(known: Level, value: &T, bytes_expected: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(bytes_expected);
    append(&mut bytes, known, value);
    bytes
}

/// Appends the encoding of a value that needs at least the level `known`.
pub fn append<T: Serialize>(bytes: &mut Vec<u8>, known: Level, value: &T) {
    let start = bytes.len();
    let mut level = known.get();
    loop {
        bytes.truncate(start);
        bytes.push(level);
        let (written, wanted) = at_level(level, || {
            bincode::serde::encode_into_std_write(value, bytes, configuration())
        });
        written.expect("encoding plain data into memory cannot fail");
        if wanted == level {
            return;
        }
        level = wanted;
    }
}

/// Decodes a value that [`encode`] wrote.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (&found, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    Level::try_from(found)?;
    let (decoded, _) =
        at_level(found, || bincode::serde::borrow_decode_from_slice(body, configuration()));
    let (value, used) = decoded.map_err(|error| match unsupported_hash_error(body) {
        Some(rejection) => DecodeError::Ring(rejection),
        None => DecodeError::Malformed(error),
    })?;
    match body.len() - used {
        0 => Ok(value),
        count => Err(DecodeError::Trailing { count }),
    }
}

/// Like [`decode`], but decodes only the leading fields of a value and ignores the rest.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match decode(bytes) {
        Err(DecodeError::Trailing { count }) => decode(&bytes[..bytes.len() - count]),
        decoded => decoded,
    }
}

/// Encodes a part of a value with variable-width integers, and without a level byte.
pub(crate) fn encode_compact<T: Serialize>(value: &T) -> Vec<u8> {
    let encoded = bincode::serde::encode_to_vec(value, bincode::config::standard());
    encoded.expect("encoding plain data into memory cannot fail")
}

/// Decodes what [`encode_compact`] wrote.
pub(crate) fn decode_compact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let configuration = bincode::config::standard().with_limit::<DECODE_BYTES_MAX>();
    match bincode::serde::decode_from_slice(bytes, configuration)? {
        (value, used) if used == bytes.len() => Ok(value),
        (_, used) => Err(DecodeError::Trailing { count: bytes.len() - used }),
    }
}

thread_local! {
    /// The buffer that `decode_shared` is decoding, from which fields can take zero-copy slices.
    static SHARED: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Like [`decode`], but fields that use [`shared`] become slices of `bytes` instead of copies.
pub fn decode_shared<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, DecodeError> {
    let outer = SHARED.replace(bytes.clone());
    let decoded = decode(bytes);
    SHARED.set(outer);
    decoded
}

/// Deserializes a `Bytes` field, without a copy if possible:
/// `#[serde(deserialize_with = "codec::shared")]`.
pub fn shared<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    struct BytesVisitor;

    impl<'de> Visitor<'de> for BytesVisitor {
        type Value = Bytes;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
            Ok(SHARED.with_borrow(|whole| {
                let whole_at = whole.as_ptr_range();
                let part_at = bytes.as_ptr_range();
                match whole_at.start <= part_at.start && part_at.end <= whole_at.end {
                    true => whole.slice_ref(bytes),
                    false => Bytes::copy_from_slice(bytes),
                }
            }))
        }
    }

    deserializer.deserialize_bytes(BytesVisitor)
}

/// Returns the error of the first ring in `body`, if that ring uses an unsupported hash function.
///
/// bincode keeps only the text of a custom error, so this searches for the ring's magic number and
/// decodes the ring again. The ring's checksum rules out false matches.
fn unsupported_hash_error(body: &[u8]) -> Option<SnapshotError> {
    let magic = RingSnapshot::MAGIC;
    let start = body.windows(magic.len()).position(|bytes| bytes == magic)?;
    let length = u64::from_le_bytes(*body[..start].last_chunk()?);
    let ring = body[start..].get(..usize::try_from(length).ok()?)?;
    let rejection = RingSnapshot::from_canonical_bytes(ring).err()?;
    matches!(rejection, SnapshotError::UnsupportedHash { .. }).then_some(rejection)
}
