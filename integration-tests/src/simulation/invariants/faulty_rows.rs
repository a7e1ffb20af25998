//! Rows through which the oracle applies commands with the same deliberate bugs as the replicas.
//! Such a bug then violates the invariant that it breaks, instead of merely changing a digest.

use std::ops::Range;

use bytes::Bytes;
use kvcore::Faults;
use kvcore::partition::{Record, RecordHead, RecordMap, Records};
use serde::de::DeserializeOwned;

pub struct FaultyRows<'a> {
    pub rows: &'a mut RecordMap,
    pub faults: Faults,
}

impl Records for FaultyRows<'_> {
    type Error = !;

    fn faults(&self) -> Faults {
        self.faults
    }

    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, !> {
        self.rows.head(key)
    }

    fn record(&self, key: &[u8]) -> Result<Option<Record>, !> {
        self.rows.record(key)
    }

    fn put(&mut self, key: Bytes, record: Record) {
        self.rows.put(key, record);
    }

    fn delete(&mut self, key: Bytes) {
        self.rows.delete(key);
    }

    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, !> {
        self.rows.system(row)
    }

    fn put_system(&mut self, row: Bytes, value: Bytes) {
        self.rows.put_system(row, value);
    }

    fn delete_system(&mut self, row: Bytes) {
        self.rows.delete_system(row);
    }

    fn delete_system_range(&mut self, rows: Range<Bytes>) {
        self.rows.delete_system_range(rows);
    }
}
