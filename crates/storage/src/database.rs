//! Opening the store, and the handle to it.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::storage::Boot;
use parking_lot::{Mutex, MutexGuard};
use rocksdb::{ColumnFamily, DB, ReadOptions, ReadTier, WriteOptions};

use super::blobs::Blobs;
use super::boot;
use super::census::Census;
use super::compaction::{self, WriteRate};
use super::damage::{DamageState, persist_for_next_start};
use super::data_directory::DataDirectory;
use super::disk_full;
use super::engine::{self, Opener};
use super::error::{OpenError, StorageError, chain};
use super::fatal::store_failed;
use super::identity::{self, Directory, Identity};
use super::keys::Family;
use super::latency::DiskMeters;
use super::legacy;
use super::lost_logs::WalFiles;
use super::manifest;
use super::options::{self, StorageSettings};
use super::read_point::{ReadPoint, Readers};
use super::snapshot::Ingestions;
use super::sweep::DeletedRange;
use super::trash::Trash;

/// Handle to the node's store. Clones share one store, which closes when the last clone is dropped.
#[derive(Clone)]
pub struct Database {
    pub(super) inner: Arc<Inner>,
}

/// State shared by the handles. Fields drop in order, so the store closes before the directory lock
/// is released.
pub(super) struct Inner {
    pub(super) db: DB,
    pub(super) trash: Trash,
    pub(super) identity: Mutex<Identity>,
    pub(super) settings: StorageSettings,
    pub(super) write: WriteOptions,
    pub(super) read: ReadOptions,
    pub(super) read_cached: ReadOptions,
    /// Counts point reads, and the rows of listings.
    pub(super) rows_read: metrics::Counter,
    /// The live [`ReadPoint`]s.
    pub(super) readers: Readers,
    pub(super) ingestions: Ingestions,
    /// Held while an incoming snapshot is ingested or discarded, and while the manifest's synced
    /// mark is advanced.
    pub(super) incoming: Mutex<()>,
    /// Held while the WAL's synced mark is advanced, so that the mark never moves backward.
    pub(super) marking: Mutex<WalFiles>,
    pub(super) manifest: Mutex<manifest::Tracker>,
    syncing: Mutex<()>,
    /// Deleted ranges whose space has not been reclaimed yet.
    pub(super) to_reclaim: Mutex<Vec<DeletedRange>>,
    pub(super) compactions: compaction::Shared,
    pub(super) write_rate: WriteRate,
    pub(super) blobs: Blobs,
    pub(super) census: Mutex<Census>,
    pub(super) damage: DamageState,
    pub(super) meters: Arc<DiskMeters>,
    pub(super) directory: Directory,
}

impl Database {
    /// Opens the store in a data directory, or creates a store in an empty directory.
    ///
    /// If the disk is too full to open an existing store, waits for free space.
    ///
    /// On return, everything in [`Boot`] is durable, files that no local replica needs are deleted,
    /// and the data of generations that are not current is deleted; [`Database::reclaim_deleted`]
    /// reclaims its space.
    ///
    /// # Errors
    /// [`OpenError`] explains in one line why the node cannot start from this directory and what to
    /// do.
    pub fn open(
        path: &Path,
        settings: StorageSettings,
    ) -> Result<(Self, Boot, Identity), OpenError> {
        Self::open_in(&DataDirectory::open(path)?, settings)
    }

    /// Like [`Database::open`], in a directory that is already open.
    pub fn open_in(
        directory: &DataDirectory,
        settings: StorageSettings,
    ) -> Result<(Self, Boot, Identity), OpenError> {
        Self::open_with_retries(directory, settings).map_err(OpenError::with_real_path)
    }

    fn open_with_retries(
        path: &DataDirectory,
        settings: StorageSettings,
    ) -> Result<(Self, Boot, Identity), OpenError> {
        if !Directory::holds_store(path) {
            return Self::open_now(path, settings);
        }

        // A compaction can meet a damaged file as soon as the store is open, and then fails the writes
        // of the startup. With that file recorded, compactions are paused from the start.
        loop {
            let known = DamageState::load(path).tables();
            let opened = disk_full::open(path, || Self::open_now(path, settings.clone()));
            if opened.is_ok() || DamageState::load(path).tables() == known {
                return opened;
            }
        }
    }

