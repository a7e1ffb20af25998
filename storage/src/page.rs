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

/// A page ends after so many expired records, so that the caller can check its deadline.
const SKIPPED_MAX: usize = 4096;

/// What a page is to hold.
#[derive(Clone, Copy, Debug)]
pub struct PageRequest<'a> {
    /// Only keys that begin with this.
    pub prefix: &'a [u8],
    /// The exclusive lower bound.
    pub after: Option<&'a [u8]>,
    /// The exclusive upper bound.
    pub before: Option<&'a [u8]>,
    /// Whether the page starts at the highest key and descends.
    pub reverse: bool,
    /// At most so many records.
    pub records_max: usize,
    /// No further record once keys and records have so many bytes.
    pub bytes_max: usize,
    /// Longer records are named, but left out.
    pub record_bytes_max: usize,
    /// Records that have expired by this time, in unix milliseconds, are skipped.
    pub clock_ms: u64,
    /// When to give up, with an error for which [`StorageError::is_timeout`] holds.
    pub deadline: Instant,
}

/// A page of records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// In scan order.
    pub records: Vec<PageRecord>,
    /// Whether there is more after the last one.
    pub more: bool,
    /// The last key that was listed or skipped.
    pub last: Option<Bytes>,
}

/// A record on a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRecord {
    /// Its key.
    pub key: Bytes,
    /// Its version and expiry.
    pub head: RecordHead,
    /// All of it, as it is stored, unless it is too long for the page.
    pub record: Option<Bytes>,
}

impl ReadPoint {
    /// Records of one installation in scan order. May wait for the disk.
    ///
    /// # Errors
    /// [`StorageError`] when they cannot be read.
    pub fn page(
        &self,
        partition: PartitionId,
        generation: Generation,
        request: PageRequest<'_>,
    ) -> Result<Page, StorageError> {
        let range = page_range(partition, generation, &request);
        if range.from >= range.to {
            return Ok(Page::default());
        }
        let mut iterator = self.browse(range, Some(request.deadline));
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

fn page_range(
    partition: PartitionId,
    generation: Generation,
    request: &PageRequest<'_>,
) -> KeyRange {
    let PageRequest { prefix, after, before, .. } = *request;
    let mut range = keys::data_range(partition, generation);
    range.from.extend_from_slice(prefix);
    if let Some(after) = after {
        // The first key after `after` is `after` with a zero byte.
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
