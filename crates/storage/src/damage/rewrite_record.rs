//! Records up to which sequence number each partition's rows were [written again](super::rewrite).
//!
//! A rebuild skips the files that have only later writes than it needs. A rewritten row is old although
//! its sequence number is new, so its file must never be skipped. The record is one `meta` row, which is
//! absent whenever it could be incomplete: during a rewrite, and below feature level 19, where a release
//! that keeps no record may run. Without the row, no file is skipped.

use std::collections::BTreeMap;

use kvcore::Level;
use parking_lot::{MappedMutexGuard, MutexGuard};
use placement::PartitionId;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::database::Database;
use crate::error::StorageError;
use crate::internals::Files;
use crate::keys::{self, Family};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RewriteRecord {
    /// Any row may have been written again up to this sequence number.
    unknown_through: u64,
    /// The end of each partition's last rewrite since then.
    partitions: BTreeMap<PartitionId, u64>,
}

/// The record of a running store.
#[derive(Debug)]
pub(super) struct RewriteRecorder {
    record: RewriteRecord,
    is_stored: bool,
}

impl RewriteRecord {
    pub fn load(files: Files<'_>) -> Result<Option<Self>, StorageError> {
        let row = files.0.get_pinned_cf(files.family(Family::Meta), keys::REWRITES);
        let row = row.map_err(StorageError::engine("reading the record of rewrites"))?;
        row.map(|row| codec::decode(keys::REWRITES, &row)).transpose()
    }

    /// Returns a sequence number after which no row of a partition was written again.
    pub fn through(&self, partition: PartitionId) -> u64 {
        self.partitions.get(&partition).copied().unwrap_or(self.unknown_through)
    }
}

impl Database {
    /// Returns whether all nodes record their rewrites, and so know which files they may skip.
    #[must_use]
    pub fn records_rewrites(&self) -> bool {
        self.inner.directory.level() >= Level::RECORDED_REWRITES
    }

    /// Runs `rewrite`, which writes rows of a partition again. [`Database::store_rewrite_record`]
    /// restores the row afterwards.
    pub(crate) fn record_rewrite(
        &self,
        partition: PartitionId,
        rewrite: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let db = &self.inner.db;
        let mut recorder = self.rewrite_recorder()?;
        if recorder.is_stored {
            let meta = self.family(Family::Meta);
            let deleted = db.delete_cf_opt(meta, keys::REWRITES, &self.inner.write);
            deleted.map_err(StorageError::engine("recording a rewrite"))?;
            recorder.is_stored = false;
        }

        // A rewrite that fails may have written some rows.
        let outcome = rewrite();
        recorder.record.partitions.insert(partition, db.latest_sequence_number());
        outcome
    }

    /// Stores the record, if it is missing and the feature level allows it.
    pub(crate) fn store_rewrite_record(&self) -> Result<(), StorageError> {
        let mut recorder = self.rewrite_recorder()?;
        if recorder.is_stored || !self.records_rewrites() {
            return Ok(());
        }

        let meta = self.family(Family::Meta);
        let row = kvcore::codec::encode(&recorder.record);
        let written = self.inner.db.put_cf_opt(meta, keys::REWRITES, row, &self.inner.write);
        written.map_err(StorageError::engine("recording a rewrite"))?;
        recorder.is_stored = true;
        Ok(())
    }

    /// The first call loads the record.
    fn rewrite_recorder(&self) -> Result<MappedMutexGuard<'_, RewriteRecorder>, StorageError> {
        let mut recorder = self.inner.damage.rewrite_recorder.lock();
        if recorder.is_none() {
            let stored = RewriteRecord::load(self.files())?;
            let is_stored = stored.is_some();
            let unknown_through = self.inner.db.latest_sequence_number();
            let unknown = RewriteRecord { unknown_through, partitions: BTreeMap::new() };
            *recorder = Some(RewriteRecorder { record: stored.unwrap_or(unknown), is_stored });
        }
        Ok(MutexGuard::map(recorder, |recorder| recorder.as_mut().expect("it has been loaded")))
    }
}
