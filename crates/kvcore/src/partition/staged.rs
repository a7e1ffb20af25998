//! Stages changes so that they take effect atomically.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::record::{Record, RecordHead};
use super::rows::Records;
use crate::codec;
use crate::faults::Faults;

/// Uncommitted changes on top of other `Records`. Dropping the value discards the changes.
pub(super) struct Staged<'a, R> {
    base: &'a mut R,
    records: BTreeMap<Bytes, Option<Record>>,
    system: BTreeMap<Bytes, Option<Bytes>>,
    deleted_ranges: Vec<Range<Bytes>>,
}

impl<'a, R: Records> Staged<'a, R> {
    pub fn new(base: &'a mut R) -> Self {
        Self { base, records: BTreeMap::new(), system: BTreeMap::new(), deleted_ranges: Vec::new() }
    }

    /// Writes the changes to the underlying records.
    pub fn commit(self) {
        for (key, record) in self.records {
            match record {
                Some(record) => self.base.put(key, record),
                None => self.base.delete(key),
            }
        }
        for (row, value) in self.system {
            match value {
                Some(value) => self.base.put_system(row, value),
                None => self.base.delete_system(row),
            }
        }
        for rows in self.deleted_ranges {
            self.base.delete_system_range(rows);
        }
    }
}

impl<R: Records> Records for Staged<'_, R> {
    type Error = R::Error;

    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, R::Error> {
        match self.records.get(key) {
            Some(record) => Ok(record.as_ref().map(Record::head)),
            None => self.base.head(key),
        }
    }

    fn record(&self, key: &[u8]) -> Result<Option<Record>, R::Error> {
        match self.records.get(key) {
            Some(record) => Ok(record.clone()),
            None => self.base.record(key),
        }
    }

    fn counter(&self, key: &[u8]) -> Result<Option<Record>, R::Error> {
        match self.records.get(key) {
            Some(record) => Ok(record.clone()),
            None => self.base.counter(key),
        }
    }

    fn put(&mut self, key: Bytes, record: Record) {
        self.records.insert(key, Some(record));
    }

    fn delete(&mut self, key: Bytes) {
        self.records.insert(key, None);
    }

    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, R::Error> {
        match self.system.get(row) {
            Some(value) => Ok(value.as_ref().map(|value| {
                codec::decode_shared(value).expect("staged rows are valid encodings")
            })),
            None => self.base.system(row),
        }
    }

    fn put_system(&mut self, row: Bytes, value: Bytes) {
        self.system.insert(row, Some(value));
    }

    fn delete_system(&mut self, row: Bytes) {
        self.system.insert(row, None);
    }

    fn delete_system_range(&mut self, rows: Range<Bytes>) {
        self.deleted_ranges.push(rows);
    }

    fn faults(&self) -> Faults {
        self.base.faults()
    }
}
