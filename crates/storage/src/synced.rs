//! The synced marks: lower bounds on how much of the WAL and of the manifest is durable.
//!
//! A mark distinguishes a tail torn by a power failure from data that the disk has lost
//! ([`super::wal`]). A background thread writes it after the sync that it describes, so it lags by
//! about a second and is never ahead.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::MutexGuard;
use xxhash_rust::xxh3::xxh3_64;

use super::database::Database;
use super::keys::Family;
use super::manifest;
use super::wal::{self, Position};

/// The file names of the marks.
pub(super) const WAL: &str = "SYNCED";
pub(super) const MANIFEST: &str = "SYNCED-MANIFEST";

/// Reads a mark from a data directory; `None` if it is missing or corrupt.
pub(super) fn read_mark(directory: &Path, name: &str) -> Option<Position> {
    let bytes = fs::read(directory.join(name)).ok()?;
    let (&[log, offset, _], []) = bytes.as_chunks::<8>() else { return None };
    let position = Position { log: u64::from_le_bytes(log), offset: u64::from_le_bytes(offset) };
    (encode(position) == bytes).then_some(position)
}

impl Database {
    /// Syncs the manifest, and advances its mark to the end.
    pub(super) fn mark_manifest(&self, _incoming: &MutexGuard<'_, ()>) {
        let end = manifest::sync(&self.inner.directory.store(), read_mark(self.path(), MANIFEST));
        let marked = end.and_then(|end| end.map_or(Ok(()), |end| self.write_mark(MANIFEST, end)));
        if let Err(error) = marked {
            tracing::debug!(%error, "the mark of the manifest stays behind");
        }
    }

    /// Makes everything written so far durable, and advances both marks.
    pub(super) fn sync_and_mark(&self) {
        // A concurrent snapshot ingestion advances the manifest's mark itself.
        if let Some(incoming) = self.inner.incoming.try_lock() {
            self.mark_manifest(&incoming);
        }
        let _guard = self.inner.marking.lock();
        let store = self.inner.directory.store();
        let marked = read_mark(self.path(), WAL);
        if let Some(Position { log, offset }) = marked
            && fs::metadata(wal::path(&store, log)).is_ok_and(|file| file.len() < offset)
        {
            // The memtables still hold these writes. Until they are flushed, the mark prevents the
            // node from starting.
            tracing::error!(
                "the write-ahead log {log:06}.log was truncated; flushing its writes from memory"
            );
            self.flush(&Family::ALL);
        }
        let end = wal::end(&store).ok();
        if let Some(marked) = marked.filter(|it| end.is_some_and(|end| end <= *it)) {
            // Rewrite the mark, so that an idle disk is measured too. Errors are handled as below.
            let _ = self.write_mark(WAL, marked);
            return;
        }
        self.sync_or_exit();
        if let Some(Err(error)) = end.map(|end| self.write_mark(WAL, end)) {
            // The old mark is still valid, and a full or broken disk is reported elsewhere.
            tracing::debug!(%error, "cannot update the sync marker of the write-ahead log");
        }
    }

    /// Counts as a sync. On a frozen volume, this write may be the only call that blocks.
    fn write_mark(&self, name: &str, position: Position) -> io::Result<()> {
        self.meters().syncs.time(|| write(self.path(), name, position))
    }
}

/// Writes a mark in place. It fits in one sector, which a disk writes atomically.
fn write(directory: &Path, name: &str, position: Position) -> io::Result<()> {
    let file =
        File::options().create(true).truncate(false).write(true).open(directory.join(name))?;
    if file.metadata()?.len() == 0 {
        File::open(directory)?.sync_all()?;
    }
    file.write_all_at(&encode(position), 0)?;
    file.sync_data()
}

fn encode(Position { log, offset }: Position) -> Vec<u8> {
    let mut bytes = [log, offset].map(u64::to_le_bytes).concat();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_mark_reads_as_none() {
        let directory = tempfile::tempdir().unwrap();
        let position = Position { log: 7, offset: 258 };
        let file = directory.path().join(WAL);
        write(directory.path(), WAL, position).unwrap();
        assert_eq!(read_mark(directory.path(), WAL), Some(position));
        let mut bytes = fs::read(&file).unwrap();
        assert_eq!(bytes[..16], [7, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
        bytes[9] ^= 1;
        for damaged in [&bytes[..], &[0; 24], &[]] {
            fs::write(&file, damaged).unwrap();
            assert_eq!(read_mark(directory.path(), WAL), None);
        }
    }
}
