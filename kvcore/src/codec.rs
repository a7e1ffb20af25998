//! The one codec for what nodes store and send to each other.
//!
//! A value is the number of a [`Level`], followed by bincode in fixed-width integers. Fixed width leaves one
//! encoding per value, and decoding refuses trailing bytes, so equal values have equal bytes. The
//! limit keeps a corrupt length from asking for memory that is not there.
//!
//! The level is the lowest one that has all fields that the value makes use of ([`Since`]). So programs of
//! that level read it, and write the same bytes.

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

/// No value may need more than this to decode; the largest is a cluster state of 4096 partitions.
const DECODE_BYTES_MAX: usize = 64 << 20;

/// Why bytes did not decode.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// The bytes end before the level.
    #[error("the value is empty")]
    Empty,
    /// Written by a newer program.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// The value holds a ring that was made for another hash: another version of ringkv wrote it.
    #[error(transparent)]
    Ring(SnapshotError),
    /// The bytes are no encoding of the type asked for.
    #[error("malformed value")]
    Malformed(#[from] bincode::error::DecodeError),
    /// Bytes are left over.
    #[error("{count} trailing bytes after the value")]
    Trailing {
        /// How many bytes are left over.
        count: usize,
    },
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

/// Room for most of what is stored with every write.
const BYTES_EXPECTED: usize = 128;

/// Encodes a value of which is known that it needs this level, and about how many bytes it takes.
#[must_use]
pub fn encode_from<T: Serialize>(known: Level, value: &T, bytes_expected: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(bytes_expected);
    append(&mut bytes, known, value);
    bytes
}

/// Appends the encoding of a value that needs at least this level.
pub fn append<T: Serialize>(bytes: &mut Vec<u8>, known: Level, value: &T) {
    let (start, mut level) = (bytes.len(), known.get());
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
///
/// # Errors
/// [`DecodeError`] says what is wrong with the bytes; nothing is guessed.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (&found, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    Level::try_from(found)?;
    let (decoded, _) =
        at_level(found, || bincode::serde::borrow_decode_from_slice(body, configuration()));
    let (value, used) = decoded.map_err(|error| match ring_of_another_hash(body) {
        Some(refusal) => DecodeError::Ring(refusal),
        None => DecodeError::Malformed(error),
    })?;
    match body.len() - used {
        0 => Ok(value),
        count => Err(DecodeError::Trailing { count }),
    }
}

/// Decodes the first fields of a value, and ignores the rest.
///
/// # Errors
/// As for [`decode`].
pub fn decode_start<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match decode(bytes) {
        Err(DecodeError::Trailing { count }) => decode(&bytes[..bytes.len() - count]),
        decoded => decoded,
    }
}

thread_local! {
    /// What is being decoded, while parts of it may be used without a copy.
    static SHARED: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// As [`decode`], but fields that are read by [`shared`] are parts of `bytes` instead of copies.
///
/// # Errors
/// As for [`decode`].
pub fn decode_shared<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, DecodeError> {
    let outer = SHARED.replace(bytes.clone());
    let decoded = decode(bytes);
    SHARED.set(outer);
    decoded
}

/// Reads bytes for a field: `#[serde(deserialize_with = "codec::shared")]`.
///
/// # Errors
/// The deserializer's.
pub fn shared<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    struct Part;

    impl<'de> Visitor<'de> for Part {
        type Value = Bytes;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
            Ok(SHARED.with_borrow(|whole| {
                let (whole_at, part_at) = (whole.as_ptr_range(), bytes.as_ptr_range());
                match whole_at.start <= part_at.start && part_at.end <= whole_at.end {
                    true => whole.slice_ref(bytes),
                    false => Bytes::copy_from_slice(bytes),
                }
            }))
        }
    }

    deserializer.deserialize_bytes(Part)
}

/// Why the first ring in a value is refused, if that is for its hash.
///
/// bincode keeps only the text of what a type says, so the ring is looked for and read again. Its
/// checksum keeps other bytes from being taken for one.
fn ring_of_another_hash(body: &[u8]) -> Option<SnapshotError> {
    let magic = RingSnapshot::MAGIC;
    let start = body.windows(magic.len()).position(|bytes| bytes == magic)?;
    let length = u64::from_le_bytes(*body[..start].last_chunk()?);
    let ring = body[start..].get(..usize::try_from(length).ok()?)?;
    let refusal = RingSnapshot::from_canonical_bytes(ring).err()?;
    matches!(refusal, SnapshotError::UnsupportedHash { .. }).then_some(refusal)
}
