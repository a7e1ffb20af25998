//! A page of a scan, and its limits.

use bytes::Bytes;

use super::{KeyRange, ScanResult};
use crate::partition::{Record, RecordError};

/// A page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    pub records: Vec<(Bytes, Record)>,
    /// Whether there may be more keys after the last record.
    pub more: bool,
}

impl KeyPage {
    pub(super) fn decode(page: ScanResult) -> Result<Self, RecordError> {
        let mut records = Vec::with_capacity(page.records.len());
        for (key, record) in page.records {
            records.push((key, Record::decode(record)?));
        }
        Ok(Self { records, more: page.more })
    }
}

/// A page under construction. Its records are encoded.
#[derive(Debug)]
pub(super) struct PageBuilder {
    records: Vec<(Bytes, Bytes)>,
    keys_left: u32,
    bytes_left: u32,
    /// Whether a record did not fit.
    is_truncated: bool,
}

impl PageBuilder {
    pub fn new(range: &KeyRange) -> Self {
        let keys_left = range.keys_max;
        let bytes_left = range.bytes_max;
        Self { records: Vec::new(), keys_left, bytes_left, is_truncated: false }
    }

    pub fn is_full(&self) -> bool {
        self.keys_left == 0 || self.bytes_left == 0 || self.is_truncated
    }

    /// Returns `range` with its limits reduced to the page's remaining capacity.
    pub fn rest(&self, range: &KeyRange) -> KeyRange {
        KeyRange { keys_max: self.keys_left, bytes_max: self.bytes_left, ..range.clone() }
    }

    /// Adds a record. A record that does not fit ends the page, except that the first record is
    /// always added.
    pub fn add(&mut self, key: Bytes, record: Bytes) {
        assert!(!self.is_full(), "a key after a full page would hide the keys that it skips");

        let bytes = u32::try_from(key.len() + record.len()).unwrap_or(u32::MAX);
        if bytes > self.bytes_left && !self.records.is_empty() {
            self.is_truncated = true;
            return;
        }
        self.records.push((key, record));
        self.keys_left -= 1;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }

    /// Adds the records that fit. If `found` lacks some keys, the page ends with it.
    pub fn extend(&mut self, found: ScanResult) {
        for (key, record) in found.records {
            if self.is_full() {
                self.is_truncated = true;
                return;
            }
            self.add(key, record);
        }
        self.is_truncated |= found.more;
    }

    pub fn finish(self, more: bool) -> ScanResult {
        let more = more || self.is_truncated;
        ScanResult { records: self.records, more, ..ScanResult::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Version;

    #[test]
    fn a_record_that_does_not_fit_is_left_for_the_next_page() {
        let range = KeyRange { keys_max: 10, bytes_max: 1000, ..KeyRange::default() };
        let record = |bytes| {
            let value = vec![7; bytes].into();
            let version = Version(1);
            Record { version, expires_at_ms: None, content_type: None, value }.encode()
        };
        let mut page = PageBuilder::new(&range);
        page.add("a".into(), record(900));
        assert!(!page.is_full());
        page.add("b".into(), record(900));
        assert!(page.is_full());
        let page = page.finish(false);
        assert_eq!((page.records.len(), page.more), (1, true));

        let mut page = PageBuilder::new(&range);
        page.add("long".into(), record(5000));
        let page = page.finish(false);
        assert_eq!((page.records.len(), page.more), (1, false));
    }
}
