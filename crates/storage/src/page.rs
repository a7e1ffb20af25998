//! Pages of records in ascending or descending key order.

use std::time::Instant;

use bytes::Bytes;
use kvcore::Generation;
use kvcore::partition::RecordHead;
use placement::PartitionId;
use rocksdb::DBRawIterator;

use super::error::StorageError;
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use super::read_point::ReadPoint;

/// A page ends after this many expired records, so that the caller can check its deadline.
const SKIPPED_MAX: usize = 4096;

/// The range and limits of a page.
#[derive(Clone, Copy, Debug)]
pub struct PageRequest<'a> {
    /// The required key prefix.
    pub prefix: &'a [u8],
    /// The exclusive lower bound.
    pub after: Option<&'a [u8]>,
    /// The exclusive upper bound.
    pub before: Option<&'a [u8]>,
    /// Whether the page starts at the highest key and descends.
    pub reverse: bool,
    pub records_max: usize,
    /// The page ends once its keys and records reach this size.
    pub bytes_max: usize,
    /// Larger records are listed without their contents.
    pub record_bytes_max: usize,
    /// Records that have expired by this time, in unix milliseconds, are skipped.
    pub clock_ms: u64,
    /// After this, a read that needs the disk fails with an error for which
    /// [`StorageError::is_timeout`] holds.
    pub deadline: Instant,
}

/// A page of records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// In scan order.
    pub records: Vec<PageRecord>,
    /// Whether more records follow.
    pub more: bool,
    /// The last key that was listed or skipped.
    pub last: Option<Bytes>,
}

/// A record on a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRecord {
    pub key: Bytes,
    /// The version and expiry time.
    pub head: RecordHead,
    /// The whole stored record, or `None` if it exceeds `record_bytes_max`.
    pub record: Option<Bytes>,
}

impl ReadPoint {
    /// Reads a page of records from one generation, in scan order. May block on disk I/O.
    pub fn page(
        &self,
        partition: PartitionId,
        generation: Generation,
        request: PageRequest<'_>,
    ) -> Result<Page, StorageError> {
        let range =
            key_range(partition, generation, request.prefix, (request.after, request.before));
        if range.from >= range.to {
            return Ok(Page::default());
        }
        let mut iterator = self.caching_iterator(range, Some(request.deadline));
        match request.reverse {
            false => iterator.seek_to_first(),
            true => iterator.seek_to_last(),
        }
        let advance = |iterator: &mut DBRawIterator<'_>| match request.reverse {
            false => iterator.next(),
            true => iterator.prev(),
        };
        let mut page = Page::default();
        let (mut bytes, mut skipped, mut last) = (0, 0, Vec::new());
        while let Some((key, record)) = iterator.item() {
            if page.records.len() >= request.records_max
                || bytes >= request.bytes_max
                || skipped >= SKIPPED_MAX
            {
                page.more = true;
                break;
            }
            let head = RecordHead::decode(record).map_err(|error| {
                StorageError::contradiction(Family::Data, key, error.to_string())
            })?;
            key[DATA_PREFIX_BYTES..].clone_into(&mut last);
            if !head.is_live(request.clock_ms) {
                skipped += 1;
                advance(&mut iterator);
                continue;
            }
            let is_short = record.len() <= request.record_bytes_max;
            let record = is_short.then(|| Bytes::copy_from_slice(record));
            bytes += key.len() + record.as_ref().map_or(0, Bytes::len);
            let key = Bytes::copy_from_slice(&key[DATA_PREFIX_BYTES..]);
            page.records.push(PageRecord { key, head, record });
            advance(&mut iterator);
        }
        self.check_end(&iterator, "reading a page of records")?;
        page.last = (skipped + page.records.len() > 0).then(|| last.into());
        Ok(page)
    }
}

/// Returns the range of the rows that have a prefix and lie between two exclusive bounds.
pub(super) fn key_range(
    partition: PartitionId,
    generation: Generation,
    prefix: &[u8],
    (after, before): (Option<&[u8]>, Option<&[u8]>),
) -> KeyRange {
    let mut range = keys::data_range(partition, generation);
    range.from.extend_from_slice(prefix);
    if let Some(after) = after {
        // The successor of `after` is `after` followed by a zero byte.
        let mut next = keys::data(partition, generation, after);
        next.push(0);
        range.from = range.from.max(next);
    }
    if let Some(last) = prefix.iter().rposition(|&byte| byte != u8::MAX) {
        range.to = keys::data(partition, generation, &prefix[..=last]);
        if let Some(byte) = range.to.last_mut() {
            *byte += 1;
        }
    }
    if let Some(before) = before {
        range.to = range.to.min(keys::data(partition, generation, before));
    }
    range
}
