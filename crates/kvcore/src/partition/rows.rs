//! The interface through which commands read and write a partition's rows.

use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::record::{Record, RecordHead};
use super::system::IdempotencyRecord;
use crate::faults::Faults;

/// The rows that a command reads and writes: client records and system rows. Reads see the changes
/// of the current batch.
///
/// If a read fails, the command must not be applied at all.
pub trait Records {
    /// The reason that a read failed.
    type Error;

    /// Returns the version and expiry time of a key's record, even if it has expired.
    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, Self::Error>;

    /// Returns a key's record, even if it has expired.
    fn record(&self, key: &[u8]) -> Result<Option<Record>, Self::Error>;

    /// Returns a key's record for an increment. The value may differ from the stored value, as long
    /// as both parse to the same number or neither is a number.
    fn counter(&self, key: &[u8]) -> Result<Option<Record>, Self::Error> {
        self.record(key)
    }

    fn put(&mut self, key: Bytes, record: Record);

    fn delete(&mut self, key: Bytes);

    /// Returns the value of a system row, decoded with [`crate::codec`].
    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, Self::Error>;

    /// Returns the idempotency record in a system row.
    fn idempotency_record(&self, row: &[u8]) -> Result<Option<IdempotencyRecord>, Self::Error> {
        if self.faults().writes_forgotten() { Ok(None) } else { self.system(row) }
    }

    /// Stores a system row.
    fn put_system(&mut self, row: Bytes, value: Bytes);

    /// Deletes a system row.
    fn delete_system(&mut self, row: Bytes);

    /// Deletes a range of system rows. No later command may read or store a row in that range, so the
    /// deletion need not be visible before the batch is written.
    fn delete_system_range(&mut self, rows: Range<Bytes>);

    /// Returns the faults that a test injects.
    fn faults(&self) -> Faults {
        Faults::NONE
    }
}
