//! The core's `Store` trait, implemented on RocksDB.

use bytes::Bytes;
use kvcore::partition::Need;
use kvcore::storage::{ReadError, Store, StoreError, Unreadable, WriteBatch, WriteOp};
use kvcore::{Generation, GroupId, Level, LogIndex, codec};
use placement::PartitionId;
use rocksdb::ColumnFamily;

use super::buckets::stored_range;
use super::codec as stored;
use super::data::Tier;
use super::database::Database;
use super::disk_full;
use super::error::{StorageError, chain};
use super::keys::{self, Family};
use super::warm::{WarmRead, WarmRows};

/// Up to this many entries are deleted individually, because a range deletion slightly slows every
/// later log read until it has been compacted to the bottommost level.
const SINGLE_DELETES_MAX: u64 = 16;

/// Capacity reserved per operation or log entry, in addition to its payload, so that most batches
/// are allocated once.
const OP_BYTES_EXPECTED: usize = 128;

/// The core's handle to the store. Each turn writes one RocksDB batch, without waiting for an
/// fsync.
pub struct StoreHandle {
    database: Database,
    warm: WarmRows,
    /// Reusable buffers for the key and value being added.
    key: Vec<u8>,
    value: Vec<u8>,
}

/// Column family handles, looked up by name once per batch.
#[derive(Clone, Copy)]
struct Families<'a> {
    data: &'a ColumnFamily,
    log: &'a ColumnFamily,
    meta: &'a ColumnFamily,
}

impl<'a> Families<'a> {
    fn of(database: &'a Database) -> Self {
        Self {
            data: database.family(Family::Data),
            log: database.family(Family::Log),
            meta: database.family(Family::Meta),
        }
    }
}

impl StoreHandle {
    /// Exits the process after an error in the core's turn. A store that has lost acknowledged
    /// writes is marked so that it cannot be opened again.
    pub fn fail(&self, error: &StoreError) -> ! {
        if error.what == StoreError::LOST_ENTRIES
            && let Err(error) = super::outdated::mark(self.database.path())
        {
            tracing::error!(%error, "cannot mark the data directory as outdated");
        }
        super::fatal::store_failed(error)
    }

    /// Creates a handle for a core thread.
    #[must_use]
    pub fn new(database: Database) -> Self {
        Self { database, warm: WarmRows::default(), key: Vec::new(), value: Vec::new() }
    }

    /// Prepares a prefetch of a row that will soon be needed. Once the read has run, the row is in
    /// memory.
    #[must_use]
    pub fn warm(
        &mut self,
        partition: PartitionId,
        generation: Generation,
        key: Bytes,
        need: Need,
    ) -> WarmRead {
        self.warm.reserve(partition, generation, key, need)
    }