    fn open_now(
        path: &DataDirectory,
        settings: StorageSettings,
    ) -> Result<(Self, Boot, Identity), OpenError> {
        let directory = Directory::claim(path)?;
        let path: &Path = path;
        let bad_value = |error| {
            persist_for_next_start(&chain(&error));
            OpenError::from_storage_error(path, error)
        };

        let logs = engine::prepare_logs(&directory)?;
        let damage = DamageState::load(path);
        let write_rate = WriteRate::new(settings.compaction_bytes_per_second);
        let trash = Trash::new();
        let opener = Opener {
            directory: &directory,
            settings: &settings,
            write_rate: &write_rate,
            trash: &trash,
        };
        let db = opener.open(&damage, &logs)?;
        let identity = match identity::load(&db).map_err(bad_value)? {
            Some(identity) => identity,
            None if directory.fresh => {
                let identity = identity::create(&db).map_err(bad_value)?;
                directory.finish_init()?;
                identity
            }
            None => return Err(OpenError::Unfinished { path: path.to_owned() }),
        };
        legacy::remove_snapshots(path)?;

        let mut read_cached = ReadOptions::default();
        read_cached.set_read_tier(ReadTier::BlockCache);
        let database = Self {
            inner: Arc::new(Inner {
                db,
                trash,
                identity: Mutex::new(identity.clone()),
                settings,
                write: options::write(),
                rows_read: metrics::counter!("ringkv_store_rows_read_total"),
                read: ReadOptions::default(),
                read_cached,
                readers: Readers::default(),
                ingestions: Ingestions::default(),
                incoming: Mutex::new(()),
                marking: Mutex::default(),
                manifest: Mutex::default(),
                syncing: Mutex::new(()),
                to_reclaim: Mutex::default(),
                compactions: compaction::Shared::default(),
                write_rate,
                blobs: Blobs::default(),
                census: Mutex::default(),
                meters: Arc::default(),
                damage,
                directory,
            }),
        };
        database.restore_small_files();
        database.verify_file_sizes();
        if !database.damaged_files().is_empty() {
            database.publish_damage();
        }
        database.measure_blobs();
        let mut boot = boot::collect(&database).map_err(bad_value)?;
        if boot.view.is_none() {
            // The core will be given the accepted view instead, so check that it decodes.
            database.accepted_view().map_err(bad_value)?;
        }
        boot::collect_partial_snapshots(&database, &mut boot).map_err(|source| OpenError::Io {
            what: "removing unused snapshots in data directory",
            path: path.to_owned(),
            source,
        })?;
        database.enable_blob_tags().map_err(bad_value)?;
        if logs.was_current_restored {
            database.report_finding("the damaged file db/CURRENT was restored".to_owned());
        }
        boot::distrust_unmarked_logs(&database, &mut boot, &logs).map_err(bad_value)?;
        legacy::raise_to_floor(&database).map_err(bad_value)?;
        database.record_file_ages().map_err(bad_value)?;
        database.sync().map_err(bad_value)?;
        database.sync_and_mark();
        Ok((database, boot, identity))
    }

    /// A path that leads to the locked data directory while the store is open.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.directory.path
    }

    /// The settings that the store was opened with.
    #[must_use]
    pub fn settings(&self) -> &StorageSettings {
        &self.inner.settings
    }

    /// Makes everything written so far durable. Blocks the calling thread, but not concurrent
    /// writes.
    ///
    /// # Errors
    /// [`StorageError::Engine`]: it is unknown which writes are durable, so the node must stop.
    pub fn sync(&self) -> Result<(), StorageError> {
        disk_full::write(self, || {
            let synced = self.meters().syncs.time(|| self.inner.db.flush_wal(true));
            synced.map_err(StorageError::engine("syncing the write-ahead log"))
        })
    }

    /// Like [`Database::sync`], but a failure exits the process before another thread can retry. A
    /// retry could report success for lost pages.
    pub(super) fn sync_or_exit(&self) {
        let _guard = self.inner.syncing.lock();
        if let Err(error) = self.sync() {
            store_failed(&error);
        }
    }

    /// Waits until this is the last handle, then closes the store. Gives up after `timeout`, since
    /// the owner of another handle may outlive the node. Returns whether the store was closed.
    #[must_use]
    pub fn close(self, timeout: Duration) -> bool {
        const PAUSE: Duration = Duration::from_millis(2);
        let deadline = Instant::now() + timeout;
        while Arc::strong_count(&self.inner) > 1 {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(PAUSE);
        }
        true
    }

    /// Returns a consistent view of the store's current state, to be read later or on another
    /// thread. Cheap.
    #[must_use]
    pub fn read_point(&self) -> ReadPoint {
        ReadPoint::new(self)
    }

    pub(super) fn incoming_lock(&self) -> MutexGuard<'_, ()> {
        self.inner.incoming.lock()
    }

    pub(super) fn family(&self, family: Family) -> &ColumnFamily {
        self.inner.db.cf_handle(family.name()).expect("opened with every column family")
    }
}

impl std::fmt::Debug for Database {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Database").field(&self.inner.directory.path.configured()).finish()
    }
}
