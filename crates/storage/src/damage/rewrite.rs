//! Writes rows again with their current values, so that no read reaches their older versions.
//!
//! The core keeps writing meanwhile, and must never wait for a disk read. So the rows are read without
//! a lock, and those that the core has written since are left out.

use std::collections::HashSet;

use kvcore::storage::{WriteBatch, WriteOp};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::buckets::stored_range;
use crate::database::Database;
use crate::error::StorageError;
use crate::keys::{self, Family};

/// The limits of one batch. The core waits while it is written.
const ROWS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;

type Keys = Option<Mutex<HashSet<Vec<u8>>>>;

/// The rows that are about to be written again, if any. Only one thread does that.
#[derive(Debug, Default)]
pub(crate) struct PendingRewrites(RwLock<Keys>);

impl PendingRewrites {
    /// Cancels the rewrites of a batch's rows. Hold the guard until the batch is written.
    pub fn give_way_to(&self, batch: &WriteBatch) -> RwLockReadGuard<'_, Keys> {
        let guard = self.0.read();
        if let Some(pending) = &*guard {
            let mut pending = pending.lock();
            for op in &batch.ops {
                if let WriteOp::PutRecord { partition, generation, key, .. }
                | WriteOp::DeleteRecord { partition, generation, key } = op
                {
                    pending.remove(&keys::data(*partition, *generation, key));
                } else if let WriteOp::DeleteRange { partition, generation, keys: rows } = op {
                    cancel_range(&mut pending, &stored_range(*partition, *generation, rows));
                }
            }
        }
        guard
    }

    /// Cancels the rewrites of the rows in a range. Hold the guard until the range is deleted.
    pub fn give_way_to_deletion(&self, range: &keys::KeyRange) -> RwLockReadGuard<'_, Keys> {
        let guard = self.0.read();
        if let Some(pending) = &*guard {
            cancel_range(&mut pending.lock(), range);
        }
        guard
    }
}

fn cancel_range(pending: &mut HashSet<Vec<u8>>, range: &keys::KeyRange) {
    pending.retain(|key| *key < range.from || *key >= range.to);
}

impl Database {
    /// Writes the current value of each key in `data` again, or a tombstone if it has none.
    pub(crate) fn rewrite_rows(&self, mut keys: &[Vec<u8>]) -> Result<(), StorageError> {
        let rewrites = &self.inner.damage.rewrites.0;
        while !keys.is_empty() {
            let next = &keys[..keys.len().min(ROWS_MAX)];
            *rewrites.write() = Some(Mutex::new(next.iter().cloned().collect()));
            let values = self.read_values(next);

            let mut guard = rewrites.write();
            let unchanged = guard.take().map(Mutex::into_inner).unwrap_or_default();
            let values = values?;
            let data = self.family(Family::Data);
            let mut batch = rocksdb::WriteBatch::default();
            for (key, value) in next.iter().zip(&values).filter(|(key, _)| unchanged.contains(*key))
            {
                match value {
                    Some(value) => batch.put_cf(data, key, value),
                    None => batch.delete_cf(data, key),
                }
            }
            let written = self.inner.db.write_opt(batch, &self.inner.write);
            written.map_err(StorageError::engine("writing rows again"))?;

            keys = &keys[values.len()..];
        }
        Ok(())
    }

    /// Reads the values of the first keys, up to the size of a batch.
    fn read_values(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, StorageError> {
        let mut values = Vec::new();
        let mut bytes = 0;
        for key in keys {
            let value = self.inner.db.get_cf(self.family(Family::Data), key);
            let value = value.map_err(StorageError::engine("reading a row"))?;
            bytes += value.as_ref().map_or(0, Vec::len);
            values.push(value);
            if bytes >= BYTES_MAX {
                break;
            }
        }
        Ok(values)
    }
}