    fn add(
        &mut self,
        batch: &mut rocksdb::WriteBatch,
        op: &WriteOp,
        Families { data, log, meta }: Families<'_>,
    ) {
        match op {
            WriteOp::Append { group, entries } => {
                for entry in entries {
                    stored::encode_entry_into(&mut self.value, entry);
                    let key = keys::log(*group, LogIndex(entry.get_index()));
                    batch.put_cf(log, key, &self.value);
                }
            }
            &WriteOp::DropEntries { group, from, to } => {
                if to.get().saturating_sub(from.get()) <= SINGLE_DELETES_MAX {
                    for index in from.get()..to.get() {
                        batch.delete_cf(log, keys::log(group, LogIndex(index)));
                    }
                } else {
                    let range = keys::log_range(group, from, to);
                    batch.delete_range_cf(log, range.from, range.to);
                }
            }
            WriteOp::Replica { group, record } => {
                batch.put_cf(meta, keys::replica(*group), codec::encode(record));
            }
            WriteOp::Progress { group, progress } => {
                self.value.clear();
                codec::append(&mut self.value, Level::INITIAL, progress);
                batch.put_cf(meta, keys::progress(*group), &self.value);
            }
            &WriteOp::Tombstone { group, replica } => {
                self.warm.clear();
                batch.delete_cf(meta, keys::replica(group));
                batch.delete_cf(meta, keys::progress(group));
                batch.put_cf(meta, keys::tombstone(group, replica), codec::encode(&()));

                if group == GroupId::CLUSTER {
                    batch.delete_cf(meta, keys::CLUSTER);
                    let range = keys::cluster_changes();
                    batch.delete_range_cf(meta, range.from, range.to);
                }

                // Leftover entries must not become the log tail of a later replica.
                let range = keys::log_of(group);
                batch.delete_range_cf(log, range.from, range.to);
            }
            WriteOp::PutRecord { partition, generation, key, record } => {
                keys::data_into(&mut self.key, *partition, *generation, key);
                self.warm.invalidate(&self.key);
                batch.put_cf(data, &self.key, record);
            }
            WriteOp::DeleteRecord { partition, generation, key } => {
                keys::data_into(&mut self.key, *partition, *generation, key);
                self.warm.invalidate(&self.key);
                batch.delete_cf(data, &self.key);
            }
            WriteOp::DeleteRange { partition, generation, keys: rows } => {
                let range = stored_range(*partition, *generation, rows);
                batch.delete_range_cf(data, range.from, range.to);
            }
            WriteOp::Cluster { state } => {
                batch.put_cf(meta, keys::CLUSTER, codec::encode(&**state));
                let range = keys::cluster_changes();
                batch.delete_range_cf(meta, range.from, range.to);
            }
            WriteOp::ClusterChange { change } => {
                batch.put_cf(meta, keys::cluster_change(change.to), codec::encode(change));
            }
            WriteOp::View { state } => {
                batch.put_cf(meta, keys::VIEW, codec::encode(&**state));
            }
            WriteOp::Time { checkpoint } => {
                batch.put_cf(meta, keys::TIME, codec::encode(checkpoint));
            }
            WriteOp::ElectionTimeout { timeout } => {
                batch.put_cf(meta, keys::ELECTION_TIMEOUT, codec::encode(timeout));
            }
        }
    }
}

/// Estimates an operation's size in a RocksDB batch. Growing a large batch would copy it repeatedly.
fn expected_bytes(op: &WriteOp) -> usize {
    if let WriteOp::Append { entries, .. } = op {
        entries.iter().map(|entry| OP_BYTES_EXPECTED + entry.get_data().len()).sum()
    } else if let WriteOp::PutRecord { key, record, .. } = op {
        OP_BYTES_EXPECTED + key.len() + record.len()
    } else {
        2 * OP_BYTES_EXPECTED
    }
}

impl Store for StoreHandle {
    fn row(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        need: Need,
    ) -> Result<Option<Bytes>, ReadError> {
        if let Some(row) = self.warm.get(partition, generation, key, need) {
            return Ok(row);
        }
        match self
            .database
            .lookup(partition, generation, key, Tier::Memory, |row| need.extract(row))
        {
            Ok(Some(row)) => Ok(row),
            Ok(None) => Err(ReadError::NotInMemory),
            Err(error) => Err(ReadError::Unreadable(Unreadable { reason: chain(&error) })),
        }
    }

    fn write(&mut self, batch: WriteBatch) -> Result<(), StoreError> {
        if batch.is_empty() {
            return Ok(());
        }

        let levels = batch.ops.iter().filter_map(|op| match op {
            WriteOp::Cluster { state } | WriteOp::View { state } => Some(state.level),
            _ => None,
        });
        let level = levels.max();

        let database = self.database.clone();
        let mut attempts = 0;
        let written = disk_full::write(&database, || {
            attempts += 1;
            if let Some(level) = level {
                self.database.raise_level(level)?;
            }

            let bytes = batch.ops.iter().map(expected_bytes).sum();
            let mut raw = rocksdb::WriteBatch::with_capacity_bytes(bytes);
            let families = Families::of(&database);
            for op in &batch.ops {
                self.add(&mut raw, op, families);
            }

            let inner = &self.database.inner;
            let _rewrites = inner.damage.rewrites.give_way_to(&batch);
            inner.db.write_opt(raw, &inner.write).map_err(StorageError::engine("writing a batch"))
        });

        database.record_written(&batch, std::time::Instant::now());
        if attempts > 1 && written.is_ok() {
            // A full disk leaves a WAL file that looks torn. Advance the synced mark past it before
            // any write in the next file is acknowledged.
            database.sync_and_mark();
        }
        written.map_err(|error| error.into_store_error("writing a batch"))
    }
}
