//! The [buckets](kvcore::partition::Buckets) of idempotency records.
//!
//! They are the only rows of a current generation that a range deletion removes. Every other range
//! deletion in `data` covers a whole generation.

use std::ops::Range;

use bytes::Bytes;
use kvcore::partition::system::{
    BUCKET_PREFIX_BYTES, IdempotencyRecord, bucket_end_ms, bucket_rows,
};
use kvcore::partition::{Buckets, PartitionState, RecordLocation};
use kvcore::{Generation, GroupId};
use placement::PartitionId;

use crate::database::Database;
use crate::error::StorageError;
use crate::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use crate::read_point::ReadPoint;

impl ReadPoint {
    /// Returns whether a generation has an idempotency record that is live at `clock_ms`. May block on
    /// disk I/O.
    pub fn has_idempotency_record(
        &self,
        (partition, generation): (PartitionId, Generation),
        location: &RecordLocation,
        clock_ms: u64,
    ) -> Result<bool, StorageError> {
        let Some(state) = self.state_of(partition, generation)? else { return Ok(false) };

        for row in location.rows(&state) {
            let Some(value) = self.get(partition, generation.system(), &row)? else { continue };
            let record = IdempotencyRecord::decode(&value).map_err(|error| {
                let key = keys::data(partition, generation.system(), &row);
                StorageError::contradiction(Family::Data, &key, error.to_string())
            })?;
            if record.until_ms > clock_ms {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a partition's metadata, if this generation is current.
    fn state_of(
        &self,
        partition: PartitionId,
        generation: Generation,
    ) -> Result<Option<PartitionState>, StorageError> {
        let replica = self.replica(GroupId::of_partition(partition))?;
        let current =
            replica.filter(|(record, _)| record.generation == generation.without_system());
        Ok(current.map(|(_, progress)| progress.state))
    }
}

impl Database {
    /// Returns the ranges of a generation's buckets, as far as its metadata is readable.
    pub(crate) fn bucket_ranges(
        &self,
        partition: PartitionId,
        generation: Generation,
    ) -> Vec<KeyRange> {
        let state = self.read_point().state_of(partition, generation).ok().flatten();
        let buckets = state.and_then(|state| state.buckets);

        let range = |end_ms| stored_range(partition, generation.system(), &bucket_rows(end_ms));
        buckets.iter().flat_map(Buckets::ends_ms).map(range).collect()
    }

    /// Deletes a range again, if it is part of a bucket that its replica has removed. Returns whether it is.
    pub(crate) fn repeat_bucket_deletion(&self, range: &KeyRange) -> Result<bool, StorageError> {
        let (Some(bucket), Some((partition, generation, row))) =
            (bucket_range(&range.from), keys::parse_data(&range.from))
        else {
            return Ok(false);
        };
        let state = self.read_point().state_of(partition, generation)?;
        if range.to > bucket.to || !state.is_some_and(|state| state.is_in_removed_bucket(row)) {
            return Ok(false);
        }

        let mut batch = rocksdb::WriteBatch::default();
        batch.delete_range_cf(self.family(Family::Data), &bucket.from, &bucket.to);
        let written = self.inner.db.write_opt(batch, &self.inner.write);
        written.map_err(StorageError::engine("deleting a bucket again"))?;
        Ok(true)
    }
}

/// Returns the prefix that a stored key shares with the other rows of its bucket, if it is in one.
pub(crate) fn bucket_prefix(key: &[u8]) -> Option<&[u8]> {
    let (_, generation, row) = keys::parse_data(key)?;
    let is_in_bucket = generation == generation.system() && bucket_end_ms(row).is_some();
    is_in_bucket.then(|| &key[..DATA_PREFIX_BYTES + BUCKET_PREFIX_BYTES])
}

/// Returns the range of the bucket that a stored key is in, if any.
pub(crate) fn bucket_range(key: &[u8]) -> Option<KeyRange> {
    let (partition, generation, row) = keys::parse_data(bucket_prefix(key)?)?;
    Some(stored_range(partition, generation, &bucket_rows(bucket_end_ms(row)?)))
}

/// Returns the stored keys of a range of rows.
pub(crate) fn stored_range(
    partition: PartitionId,
    generation: Generation,
    rows: &Range<Bytes>,
) -> KeyRange {
    KeyRange {
        from: keys::data(partition, generation, &rows.start),
        to: keys::data(partition, generation, &rows.end),
    }
}
