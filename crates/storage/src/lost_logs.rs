//! Notices a WAL file or a manifest that is damaged while the node runs, and replaces it.
//!
//! RocksDB reads these files only when it starts, and keeps writing to a file that was deleted. Their
//! contents are still in memory, so a flush or a new manifest repairs the damage.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;

use kvcore::codec;

use super::damage::{drop_cached_pages, is_io_damage};
use super::database::Database;
use super::keys::{self, Family};
use super::wal::{self, Flaw, Position, WalError};
use super::{manifest, synced};

/// The WAL files that the last check has seen, each with its inode and its synced length.
#[derive(Debug, Default)]
pub(super) struct WalFiles(BTreeMap<u64, (u64, u64)>);

impl Database {
    /// Replaces the logs that are missing, shorter than before, or other files by now. Reads none.
    pub(super) fn replace_lost_logs(&self, seen: &mut WalFiles) {
        let store = self.inner.directory.store();
        let logs = self.logs();
        self.note_synced_length(seen);
        let mut lost = None;
        for (&log, &(inode, length)) in &seen.0 {
            if is_lost(fs::metadata(wal::path(&store, log)), inode, length) {
                lost = Some(log);
            }
        }
        let has_lost_manifest = self.inner.manifest.lock().is_lost(&store, logs.manifest);

        // RocksDB deletes a log only after it has stopped using it.
        let later = self.logs();
        if let Some(log) = lost.filter(|log| *log >= later.oldest_wal) {
            self.replace_wal(&format!("the write-ahead log {log:06}.log is missing or truncated"));
        } else if logs.is_current_wal_missing && later.is_current_wal_missing {
            self.replace_wal("the write-ahead log is missing");
        }
        if has_lost_manifest && later.manifest == logs.manifest {
            self.replace_manifest("is missing or truncated");
        }

        self.note_wal_files(seen);
    }

    fn note_wal_files(&self, seen: &mut WalFiles) {
        let oldest = self.logs().oldest_wal;
        seen.0.retain(|log, _| *log >= oldest);
        for (log, path) in wal::logs(&self.inner.directory.store()).unwrap_or_default() {
            if let Some(file) = fs::metadata(path).ok().filter(|_| log >= oldest) {
                seen.0.entry(log).or_insert((file.ino(), 0));
            }
        }
    }

    /// The bytes beyond the mark may be a write that hit a full disk, which RocksDB truncates.
    fn note_synced_length(&self, seen: &mut WalFiles) {
        if let Some(Position { log, offset }) = synced::read_mark(self.path(), synced::WAL)
            && let Some((_, length)) = seen.0.get_mut(&log)
        {
            *length = offset;
        }
    }

    /// Reads the small files and the logs that `is_selected` picks by number, and replaces the damaged
    /// ones. Fails if a log is unchecked.
    pub(super) fn verify_logs(&self, is_selected: impl Fn(u64) -> bool) -> io::Result<()> {
        let store = self.inner.directory.store();
        let manifest = self.logs().manifest;
        if is_selected(manifest) {
            self.restore_small_files();
            drop_cached_pages(&manifest::path(&store, manifest));
            let mark = self.inner.manifest.lock().mark();
            let verified = manifest::verify(&store, mark.filter(|it| it.position.log == manifest));
            match verified {
                Err(WalError::Io(error)) if !is_io_damage(&error) => return Err(error),
                Err(_) if self.logs().manifest == manifest => {
                    self.replace_manifest("is corrupt");
                    self.sync_and_mark();
                }
                Ok(_) | Err(_) => {}
            }
        }

        let Some(mark) = synced::try_read(self.path(), synced::WAL)? else { return Ok(()) };
        let synced = mark.position;
        for (log, path) in wal::logs(&store)? {
            if !is_selected(log) {
                continue;
            }

            drop_cached_pages(&path);
            let is_damaged = match File::open(path).and_then(|file| wal::first_flaw(file, 0)) {
                Ok(None) => false,
                // A full disk leaves such an end in an earlier file.
                Ok(Some((_, Flaw::Truncated))) if log != synced.log => false,
                Ok(Some((offset, _))) => Position { log, offset } < synced,
                Err(error) if is_io_damage(&error) => true,
                Err(error) => return Err(error),
            };
            if is_damaged && log >= self.logs().oldest_wal {
                self.replace_wal(&format!("the write-ahead log {log:06}.log is corrupt"));
                self.sync_and_mark();
            }
        }
        Ok(())
    }

    /// Flushes the memtables, which still hold the WAL's writes.
    fn replace_wal(&self, damage: &str) {
        self.report_finding(format!("{damage}; its writes were flushed from memory"));

        // RocksDB starts a new file only if there is something to flush.
        let identity = self.inner.identity.lock();
        let meta = self.family(Family::Meta);
        if let Err(error) = self.inner.db.put_cf(meta, keys::IDENTITY, codec::encode(&*identity)) {
            tracing::debug!(%error, "cannot write to the store");
        }
        drop(identity);

        self.flush(&Family::ALL);
        self.delete_obsolete_files();
    }

    fn replace_manifest(&self, damage: &str) {
        self.report_finding(format!("the list of table files {damage}; it was written again"));
        match self.rewrite_manifest() {
            Ok(()) => self.delete_obsolete_files(),
            Err(error) => tracing::debug!(%error, "cannot write a new manifest"),
        }
    }
}

/// Returns whether a file is missing, has another inode or is shorter than `length`.
pub(super) fn is_lost(file: io::Result<Metadata>, inode: u64, length: u64) -> bool {
    match file {
        Ok(file) => file.ino() != inode || file.len() < length,
        Err(error) => is_io_damage(&error),
    }
}
