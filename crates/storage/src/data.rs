//! Reads of records: single keys for requests, whole partitions for digests.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvcore::Generation;
use kvcore::group::EXPIRED_BYTES_MAX;
use kvcore::partition::system::Expiration;
use kvcore::partition::{Need, PartitionDigest, PartitionDigestBuilder, PartitionState, Record};
use placement::{PartitionBits, PartitionId};
use rocksdb::{ErrorKind, ReadOptions};

use super::database::Database;
use super::error::StorageError;
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use super::read_point::ReadPoint;

/// A partition scan calls its pacing callback after each this many bytes.
const PACE_BYTES: usize = 256 << 10;

/// The result of a read that does not touch the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheLookup {
    /// The key's stored record, or `None` if the key is absent.
    Hit(Option<Bytes>),
    /// The read needs the disk: retry with [`Database::get`], off the async threads.
    NotInMemory,
}

/// The storage tiers that a read may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    /// Only memtables and caches; no file is opened or read.
    Memory,
    Disk,
}

impl Database {
    /// Reads a key's stored record from memory only. Takes about a microsecond and never blocks.
    pub fn get_cached(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Result<CacheLookup, StorageError> {
        let found =
            self.lookup(partition, generation, key, Tier::Memory, Bytes::copy_from_slice)?;
        Ok(found.map_or(CacheLookup::NotInMemory, CacheLookup::Hit))
    }

    /// Reads a key's stored record. May block on disk I/O.
    pub fn get(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        self.get_part(partition, generation, key, Need::Whole)
    }

    /// Like [`Database::get`], but returns only the part of the record that `need` selects.
    pub fn get_part(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        need: Need,
    ) -> Result<Option<Bytes>, StorageError> {
        Ok(self.lookup(partition, generation, key, Tier::Disk, |row| need.extract(row))?.flatten())
    }

    /// Returns the size of a key's stored record, or 0 if the key is absent. Returns `None` if the
    /// read needs the disk and `may_wait` is false.
    pub fn record_bytes(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        may_wait: bool,
    ) -> Result<Option<usize>, StorageError> {
        let tier = if may_wait { Tier::Disk } else { Tier::Memory };
        let found = self.lookup(partition, generation, key, tier, <[u8]>::len)?;
        Ok(found.map(Option::unwrap_or_default))
    }

    /// Passes a row to `extract`. The outer option is `None` if the read needs the disk and `tier`
    /// forbids that. The inner option is `None` if the row does not exist.
    pub(super) fn lookup<T>(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        tier: Tier,
        extract: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<Option<T>>, StorageError> {
        self.inner.rows_read.increment(1);
        let key = keys::data(partition, generation, key);
        let get =
            |options| self.inner.db.get_pinned_cf_opt(self.family(Family::Data), &key, options);
        let row = match tier {
            Tier::Memory => get(&self.inner.read_cached),
            Tier::Disk => self.meters().reads.time(|| get(&self.inner.read)),
        };
        match row {
            Ok(row) => Ok(Some(row.map(|row| extract(&row)))),
            Err(error) if tier == Tier::Memory && error.kind() == ErrorKind::Incomplete => Ok(None),
            Err(error) => Err(StorageError::engine("reading a record")(error)),
        }
    }

    /// Returns a generation's expiry index rows in `from_ms..=through_ms` (Unix milliseconds),
    /// earliest first, and the expiry time of the next row (`u64::MAX` if there is none). May block
    /// on disk I/O.
    pub fn expired(
        &self,
        partition: PartitionId,
        generation: Generation,
        (from_ms, through_ms): (u64, u64),
        rows_max: usize,
    ) -> Result<(Vec<Bytes>, u64), StorageError> {
        let generation = generation.system();
        let (from, to) = Expiration::range(from_ms, u64::MAX);
        let range = KeyRange {
            from: keys::data(partition, generation, &from),
            to: keys::data(partition, generation, &to),
        };

        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(range.from);
        options.set_iterate_upper_bound(range.to);
        let mut iterator = self.inner.db.raw_iterator_cf_opt(self.family(Family::Data), options);
        iterator.seek_to_first();

        let mut due = Vec::new();
        let mut next_ms = u64::MAX;
        let mut bytes = 0;
        while let Some(key) = iterator.key() {
            let row = Bytes::copy_from_slice(&key[DATA_PREFIX_BYTES..]);
            let Some(at_ms) = Expiration::parse(&row).map(|due| due.at_ms) else { break };
            bytes += row.len();
            if at_ms > through_ms || due.len() == rows_max || bytes > EXPIRED_BYTES_MAX {
                next_ms = at_ms;
                break;
            }
            due.push(row);
            iterator.next();
        }

        iterator.status().map_err(StorageError::engine("scanning for expired keys"))?;
        Ok((due, next_ms))
    }
}

impl ReadPoint {
    /// Visits the records of one generation of a partition in key order, until `visit` breaks.
    /// Returns whether all records were visited.
    pub fn records(
        &self,
        partition: PartitionId,
        generation: Generation,
        visit: impl FnMut(&[u8], Record) -> ControlFlow<()>,
    ) -> Result<bool, StorageError> {
        self.records_with_prefix(partition, generation, b"", visit)
    }

    /// Like [`ReadPoint::records`], for the keys with a prefix.
    pub fn records_with_prefix(
        &self,
        partition: PartitionId,
        generation: Generation,
        prefix: &[u8],
        mut visit: impl FnMut(&[u8], Record) -> ControlFlow<()>,
    ) -> Result<bool, StorageError> {
        let mut range = keys::data_range(partition, generation);
        range.from.extend_from_slice(prefix);

        let mut iterator = self.scan(Family::Data, range);
        while let Some((key, record)) = iterator.item()
            && key[DATA_PREFIX_BYTES..].starts_with(prefix)
        {
            let record = Record::decode(Bytes::copy_from_slice(record)).map_err(|error| {
                StorageError::contradiction(Family::Data, key, error.to_string())
            })?;
            if visit(&key[DATA_PREFIX_BYTES..], record).is_break() {
                return Ok(false);
            }
            iterator.next();
        }
        self.check_end(&iterator, "reading a partition")?;
        Ok(true)
    }

    /// Computes the digest of one generation of a partition, including the sums of its subranges.
    /// `state` must have been captured at this read point, and `bits` are the ring's partition
    /// bits.
    ///
    /// Reads the whole partition in bounded memory. Periodically calls `pace` with the bytes read
    /// since the previous call. `pace` may block; if it breaks, the result is `None`.
    pub fn partition_digest(
        &self,
        partition: PartitionId,
        generation: Generation,
        state: &PartitionState,
        bits: PartitionBits,
        mut pace: impl FnMut(usize) -> ControlFlow<()>,
    ) -> Result<Option<PartitionDigest>, StorageError> {
        type Add = fn(&mut PartitionDigestBuilder, &[u8], &[u8]);

        let mut digest = PartitionDigestBuilder::new(partition, bits);
        let parts: [(Generation, Add); 2] = [
            (generation, PartitionDigestBuilder::add),
            (generation.system(), PartitionDigestBuilder::add_system),
        ];

        let mut read = 0;
        for (generation, add) in parts {
            let mut iterator = self.scan(Family::Data, keys::data_range(partition, generation));
            while let Some((key, row)) = iterator.item() {
                add(&mut digest, &key[DATA_PREFIX_BYTES..], row);
                read += key.len() + row.len();
                if read >= PACE_BYTES {
                    if pace(read).is_break() {
                        return Ok(None);
                    }
                    read = 0;
                }
                iterator.next();
            }
            self.check_end(&iterator, "computing a digest")?;
        }

        Ok(Some(digest.finish(state)))
    }
}
