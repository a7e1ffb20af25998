//! Encoding of stored values.
//!
//! Values in `meta` use [`kvcore::codec`], and values in `data` are [`kvcore::partition::Record`]s.
//! Entries in `log` have a custom layout, because one is written per command and is mostly payload:
//! format (1 byte), entry type (1), term (8, little-endian), context length (4, little-endian),
//! context, data (the rest). The index is in the key.

use bytes::Bytes;
use kvcore::codec::DecodeError;
use kvcore::{GroupId, LogIndex, codec};
use raft::eraftpb::{Entry, EntryType};
use serde::de::DeserializeOwned;

use super::error::{StorageError, ValueError};
use super::keys::{self, Family};

/// The entry format version that this binary writes.
const ENTRY_FORMAT: u8 = 1;
const ENTRY_HEADER_BYTES: usize = 14;

const TYPE_NORMAL: u8 = 0;
const TYPE_CONFIGURATION: u8 = 1;
const TYPE_CONFIGURATION_V2: u8 = 2;

/// Decodes a `meta` value. The error names the key.
pub fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, StorageError> {
    codec::decode(bytes).map_err(|source| StorageError::value(Family::Meta, key, source))
}

/// Encodes an entry into `buffer`, replacing its contents and reusing its allocation.
pub fn encode_entry_into(buffer: &mut Vec<u8>, entry: &Entry) {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => TYPE_NORMAL,
        EntryType::EntryConfChange => TYPE_CONFIGURATION,
        EntryType::EntryConfChangeV2 => TYPE_CONFIGURATION_V2,
    };
    let context = entry.get_context();
    let context_bytes = u32::try_from(context.len()).expect("a context is far below 4 GiB");
    buffer.clear();
    buffer.reserve(ENTRY_HEADER_BYTES + context.len() + entry.get_data().len());
    buffer.push(ENTRY_FORMAT);
    buffer.push(kind);
    buffer.extend_from_slice(&entry.get_term().to_le_bytes());
    buffer.extend_from_slice(&context_bytes.to_le_bytes());
    buffer.extend_from_slice(context);
    buffer.extend_from_slice(entry.get_data());
}

/// Decodes a log entry.
///
/// # Errors
/// [`StorageError::Value`] if the bytes are malformed or in an unknown format.
pub fn decode_entry(group: GroupId, index: LogIndex, bytes: &[u8]) -> Result<Entry, StorageError> {
    let bad =
        |source: ValueError| StorageError::value(Family::Log, &keys::log(group, index), source);
    let malformed = |what: &str| bad(ValueError::Contradiction(what.to_owned()));

    let &found = bytes.first().ok_or_else(|| bad(DecodeError::Empty.into()))?;
    if found != ENTRY_FORMAT {
        return Err(malformed(&format!("unknown format {found}")));
    }
    let (header, rest) = bytes
        .split_first_chunk::<ENTRY_HEADER_BYTES>()
        .ok_or_else(|| malformed("the entry is truncated in its header"))?;
    let kind = match header[1] {
        TYPE_NORMAL => EntryType::EntryNormal,
        TYPE_CONFIGURATION => EntryType::EntryConfChange,
        TYPE_CONFIGURATION_V2 => EntryType::EntryConfChangeV2,
        other => return Err(malformed(&format!("unknown entry type {other}"))),
    };
    let [_, _, t0, t1, t2, t3, t4, t5, t6, t7, c0, c1, c2, c3] = *header;
    let term = u64::from_le_bytes([t0, t1, t2, t3, t4, t5, t6, t7]);
    let context_bytes = u32::from_le_bytes([c0, c1, c2, c3]) as usize;
    if context_bytes > rest.len() {
        return Err(malformed("the entry is truncated in its context"));
    }
    let (context, data) = rest.split_at(context_bytes);

    let mut entry = Entry::default();
    entry.set_entry_type(kind);
    entry.set_term(term);
    entry.set_index(index.get());
    entry.set_context(Bytes::copy_from_slice(context));
    entry.set_data(Bytes::copy_from_slice(data));
    Ok(entry)
}
