//! Checks a store's logs, and opens RocksDB.

use std::fs::{self, File};
use std::io;

use rocksdb::DB;

use super::compaction::WriteRate;
use super::damage::{DamageState, damaged_file_in};
use super::error::{Damage, OpenError, chain, is_data_error};
use super::identity::Directory;
use super::internals::FileName;
use super::legacy;
use super::options::{self, StorageSettings};
use super::trash::Trash;
use super::wal::{self, WalDamage, WalError};
use super::{blob_tags, log, manifest, outdated, readahead, snapshot, synced};

/// What the checks of the WAL and the manifest have shown.
#[derive(Debug, Default)]
pub(super) struct CheckedLogs {
    /// The marks of which both copies are lost. Their logs may have lost writes unnoticed.
    pub lost_marks: Vec<&'static str>,
    /// Whether the manifest is known to be the latest one.
    is_manifest_verified: bool,
    pub was_current_restored: bool,
}

/// Prepares the manifest and the WAL for replay.
pub(super) fn prepare_logs(directory: &Directory) -> Result<CheckedLogs, OpenError> {
    if directory.fresh {
        return Ok(CheckedLogs::default());
    }

    let path = &directory.path;
    let store = directory.store();
    let what = "reading the logs of data directory";
    let io = |source| OpenError::Io { what, path: path.to_path_buf(), source };
    let rejection = |error, damage: fn(WalDamage) -> Damage| match error {
        WalError::Damage(source) => {
            OpenError::Damaged { path: path.to_path_buf(), source: damage(source) }
        }
        WalError::Io(source) => io(source),
    };

    let has_copies = legacy::has_copies(directory.level());
    let was_current_restored = has_copies && manifest::restore_current(&store).map_err(io)?;
    if !store.join("CURRENT").try_exists().map_err(io)? {
        return Err(OpenError::Unfinished { path: path.to_path_buf() });
    }
    if outdated::is_marked(path) {
        return Err(OpenError::Damaged { path: path.to_path_buf(), source: Damage::Outdated });
    }

    let manifest_mark = synced::try_read(path, synced::MANIFEST).map_err(io)?;
    let is_manifest_verified = manifest::prepare(&store, manifest_mark.map(|it| it.position))
        .and_then(|()| manifest::verify(&store, manifest_mark))
        .map_err(|error| rejection(error, Damage::Manifest))?;

    let wal_mark = synced::try_read(path, synced::WAL).map_err(io)?;
    wal::prepare(&store, wal_mark.map(|it| it.position))
        .and_then(|()| synced::verify_wal(&store, wal_mark))
        .map_err(|error| rejection(error, Damage::Wal))?;

    let marks = [(synced::WAL, wal_mark), (synced::MANIFEST, manifest_mark)].into_iter();
    let lost = marks.filter(|(_, mark)| has_copies && mark.is_none());
    let lost_marks = lost.map(|(name, _)| name).collect();
    Ok(CheckedLogs { lost_marks, is_manifest_verified, was_current_restored })
}

/// What RocksDB is opened with.
pub(super) struct Opener<'a> {
    pub directory: &'a Directory,
    pub settings: &'a StorageSettings,
    pub write_rate: &'a WriteRate,
    pub trash: &'a Trash,
}

