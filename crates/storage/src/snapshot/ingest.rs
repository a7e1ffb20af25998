//! Adds the table files of received snapshots to the store.
//!
//! RocksDB stops all writes while an ingestion syncs its manifest. So snapshots that are complete
//! at the same time share one ingestion.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvcore::{Generation, GroupId};
use parking_lot::Mutex;
use placement::PartitionId;
use rocksdb::IngestExternalFileOptions;

use super::super::damage::GenerationId;
use super::super::database::Database;
use super::super::error::StorageError;
use super::super::fatal::store_failed;
use super::super::internals;
use super::super::keys::{self, Family};
use super::install::InstallError;
use super::partial;

/// The synced files of one snapshot.
#[derive(Debug)]
pub(super) struct Ingestion {
    pub partition: PartitionId,
    pub generation: Generation,
    pub directory: PathBuf,
    pub files: Vec<PathBuf>,
}

#[derive(Debug)]
struct Queued {
    ingestion: Ingestion,
    /// Set once some thread has ingested the snapshot.
    is_done: AtomicBool,
}

#[derive(Debug, Default)]
pub(in super::super) struct Ingestions {
    /// The snapshots for the next ingestion.
    queued: Mutex<Vec<Arc<Queued>>>,
    /// Each partition's last ingested generation, until it is deleted.
    installed: Mutex<BTreeMap<PartitionId, Generation>>,
}

impl Ingestions {
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.queued.lock().len()
    }

    pub fn installed(&self) -> BTreeSet<GenerationId> {
        self.installed
            .lock()
            .iter()
            .map(|(partition, generation)| (*partition, *generation))
            .collect()
    }

    pub fn forget(&self, (partition, generation): GenerationId) {
        self.installed.lock().retain(|of, installed| (*of, *installed) != (partition, generation));
    }
}

/// Ingests a snapshot durably, together with all other queued snapshots. After a failure, each of
/// the other threads retries its own.
pub(super) fn ingest(database: &Database, ingestion: Ingestion) -> Result<(), InstallError> {
    let own = Arc::new(Queued { ingestion, is_done: AtomicBool::new(false) });
    let waiting = &database.inner.ingestions.queued;
    waiting.lock().push(Arc::clone(&own));

    // A sweep of the generation runs either before this, and has then deleted the snapshot's
    // directory, or after it.
    let held = database.incoming_lock();
    if own.is_done.load(Ordering::Acquire) {
        return Ok(());
    }

    let others = std::mem::take(&mut *waiting.lock());
    check(database, &own.ingestion)?;
    let mut shared = vec![own];
    for other in others {
        let is_new =
            shared.iter().all(|queued| queued.ingestion.partition != other.ingestion.partition);
        if is_new && check(database, &other.ingestion).is_ok() {
            shared.push(other);
        }
    }

    if database.has_damage() {
        shared.iter().try_for_each(|queued| cover_older_files(database, &queued.ingestion))?;
    }

    let files: Vec<&PathBuf> = shared.iter().flat_map(|queued| &queued.ingestion.files).collect();
    if !files.is_empty() {
        add_files(database, files)?;
        // Advance the synced mark immediately: nothing else would detect that the manifest has lost
        // these files.
        database.mark_manifest(&held);
    }

    for queued in &shared {
        let Ingestion { partition, generation, .. } = queued.ingestion;
        database.inner.ingestions.installed.lock().insert(partition, generation);
        queued.is_done.store(true, Ordering::Release);
    }
    Ok(())
}

fn check(database: &Database, ingestion: &Ingestion) -> Result<(), InstallError> {
    if !partial::exists(&ingestion.directory) {
        return Err(InstallError::Failed);
    }
    // Also guards against a second installer of the same generation.
    reject_used_generation(database, ingestion.partition, ingestion.generation)
}

/// Makes a new generation independent of all existing files, so that a damaged one can be removed.
fn cover_older_files(database: &Database, ingestion: &Ingestion) -> Result<(), InstallError> {
    let data = database.family(Family::Data);
    let mut batch = rocksdb::WriteBatch::default();
    for generation in [ingestion.generation, ingestion.generation.system()] {
        let range = keys::data_range(ingestion.partition, generation);
        batch.delete_range_cf(data, range.from, range.to);
    }

    // RocksDB searches for a key in each new file's range, and must find one before it reaches the
    // damaged file. The new files are placed above these tombstones.
    for file in &ingestion.files {
        if let Some(key) = internals::first_key(file).map_err(io::Error::other)? {
            batch.delete_cf(data, key);
        }
    }

    let written = database.inner.db.write_opt(batch, &database.inner.write);
    Ok(written.map_err(StorageError::engine("clearing a generation"))?)
}

fn add_files(database: &Database, files: Vec<&PathBuf>) -> Result<(), StorageError> {
    let mut options = IngestExternalFileOptions::default();
    // The files were synced when they were finished. They are linked, not copied, and the manifest
    // that lists them is synced before the ingestion returns.
    options.set_move_files(true);
    // The generation is new, so no older read point reads it. With snapshot consistency, the
    // records would get a sequence number whenever any digest is being computed, and RocksDB
    // rewrites every bottommost file that has one.
    options.set_snapshot_consistency(false);
    options.set_allow_global_seqno(true);
    options.set_allow_blocking_flush(true);
    let ingested = database.inner.db.ingest_external_file_cf_opts(
        database.family(Family::Data),
        &options,
        files,
    );
    ingested.map_err(StorageError::engine("ingesting table files")).inspect_err(|error| {
        // Exit before the synced mark passes the record, which the next start must roll back.
        if error.is_manifest_sync_error() {
            store_failed(error);
        }
    })
}

pub(super) fn reject_used_generation(
    database: &Database,
    partition: PartitionId,
    generation: Generation,
) -> Result<(), InstallError> {
    let in_use = InstallError::GenerationInUse { partition, generation };
    let point = database.read_point();
    let replica = point.replica(GroupId::of_partition(partition))?;
    if replica.is_some_and(|(record, _)| record.generation == generation)
        || database.inner.ingestions.installed.lock().get(&partition) == Some(&generation)
    {
        return Err(in_use);
    }
    for generation in [generation, generation.system()] {
        let iterator = point.scan_short(keys::data_range(partition, generation));
        if iterator.valid() {
            return Err(in_use);
        }
        // A damaged block may follow the range. The generation is then cleared before it is used.
        let checked = point.check_end(&iterator, "inspecting a generation");
        if !database.has_damage() {
            checked?;
        }
    }
    Ok(())
}
