//! An in-memory implementation of a partition's rows.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::digest::{Digest, DigestBuilder};
use super::record::{Record, RecordHead};
use super::rows::Records;
use super::system::Expiration;
use super::{PartitionState, apply};
use crate::codec;

/// Encoded rows in key order. Simulations and tests use this map instead of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RecordMap {
    pub records: BTreeMap<Bytes, Bytes>,
    pub system: BTreeMap<Bytes, Bytes>,
}

impl RecordMap {
    pub fn apply(
        &mut self,
        state: &mut PartitionState,
        command: super::Command,
    ) -> super::WriteOutcome {
        let Ok(outcome) = apply(state, self, command);
        outcome
    }

    /// Returns the digest of these rows and the partition's metadata.
    #[must_use]
    pub fn digest(&self, state: &PartitionState) -> Digest {
        let mut digest = DigestBuilder::default();
        self.records.iter().chain(&self.system).for_each(|(key, row)| digest.add(key, row));
        digest.finish(state)
    }

    /// Returns up to `rows_max` expiry index rows between two inclusive times, and the expiry time of
    /// the next row.
    #[must_use]
    pub fn expired(&self, from_ms: u64, through_ms: u64, rows_max: usize) -> (Vec<Bytes>, u64) {
        let (from, to) = Expiration::range(from_ms, through_ms);
        let due = self.system.range(from.clone()..to).take(rows_max);
        let due: Vec<_> = due.map(|(row, _)| row.clone()).collect();
        let next = self.system.range(from..).nth(due.len());
        let next = next.and_then(|(row, _)| Expiration::parse(row));
        (due, next.map_or(u64::MAX, |next| next.at_ms))
    }

    /// Returns the number of records and system rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len() + self.system.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Records for RecordMap {
    type Error = !;

    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, !> {
        Ok(self.record(key)?.map(|record| record.head()))
    }

    fn record(&self, key: &[u8]) -> Result<Option<Record>, !> {
        let record = self.records.get(key).cloned().map(Record::decode);
        Ok(record.map(|record| record.expect("the map holds only valid encodings")))
    }

    fn put(&mut self, key: Bytes, record: Record) {
        self.records.insert(key, record.encode());
    }

    fn delete(&mut self, key: Bytes) {
        self.records.remove(&key);
    }

    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, !> {
        let value = self.system.get(row).map(codec::decode_shared);
        Ok(value.map(|value| value.expect("the map holds only valid encodings")))
    }

    fn put_system(&mut self, row: Bytes, value: Bytes) {
        self.system.insert(row, value);
    }

    fn delete_system(&mut self, row: Bytes) {
        self.system.remove(&row);
    }

    fn delete_system_range(&mut self, rows: Range<Bytes>) {
        self.system.retain(|row, _| !rows.contains(row));
    }
}
