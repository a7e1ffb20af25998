//! The chunk format.
//!
//! Little-endian: snapshot ID (8), chunk number (4), record count (4), body length (4), body,
//! xxh3-128 of all preceding bytes (16). The body is
//! `key length (4) | key | record length (4) | record` for each record, in key order. A chunk is
//! self-contained, and is verified before any of it is used.

use bytes::Bytes;
use kvcore::{Generation, SnapshotId};
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_128;

use kvcore::partition::RecordHead;

pub(super) const HEADER_BYTES: usize = 20;
pub(super) const CHECKSUM_BYTES: usize = 16;

/// Why a chunk is invalid. The whole chunk is rejected, and it is safe to request it again.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChunkDamage {
    /// The length does not match the header.
    #[error("the chunk has {found} bytes instead of {expected}")]
    Length { found: usize, expected: usize },
    #[error("the checksum does not match")]
    Checksum,
    /// The chunk belongs to another snapshot.
    #[error("the chunk belongs to snapshot {found}")]
    OtherSnapshot { found: SnapshotId },
    /// The checksum matches but the records are invalid: the source is faulty or newer.
    #[error("the records are malformed or out of order")]
    Records,
}

/// The parts of a snapshot, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Section {
    Records,
    /// System rows, which clients never see.
    System,
    End,
}

impl Section {
    pub(super) fn next(self) -> Self {
        match self {
            Self::Records => Self::System,
            Self::System | Self::End => Self::End,
        }
    }

    /// Returns the generation under which this section's rows are stored.
    pub(super) fn of(self, generation: Generation) -> Generation {
        match self {
            Self::Records => generation,
            Self::System | Self::End => generation.system(),
        }
    }
}

/// Builds a chunk.
pub(super) struct ChunkWriter {
    id: SnapshotId,
    number: u32,
    records: u32,
    bytes: Vec<u8>,
}

impl ChunkWriter {
    /// Creates a writer for a body of about `body_bytes`.
    pub(super) fn new(id: SnapshotId, number: u32, body_bytes: usize) -> Self {
        // The last record may exceed `body_bytes`.
        let mut bytes = Vec::with_capacity(HEADER_BYTES + body_bytes + body_bytes / 8);
        bytes.resize(HEADER_BYTES, 0);
        Self { id, number, records: 0, bytes }
    }

    /// Bytes of the body so far.
    pub(super) fn len(&self) -> usize {
        self.bytes.len() - HEADER_BYTES
    }

    pub(super) fn add(&mut self, key: &[u8], record: &[u8]) {
        for part in [key, record] {
            let length = u32::try_from(part.len()).expect("keys and records are far below 4 GiB");
            self.bytes.extend_from_slice(&length.to_le_bytes());
            self.bytes.extend_from_slice(part);
        }
        self.records += 1;
    }

    /// Writes the header and the checksum, and returns the chunk.
    pub(super) fn finish(mut self) -> Bytes {
        let body = u32::try_from(self.len()).expect("a chunk ends with the record that fills it");
        self.bytes[..8].copy_from_slice(&self.id.get().to_le_bytes());
        self.bytes[8..12].copy_from_slice(&self.number.to_le_bytes());
        self.bytes[12..16].copy_from_slice(&self.records.to_le_bytes());
        self.bytes[16..HEADER_BYTES].copy_from_slice(&body.to_le_bytes());
        let checksum = xxh3_128(&self.bytes).to_le_bytes();
        self.bytes.extend_from_slice(&checksum);
        self.bytes.into()
    }
}

/// Returns the total length of a chunk according to its header.
pub(super) fn chunk_length(header: &[u8; HEADER_BYTES]) -> u64 {
    let body = u32::from_le_bytes([header[16], header[17], header[18], header[19]]);
    (HEADER_BYTES + CHECKSUM_BYTES) as u64 + u64::from(body)
}

/// A key and its stored record, borrowed from their chunk.
pub(super) type KeyAndRecord<'a> = (&'a [u8], &'a [u8]);

/// A chunk whose length and checksum have been verified.
pub(super) struct VerifiedChunk<'a> {
    pub(super) id: SnapshotId,
    pub(super) number: u32,
    pub(super) checksum: [u8; CHECKSUM_BYTES],
    records: u32,
    body: &'a [u8],
}

impl<'a> VerifiedChunk<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self, ChunkDamage> {
        let short =
            ChunkDamage::Length { found: bytes.len(), expected: HEADER_BYTES + CHECKSUM_BYTES };
        let (covered, checksum) =
            bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or_else(|| short.clone())?;
        let (header, body) = covered.split_first_chunk::<HEADER_BYTES>().ok_or(short)?;
        let number = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let expected = number(16) as usize;
        if body.len() != expected {
            let expected = HEADER_BYTES + expected + CHECKSUM_BYTES;
            return Err(ChunkDamage::Length { found: bytes.len(), expected });
        }
        if xxh3_128(covered).to_le_bytes() != *checksum {
            return Err(ChunkDamage::Checksum);
        }
        let id = u64::from(number(0)) | u64::from(number(4)) << 32;
        Ok(Self {
            id: SnapshotId(id),
            number: number(8),
            checksum: *checksum,
            records: number(12),
            body,
        })
    }

    /// Parses the rows, and checks that their count matches the header and that their keys ascend
    /// after `last`. If `are_records` is true, also checks the record headers; system rows have
    /// none.
    pub(super) fn rows(
        &self,
        last: Option<&[u8]>,
        are_records: bool,
    ) -> Result<Vec<KeyAndRecord<'a>>, ChunkDamage> {
        let mut records = Vec::new();
        let mut last = last;
        let mut rest = self.body;
        while !rest.is_empty() {
            let key = take_part(&mut rest).ok_or(ChunkDamage::Records)?;
            let record = take_part(&mut rest).ok_or(ChunkDamage::Records)?;
            let is_malformed = are_records && RecordHead::decode(record).is_err();
            if last.is_some_and(|last| last >= key) || is_malformed {
                return Err(ChunkDamage::Records);
            }
            last = Some(key);
            records.push((key, record));
        }
        if records.len() != self.records as usize {
            return Err(ChunkDamage::Records);
        }
        Ok(records)
    }
}

fn take_part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk::<4>()?;
    let (part, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *rest = after;
    Some(part)
}
