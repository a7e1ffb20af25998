//! The records that a transaction has read, and their memory in the node's pool.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use kvcore::Overload;
use kvcore::partition::{Action, Condition, Record, Write};
use kvredis::transaction::KEYS_MAX;
use tokio::time::timeout_at;

use super::Setback;
use crate::rpc::error::RequestError;
use crate::runtime::memory::{Permit, Pool};

/// Records of up to this size in total do not wait for memory.
const SMALL_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct ReadSet {
    records: BTreeMap<Bytes, Option<Record>>,
    bytes: usize,
    pool: Pool,
    memory: Permit,
}

impl ReadSet {
    pub fn new(pool: &Pool) -> Self {
        Self { records: BTreeMap::new(), bytes: 0, pool: pool.clone(), memory: pool.charge(0) }
    }

    pub fn get(&self, key: &Bytes) -> Option<&Option<Record>> {
        self.records.get(key)
    }

    pub fn records(&self) -> &BTreeMap<Bytes, Option<Record>> {
        &self.records
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the record of a new key. After an error, call [`ReadSet::wait_for_memory`].
    pub(super) fn insert(&mut self, key: Bytes, record: Option<Record>) -> Result<(), Setback> {
        self.bytes += key.len() + record.as_ref().map_or(0, |record| record.value.len());
        if self.bytes > self.memory.bytes() {
            let more = self.bytes - self.memory.bytes();
            if self.bytes > SMALL_BYTES_MAX && self.pool.try_reserve(more).is_none() {
                return Err(Setback::OutOfMemory);
            }
            self.memory.resize(self.bytes);
        }
        self.records.insert(key, record);
        Ok(())
    }

    /// Drops all records, and waits for twice the memory that they needed. Waiting while holding
    /// memory could deadlock.
    pub async fn wait_for_memory(&mut self, deadline: Instant) -> Result<(), RequestError> {
        let bytes = 2 * self.bytes;
        self.clear();
        self.memory.resize(0);
        let reserved = self.pool.reserve_large(bytes);
        self.memory = timeout_at(deadline.into(), reserved)
            .await
            .map_err(|_| RequestError::Overloaded(Overload::TransactionMemory))?;
        Ok(())
    }

    /// Drops all records, and returns their keys.
    pub fn clear(&mut self) -> BTreeSet<Bytes> {
        self.bytes = 0;
        std::mem::take(&mut self.records).into_keys().collect()
    }

    /// Returns the operations that succeed only if no record has changed. There are none for a
    /// single record, which is always consistent, or for more records than a transaction can check.
    pub fn checks(&self) -> Vec<Write> {
        if !(2..=KEYS_MAX).contains(&self.records.len()) {
            return Vec::new();
        }
        let check = |(key, record): (&Bytes, &Option<Record>)| Write {
            key: key.clone(),
            action: Action::Check,
            condition: Condition::unchanged_since(record.as_ref().map(Record::head)),
            idempotency_key: None,
        };
        self.records.iter().map(check).collect()
    }
}
