//! Pages of records in ascending or descending key order.

mod without_blobs;

use std::ops::ControlFlow;
use std::time::Instant;

use bytes::Bytes;
use kvcore::Generation;
use kvcore::partition::RecordHead;
use placement::PartitionId;

pub use self::without_blobs::PageReader;
use super::data::Tier;
use super::error::StorageError;
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use super::options::BLOB_BYTES_MIN;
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
    /// The version and expiry time, or `None` if they are in a blob that was not read. Such a record
    /// may have expired.
    pub head: Option<RecordHead>,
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
        // After a failure, the ordinary iterator reports the error.
        if let Some(page) = PageReader::new(self, Tier::Disk).page(partition, generation, request) {
            return Ok(page);
        }

        let Some(range) = request.range(partition, generation) else { return Ok(Page::default()) };
        let mut iterator = self.caching_iterator(range, Some(request.deadline));
        let mut page = PageBuilder::new(request);
        self.database().count_tombstones(|| {
            match request.reverse {
                false => iterator.seek_to_first(),
                true => iterator.seek_to_last(),
            }

            while iterator.item().is_some_and(|(key, row)| page.add(key, Some(row)).is_continue()) {
                match request.reverse {
                    false => iterator.next(),
                    true => iterator.prev(),
                }
            }
        });

        self.check_end(&iterator, "reading a page of records")?;
        page.finish(self)
    }

    /// Returns a reader of the pages that need no disk I/O.
    #[must_use]
    pub fn cached_pages(&self) -> PageReader<'_> {
        PageReader::new(self, Tier::Memory)
    }

    /// Reads a record that a page has listed without its contents.
    pub fn get_with_head(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<(RecordHead, Bytes)>, StorageError> {
        let Some(record) = self.get(partition, generation, key)? else { return Ok(None) };

        let head = RecordHead::decode(&record).map_err(|error| {
            let key = keys::data(partition, generation, key);
            StorageError::contradiction(Family::Data, &key, error.to_string())
        })?;
        Ok(Some((head, record)))
    }
}

impl PageReader<'_> {
    /// Like [`ReadPoint::page`], but returns `None` after an error, or if the page may need a blob
    /// or a tier that this reader does not read.
    pub fn page(
        &mut self,
        partition: PartitionId,
        generation: Generation,
        request: PageRequest<'_>,
    ) -> Option<Page> {
        if request.record_bytes_max as u64 > BLOB_BYTES_MIN {
            return None;
        }
        let Some(range) = request.range(partition, generation) else {
            return Some(Page::default());
        };

        let point = self.point;
        let mut page = PageBuilder::new(request);
        let is_complete = point.database().count_tombstones(|| self.scan(&range, &mut page));
        page.finish(point).ok().filter(|_| is_complete)
    }
}

impl PageRequest<'_> {
    /// Returns `None` if the range is empty.
    fn range(&self, partition: PartitionId, generation: Generation) -> Option<KeyRange> {
        let range = key_range(partition, generation, self.prefix, (self.after, self.before));
        (range.from < range.to).then_some(range)
    }
}

struct PageBuilder<'a> {
    request: PageRequest<'a>,
    page: Page,
    bytes: usize,
    skipped: usize,
    last: Vec<u8>,
    error: Option<StorageError>,
}

impl<'a> PageBuilder<'a> {
    fn new(request: PageRequest<'a>) -> Self {
        Self { request, page: Page::default(), bytes: 0, skipped: 0, last: Vec::new(), error: None }
    }

    /// Adds the next row. `record` is `None` for an unread blob.
    fn add(&mut self, key: &[u8], record: Option<&[u8]>) -> ControlFlow<()> {
        self.page.more = self.page.records.len() >= self.request.records_max
            || self.bytes >= self.request.bytes_max
            || self.skipped >= SKIPPED_MAX;
        if self.page.more {
            return ControlFlow::Break(());
        }

        let head = match record.map(RecordHead::decode).transpose() {
            Ok(head) => head,
            Err(error) => {
                self.error =
                    Some(StorageError::contradiction(Family::Data, key, error.to_string()));
                return ControlFlow::Break(());
            }
        };

        key[DATA_PREFIX_BYTES..].clone_into(&mut self.last);
        if head.is_some_and(|head| !head.is_live(self.request.clock_ms)) {
            self.skipped += 1;
            return ControlFlow::Continue(());
        }

        let record = record.filter(|record| record.len() <= self.request.record_bytes_max);
        self.bytes += key.len() + record.map_or(0, <[u8]>::len);
        self.page.records.push(PageRecord {
            key: Bytes::copy_from_slice(&self.last),
            head,
            record: record.map(Bytes::copy_from_slice),
        });
        ControlFlow::Continue(())
    }

    fn finish(self, point: &ReadPoint) -> Result<Page, StorageError> {
        if let Some(error) = self.error {
            return Err(error);
        }

        let rows = self.skipped + self.page.records.len();
        point.database().inner.rows_read.increment(rows as u64);
        Ok(Page { last: (rows > 0).then(|| self.last.into()), ..self.page })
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
