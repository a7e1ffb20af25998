//! Chunks: content-addressed files of items.
//!
//! A chunk is a zstd frame that contains `ringkv chunk 1\n` followed by items in position order.
//! Its name is the SHA-256 of the file, or an HMAC in an encrypted target.

use std::fmt;
use std::io::Read;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::encryption::Naming;
use crate::item::{Item, StreamElement};

const MAGIC: &[u8] = b"ringkv chunk 1\n";
/// The zstd level. Compression dominates a backup's CPU time, and level 3 takes up to twice as long
/// for about 1% less JSON.
const COMPRESSION: i32 = 2;
/// Caps decompression, since untrusted input can expand to any size. Larger than any range with its
/// patches.
const UNPACKED_BYTES_MAX: u64 = 128 << 20;

/// The name of a chunk: a hash of its file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ChunkId([u8; 32]);

/// A chunk in its stored, compressed form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkFile {
    pub id: ChunkId,
    pub bytes: Bytes,
}

/// Why a chunk file or chunk name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChunkError {
    /// The file's checksum does not match its name.
    #[error("checksum mismatch: found {found}")]
    Checksum { found: ChunkId },
    /// The file has an unknown format.
    #[error("unsupported chunk format: it was written by an unknown version of kvctl")]
    Format,
    /// The text is not a chunk name.
    #[error("`{0}` is not a SHA-256 digest")]
    Name(String),
}

impl ChunkFile {
    /// Encodes and compresses `items`, which must be sorted.
    #[must_use]
    pub fn pack(items: &[Item], naming: Naming) -> Self {
        let length = items.iter().map(|item| item.as_bytes().len()).sum::<usize>();
        let mut plain = Vec::with_capacity(MAGIC.len() + length);
        plain.extend_from_slice(MAGIC);
        items.iter().for_each(|item| plain.extend_from_slice(item.as_bytes()));
        Self::compress(&plain, naming)
    }

    pub(crate) fn compress(plain: &[u8], naming: Naming) -> Self {
        let bytes = zstd::bulk::compress(plain, COMPRESSION);
        let bytes = Bytes::from(bytes.expect("the buffer fits the worst-case compressed size"));
        Self { id: ChunkId::of(&bytes, naming), bytes }
    }

    /// Verifies that `file` is the chunk `id`, and returns its contents after `magic`.
    pub(crate) fn decompress(
        id: ChunkId,
        file: &[u8],
        magic: &[u8],
        naming: Naming,
    ) -> Result<Bytes, ChunkError> {
        let found = ChunkId::of(file, naming);
        if found != id {
            return Err(ChunkError::Checksum { found });
        }
        let declared = zstd::zstd_safe::get_frame_content_size(file).ok().flatten();
        let mut plain = Vec::with_capacity(declared.unwrap_or(0).min(UNPACKED_BYTES_MAX) as usize);
        let packed =
            zstd::stream::read::Decoder::with_buffer(file).map_err(|_| ChunkError::Format)?;
        packed.take(UNPACKED_BYTES_MAX).read_to_end(&mut plain).map_err(|_| ChunkError::Format)?;
        match plain.starts_with(magic) {
            true => Ok(Bytes::from(plain).slice(magic.len()..)),
            false => Err(ChunkError::Format),
        }
    }

    /// Verifies that `file` is the chunk `id`, and decodes its items.
    pub fn unpack(id: ChunkId, file: &[u8], naming: Naming) -> Result<Vec<Item>, ChunkError> {
        decode_items(Self::decompress(id, file, MAGIC, naming)?)
    }
}

pub(crate) fn decode_items(mut plain: Bytes) -> Result<Vec<Item>, ChunkError> {
    let mut items = Vec::new();
    while !plain.is_empty() {
        match StreamElement::take(&mut plain) {
            Ok(Some(StreamElement::Item(item))) => items.push(item),
            Ok(Some(StreamElement::End(_)) | None) | Err(_) => return Err(ChunkError::Format),
        }
    }
    Ok(items)
}

impl ChunkId {
    /// Computes the name of a file with these contents.
    #[must_use]
    pub fn of(file: &[u8], naming: Naming) -> Self {
        Self(naming.hash(file))
    }

    /// Returns the first 64 bits.
    #[must_use]
    pub fn fingerprint(self) -> u64 {
        u64::from_be_bytes(std::array::from_fn(|index| self.0[index]))
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ChunkId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl FromStr for ChunkId {
    type Err = ChunkError;

    fn from_str(text: &str) -> Result<Self, ChunkError> {
        // A name in upper case would refer to another file.
        let is_lower_case = !text.bytes().any(|it| it.is_ascii_uppercase());
        let bytes = hex::FromHex::from_hex(text).ok().filter(|_| is_lower_case);
        bytes.map(Self).ok_or_else(|| ChunkError::Name(text.to_owned()))
    }
}

impl TryFrom<String> for ChunkId {
    type Error = ChunkError;

    fn try_from(text: String) -> Result<Self, ChunkError> {
        text.parse()
    }
}

impl From<ChunkId> for String {
    fn from(id: ChunkId) -> Self {
        id.to_string()
    }
}
