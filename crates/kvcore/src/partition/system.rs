//! A partition's system rows, which clients never see: the expiry index, idempotency records,
//! events, and the locks, intents and decisions of transactions.
//!
//! Like records, system rows are replicated state, so snapshots and digests include them. Their
//! keys have these layouts, with big-endian integers:
//!
//! * `1 | expiry, Unix ms (8) | 0 | key`: the expiry of a record. Each expiring record has exactly
//!   one such row, unless it has expired while it is locked.
//! * `1 | expiry, Unix ms (8) | idempotency row`: the expiry of an idempotency record.
//! * `1 | bucket's end, Unix ms (8) | 7 | idempotency key length (1) | idempotency key | position (4) |
//!   is hashed (1) | scope or its SHA-256`: an idempotency record in a bucket. Since feature level 19.
//! * `2 | idempotency key length (1) | idempotency key | position in the batch (4) | key`: an
//!   indexed idempotency record. An atomic batch uses its scope as the key.
//! * `2 | 0 | idempotency key length (1) | idempotency key | position (4) | SHA-256 of the key`: the
//!   same for a key that is longer than its hash. Since feature level 17.
//! * `3 | version (8)`: an event. The value is the kind of change (1), followed by the key.
//! * `4 | key`: a lock.
//! * `5 | transaction ID (16)`: an intent.
//! * `6 | transaction ID (16)`: a decision.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};

use super::packed::{PackedResults, mark_reads_unknown};
use super::write::{IdempotencyKey, StoredResult};
use crate::codec::{self, DecodeError, Since};

pub const EXPIRY: u8 = 1;
pub const IDEMPOTENCY: u8 = 2;
pub const EVENT: u8 = 3;
pub(super) const LOCK: u8 = 4;
pub(super) const INTENT: u8 = 5;
pub(super) const DECISION: u8 = 6;
const OF_RECORD: u8 = 0;
const OF_BUCKET: u8 = 7;
/// The length of the prefix that the rows of a bucket share.
pub const BUCKET_PREFIX_BYTES: usize = 10;
/// Takes the place of the length, because no idempotency key is empty.
const HASHED: u8 = 0;
/// The approximate size of a single write's idempotency record on disk.
const SINGLE_RECORD_BYTES: usize = 100;

/// The stored result of a write with an idempotency key, which is returned to retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    /// xxh3-64 over the request's keys, actions and conditions.
    pub fingerprint: u64,
    /// When the record expires, in Unix milliseconds of partition time.
    pub until_ms: u64,
    /// Has every read as absent. It is an empty batch if the results are packed.
    pub stored_result: StoredResult,
    #[serde(with = "Since::<16>")]
    pub packed: Option<PackedResults>,
}

impl IdempotencyRecord {
    /// Returns how many single writes the record counts as toward the partition's limit.
    #[must_use]
    pub fn weight(&self) -> u64 {
        if let Some(packed) = &self.packed {
            return 1 + (packed.bytes.len() / SINGLE_RECORD_BYTES) as u64;
        }
        match &self.stored_result {
            StoredResult::Single(_) | StoredResult::BatchAborted { .. } => 1,
            StoredResult::Batch(results) => results.len() as u64,
        }
    }

    /// Returns the result for a retry.
    pub(super) fn into_replay(mut self) -> StoredResult {
        if let StoredResult::Batch(results) = &mut self.stored_result {
            mark_reads_unknown(results);
        }
        self.packed.map_or(self.stored_result, |packed| StoredResult::Batch(packed.results))
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(bytes)
    }
}

/// A decoded row of the expiry index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiration {
    /// The expiry time, in Unix milliseconds of partition time.
    pub at_ms: u64,
    pub target: ExpiryTarget,
}

/// The row that expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpiryTarget {
    /// The record of this key.
    Record(Bytes),
    /// The idempotency record with this row key.
    IdempotencyRecord(Bytes),
    /// All rows of the bucket that ends then. This row is never stored: only a command lists it.
    Bucket,
    /// The row itself, which is an idempotency record in a bucket. Holds its [`BucketEntry`].
    BucketRecord(Bytes),
}

impl Expiration {
    /// Encodes the row key.
    #[must_use]
    pub fn row(&self) -> Bytes {
        let (tag, rest): (&[u8], &[u8]) = match &self.target {
            ExpiryTarget::Record(key) => (&[OF_RECORD], &key[..]),
            ExpiryTarget::IdempotencyRecord(row) => (&[], &row[..]),
            ExpiryTarget::Bucket => (&[OF_BUCKET], &[]),
            ExpiryTarget::BucketRecord(entry) => (&[OF_BUCKET], &entry[..]),
        };
        let mut row = BytesMut::with_capacity(9 + tag.len() + rest.len());
        row.put_u8(EXPIRY);
        row.put_u64(self.at_ms);
        row.put_slice(tag);
        row.put_slice(rest);
        row.freeze()
    }

    /// Decodes a row key. Returns `None` if the row is not part of the expiry index.
    #[must_use]
    pub fn parse(row: &Bytes) -> Option<Self> {
        let (&EXPIRY, rest) = row.split_first()? else { return None };
        let (at_ms, rest) = rest.split_first_chunk::<8>()?;
        let target = match *rest.first()? {
            OF_RECORD => ExpiryTarget::Record(row.slice(10..)),
            IDEMPOTENCY => ExpiryTarget::IdempotencyRecord(row.slice(9..)),
            OF_BUCKET if row.len() == BUCKET_PREFIX_BYTES => ExpiryTarget::Bucket,
            OF_BUCKET => ExpiryTarget::BucketRecord(row.slice(BUCKET_PREFIX_BYTES..)),
            _ => return None,
        };
        Some(Self { at_ms: u64::from_be_bytes(*at_ms), target })
    }

