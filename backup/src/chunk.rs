//! Chunks: files that are named by what is in them.
//!
//! A chunk is a zstd frame over `ringkv chunk 1\n` and items in the order of their positions. Its name is the SHA-256 of
//! the file.

use std::fmt;
use std::io::Read;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::item::{Item, Piece};

const MAGIC: &[u8] = b"ringkv chunk 1\n";
/// Twice as fast as the next one, and nearly as small.
const COMPRESSION: i32 = 3;
/// More than any range has with its patches: bytes of a stranger may unfold to anything.
const UNPACKED_BYTES_MAX: u64 = 128 << 20;

/// Name of a chunk: the SHA-256 of its file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ChunkId([u8; 32]);

/// A chunk as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkFile {
    /// Its name.
    pub id: ChunkId,
    /// Its bytes.
    pub bytes: Bytes,
}

/// Why a file is not the chunk that it should be.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChunkError {
    /// Its checksum is another one.
    #[error("checksum mismatch: found {found}")]
    Checksum {
        /// The checksum.
        found: ChunkId,
    },
    /// It was written by another program.
    #[error("unsupported chunk format: it was written by an unknown version of kvctl")]
    Format,
    /// The text is no name of a chunk.
    #[error("`{0}` is not a SHA-256 digest")]
    Name(String),
}

impl ChunkFile {
    /// Packs items, which are sorted.
    #[must_use]
    pub fn pack(items: &[Item]) -> Self {
        let length = items.iter().map(|item| item.as_bytes().len()).sum::<usize>();
        let mut plain = Vec::with_capacity(MAGIC.len() + length);
        plain.extend_from_slice(MAGIC);
        items.iter().for_each(|item| plain.extend_from_slice(item.as_bytes()));
        let bytes = zstd::bulk::compress(&plain, COMPRESSION);
        let bytes = Bytes::from(bytes.expect("there is room for what any bytes are packed to"));
        Self { id: ChunkId::of(&bytes), bytes }
    }

    /// The items of the file that should be this chunk.
    ///
    /// # Errors
    /// [`ChunkError`], if it is not.
    pub fn unpack(id: ChunkId, file: &[u8]) -> Result<Vec<Item>, ChunkError> {
        let found = ChunkId::of(file);
        if found != id {
            return Err(ChunkError::Checksum { found });
        }
        let mut plain = Vec::new();
        let packed = zstd::stream::read::Decoder::new(file).map_err(|_| ChunkError::Format)?;
        packed.take(UNPACKED_BYTES_MAX).read_to_end(&mut plain).map_err(|_| ChunkError::Format)?;
        let mut plain = Bytes::from(plain);
        if !plain.starts_with(MAGIC) {
            return Err(ChunkError::Format);
        }
        let _ = plain.split_to(MAGIC.len());
        let mut items = Vec::new();
        while !plain.is_empty() {
            match Piece::take(&mut plain) {
                Ok(Some(Piece::Item(item))) => items.push(item),
                Ok(Some(Piece::End(_)) | None) | Err(_) => return Err(ChunkError::Format),
            }
        }
        Ok(items)
    }
}

impl ChunkId {
    /// The name of a file with these bytes.
    #[must_use]
    pub fn of(file: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, file);
        Self(digest.as_ref().try_into().expect("it has 32 bytes"))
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
