//! Lists a partition's locks, intents and decisions.

use std::ops::ControlFlow;
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::transaction::{Decision, Intent, Lock, TransactionId};
use kvcore::{Generation, GroupId};
use placement::PartitionId;
use serde::de::DeserializeOwned;

use super::error::StorageError;
use super::keys::{self, DATA_PREFIX_BYTES, Family};
use super::page::key_range;
use super::read_point::ReadPoint;

/// The keys whose locks are listed. The bounds are exclusive.
#[derive(Clone, Copy, Debug, Default)]
pub struct LockRange<'a> {
    pub prefix: &'a [u8],
    pub after: Option<&'a [u8]>,
    pub before: Option<&'a [u8]>,
}

impl ReadPoint {
    /// Visits the locks in a range in key order, until `visit` fails. May block on disk I/O, but
    /// fails if it needs the disk after `deadline`.
    pub fn locks(
        &self,
        (partition, generation): (PartitionId, Generation),
        LockRange { prefix, after, before }: LockRange<'_>,
        deadline: Instant,
        mut visit: impl FnMut(&[u8], Lock) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let prefix = Lock::row(prefix);
        let after = after.map(Lock::row);
        let before = before.map(Lock::row);
        let bounds = (after.as_deref(), before.as_deref());
        let range = key_range(partition, generation.system(), &prefix, bounds);
        if range.from >= range.to {
            return Ok(());
        }
        let mut iterator = self.caching_iterator(range, Some(deadline));
        iterator.seek_to_first();
        while let Some((row, value)) = iterator.item() {
            visit(&row[DATA_PREFIX_BYTES + Lock::PREFIX.len()..], decode(row, value)?)?;
            iterator.next();
        }
        self.check_end(&iterator, "listing locks")
    }

    /// Visits the intents of this node's replica, newest first. May block on disk I/O.
    pub fn intents(
        &self,
        partition: PartitionId,
        mut visit: impl FnMut(Intent) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let Some((record, progress)) = self.replica(GroupId::of_partition(partition))? else {
            return Ok(());
        };
        let rows = (&Intent::PREFIX[..], progress.state.transactions.intents);
        self.newest_rows((partition, record.generation), rows, |_, intent| visit(intent))
    }

    /// Visits the decisions of this node's replica, newest first. May block on disk I/O.
    pub fn decisions(
        &self,
        partition: PartitionId,
        visit: impl FnMut(TransactionId, Decision) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let Some((record, progress)) = self.replica(GroupId::of_partition(partition))? else {
            return Ok(());
        };
        let rows = (&Decision::PREFIX[..], progress.state.transactions.decisions);
        self.newest_rows((partition, record.generation), rows, visit)
    }

    /// Visits `count` rows with a prefix, from the newest transaction back. Stopping at the count
    /// avoids the tombstones of all older transactions.
    fn newest_rows<T: DeserializeOwned>(
        &self,
        (partition, generation): (PartitionId, Generation),
        (prefix, count): (&[u8], u64),
        mut visit: impl FnMut(TransactionId, T) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let range = key_range(partition, generation.system(), prefix, (None, None));
        let mut iterator = self.caching_iterator(range, None);
        for seen in 0..count {
            if seen == 0 {
                iterator.seek_to_last()
            } else {
                iterator.prev()
            }
            let Some((row, value)) = iterator.item() else { break };
            let id = TransactionId::of_row(&row[DATA_PREFIX_BYTES..]).ok_or_else(|| {
                StorageError::contradiction(
                    Family::Data,
                    row,
                    "malformed transaction ID".to_owned(),
                )
            })?;
            if visit(id, decode(row, value)?).is_break() {
                break;
            }
        }
        self.check_end(&iterator, "listing transactions")
    }
}

/// Decodes the lock row of `key`.
pub fn decode_lock(
    data: (PartitionId, Generation),
    key: &[u8],
    row: Option<Bytes>,
) -> Result<Option<Lock>, StorageError> {
    row.map_or(Ok(None), |row| decode_system_row(data, &Lock::row(key), Some(row)))
}

/// Decodes the value of a partition's system row.
pub fn decode_system_row<T: DeserializeOwned>(
    (partition, generation): (PartitionId, Generation),
    row: &[u8],
    value: Option<Bytes>,
) -> Result<Option<T>, StorageError> {
    value.map(|it| decode(&keys::data(partition, generation.system(), row), &it)).transpose()
}

fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, StorageError> {
    kvcore::codec::decode(value).map_err(|source| StorageError::value(Family::Data, key, source))
}