impl Opener<'_> {
    /// Opens RocksDB. A data or log file that prevents that is added to `damage`, and fails only its own reads.
    /// That needs a verified manifest, because an outdated one also names missing files.
    pub fn open(&self, damage: &DamageState, logs: &CheckedLogs) -> Result<DB, OpenError> {
        self.roll_back_ingestion()?;

        let mut tolerated = Vec::new();
        let mut placeholders = Vec::new();
        let mut opened = self.try_open(damage.tables().is_empty(), &tolerated);
        while let Err(error) = &opened
            && let Some((name @ FileName::Table(number), _)) = damaged_file_in(&chain(error))
            && logs.is_manifest_verified
            && !tolerated.contains(&number)
        {
            damage.insert(name);
            tolerated = damage.tables();

            let path = self.directory.store().join(name.to_string());
            if File::create_new(&path).is_ok() {
                placeholders.push(path);
            }
            opened = self.try_open(false, &tolerated);
        }

        if opened.is_err() {
            placeholders.iter().try_for_each(fs::remove_file).map_err(|error| self.io(error))?;
        }
        opened
    }

    fn roll_back_ingestion(&self) -> Result<(), OpenError> {
        let path = &self.directory.path;
        let had_incoming_snapshot = !snapshot::list(path).map_err(|it| self.io(it))?.is_empty();
        let mark = synced::try_read(path, synced::MANIFEST).map_err(|error| self.io(error))?;
        match mark.map(|it| it.position).filter(|_| had_incoming_snapshot) {
            Some(synced) => {
                manifest::roll_back_ingestion(&self.directory.store(), synced, || self.inspect(&[]))
                    .map_err(|error| self.io(error))
            }
            None => Ok(()),
        }
    }

    fn try_open(&self, auto_compactions: bool, tolerated: &[u64]) -> Result<DB, OpenError> {
        self.require_marked_wal(tolerated)?;

        let Self { directory, settings, .. } = *self;
        let open = |write_rate: &WriteRate, trash: &Trash, auto_compactions| {
            let mut options = options::database(settings, directory.fresh)?;
            trash.install(&mut options);
            write_rate.install(&mut options);
            // By default, the page cache has about as much memory as the block cache.
            readahead::install(&mut options, settings.block_cache_bytes);
            let level = directory.level();
            blob_tags::install(&mut options, level);
            log::tables::survive_unreadable_inputs(&mut options);
            let families = options::families(settings, auto_compactions, level, tolerated)?;
            DB::open_cf_descriptors(&options, directory.store(), families)
        };

        if settings.compaction_bytes_per_second > 0 && !directory.fresh {
            // Opening flushes the contents of the WAL, which would take minutes under the rate limit.
            drop(open(&WriteRate::new(0), &Trash::new(), false).map_err(|it| self.rejection(it))?);
        }
        open(self.write_rate, self.trash, auto_compactions).map_err(|error| self.rejection(error))
    }

    /// RocksDB detects a missing WAL file only if the next file refers to it, and the file created at
    /// startup does not.
    fn require_marked_wal(&self, tolerated: &[u64]) -> Result<(), OpenError> {
        let path = &self.directory.path;
        let mark = synced::try_read(path, synced::WAL).map_err(|error| self.io(error))?;
        let Some(synced) = mark.map(|it| it.position).filter(|it| it.offset > 0) else {
            return Ok(());
        };
        let file = wal::path(&self.directory.store(), synced.log);
        if file.try_exists().map_err(|error| self.io(error))? {
            return Ok(());
        }

        let oldest = self
            .inspect(tolerated)
            .and_then(|db| db.property_int_value("rocksdb.min-log-number-to-keep"))
            .map_err(|error| self.rejection(error))?;
        if oldest.is_some_and(|oldest| oldest <= synced.log) {
            let source = Damage::Wal(WalDamage { file, offset: 0 });
            return Err(OpenError::Damaged { path: path.to_path_buf(), source });
        }
        Ok(())
    }

    /// Opens RocksDB read-only.
    fn inspect(&self, tolerated: &[u64]) -> Result<DB, rocksdb::Error> {
        let options = options::database(self.settings, false)?;
        let level = self.directory.level();
        let families = options::families(self.settings, false, level, tolerated)?;
        DB::open_cf_descriptors_read_only(&options, self.directory.store(), families, false)
    }

    fn rejection(&self, source: rocksdb::Error) -> OpenError {
        let path = self.directory.path.to_path_buf();
        match is_data_error(&source) {
            true => OpenError::Damaged { path, source: Damage::Engine(source) },
            false => OpenError::Unavailable { path, source },
        }
    }

    fn io(&self, source: io::Error) -> OpenError {
        OpenError::Io {
            what: "opening data directory",
            path: self.directory.path.to_path_buf(),
            source,
        }
    }
}