    /// Returns the half-open range of row keys for all expiry times from `from_ms` to `through_ms`,
    /// inclusive.
    #[must_use]
    pub fn range(from_ms: u64, through_ms: u64) -> (Bytes, Bytes) {
        let end = |at_ms: u64| {
            let mut row = BytesMut::with_capacity(9);
            row.put_u8(EXPIRY);
            row.put_u64(at_ms);
            row.freeze()
        };
        (end(from_ms), end(through_ms.saturating_add(1)))
    }
}

/// What identifies an idempotency record within its bucket.
#[derive(Clone, Copy, Debug)]
pub struct BucketEntry<'a> {
    /// The idempotency key, without quotes.
    pub text: &'a [u8],
    pub position: u32,
    /// Whether `scope` is the hash of a longer scope.
    pub is_hashed: bool,
    pub scope: &'a [u8],
}

impl BucketEntry<'_> {
    /// Encodes the row key in the bucket with this end.
    ///
    /// # Panics
    /// Panics if the idempotency key is longer than 255 bytes. Its length is checked when the request
    /// is parsed.
    #[must_use]
    pub fn row(self, end_ms: u64) -> Bytes {
        let Self { text, position, is_hashed, scope } = self;
        let mut row = Vec::with_capacity(BUCKET_PREFIX_BYTES + 6 + text.len() + scope.len());
        row.put_slice(&bucket_prefix(end_ms, OF_BUCKET));
        row.put_u8(u8::try_from(text.len()).expect("limited when the request was parsed"));
        row.put_slice(text);
        row.put_u32(position);
        row.put_u8(is_hashed.into());
        row.put_slice(scope);
        row.into()
    }

    /// Returns the idempotency key in the row key of a bucket's record.
    pub(super) fn text_of(row: &[u8]) -> Option<&[u8]> {
        let (&length, rest) = row.get(BUCKET_PREFIX_BYTES..)?.split_first()?;
        rest.get(..usize::from(length))
    }
}

/// Returns the end of the bucket that a row belongs to, if any.
#[must_use]
pub fn bucket_end_ms(row: &[u8]) -> Option<u64> {
    let [EXPIRY, end_ms @ .., OF_BUCKET] = *row.first_chunk::<BUCKET_PREFIX_BYTES>()? else {
        return None;
    };
    Some(u64::from_be_bytes(end_ms))
}

/// Returns the row keys of the bucket with this end.
#[must_use]
pub fn bucket_rows(end_ms: u64) -> Range<Bytes> {
    let bound = |kind| Bytes::copy_from_slice(&bucket_prefix(end_ms, kind));
    bound(OF_BUCKET)..bound(OF_BUCKET + 1)
}

fn bucket_prefix(end_ms: u64, kind: u8) -> [u8; BUCKET_PREFIX_BYTES] {
    let mut prefix = [EXPIRY; BUCKET_PREFIX_BYTES];
    prefix[1..9].copy_from_slice(&end_ms.to_be_bytes());
    prefix[9] = kind;
    prefix
}

/// Returns whether a row is an event, an idempotency record, or the expiry of an idempotency record.
#[must_use]
pub fn is_transient(row: &[u8]) -> bool {
    match row.first() {
        Some(&(EVENT | IDEMPOTENCY)) => true,
        Some(&EXPIRY) => matches!(row.get(1 + size_of::<u64>()), Some(&(IDEMPOTENCY | OF_BUCKET))),
        _ => false,
    }
}

/// Returns the row key for a write's new idempotency record, and the other row key under which an
/// attempt at another feature level would have stored it.
pub(super) fn idempotency_rows(
    key: &[u8],
    idempotency_key: &IdempotencyKey,
) -> (Bytes, Option<Bytes>) {
    let plain = idempotency_row(key, idempotency_key);
    if key.len() <= SHA256_OUTPUT_LEN {
        return (plain, None);
    }

    // Clients choose the keys, and a collision would let one client get another's writes rejected.
    let hash = digest(&SHA256, key);
    let hashed = encode_idempotency_row(&[IDEMPOTENCY, HASHED], hash.as_ref(), idempotency_key);

    if idempotency_key.hashes_long_key { (hashed, Some(plain)) } else { (plain, Some(hashed)) }
}

/// Returns the row key of a write's idempotency record, in the form that has the whole key.
///
/// # Panics
/// Panics if the idempotency key is longer than 255 bytes. Its length is checked when the request
/// is parsed.
#[must_use]
pub fn idempotency_row(key: &[u8], idempotency_key: &IdempotencyKey) -> Bytes {
    encode_idempotency_row(&[IDEMPOTENCY], key, idempotency_key)
}

fn encode_idempotency_row(prefix: &[u8], key: &[u8], idempotency_key: &IdempotencyKey) -> Bytes {
    let text = idempotency_key.as_sent().as_bytes();
    let mut row = BytesMut::with_capacity(prefix.len() + 5 + text.len() + key.len());
    row.put_slice(prefix);
    row.put_u8(u8::try_from(text.len()).expect("limited when the request was parsed"));
    row.put_slice(text);
    row.put_u32(idempotency_key.position);
    row.put_slice(key);
    row.freeze()
}
