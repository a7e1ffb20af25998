//! The synced marks: lower bounds on how much of the WAL and of the manifest is durable.
//!
//! A mark distinguishes a tail torn by a power failure from data that the disk has lost
//! ([`super::wal`]). A background thread writes it after the sync that it describes, so it lags by
//! about a second and is never ahead. Each mark has a second copy, and a
//! checksum that tells the marked file from another file of the same name.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::MutexGuard;
use xxhash_rust::xxh3::xxh3_64;

use super::damage::unless_damaged;
use super::database::Database;
use super::small_files;
use super::wal::{self, Position, WalDamage, WalError};

/// The file names of the marks.
pub(super) const WAL: &str = "SYNCED";
pub(super) const MANIFEST: &str = "SYNCED-MANIFEST";

/// The WAL's checksum covers this many bytes before the mark. They include a record's own checksum.
const WAL_CHECKSUM_BYTES: u64 = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SyncMark {
    pub position: Position,
    /// Of the manifest up to the mark, or of the WAL's last bytes before it.
    pub checksum: Option<u64>,
}

/// Reads the later of a mark's valid copies from a data directory.
pub(super) fn try_read(directory: &Path, name: &str) -> io::Result<Option<SyncMark>> {
    let mut later = None;
    for path in small_files::both(directory, name) {
        let bytes = unless_damaged(fs::read(path))?;
        later = later.max(bytes.and_then(|bytes| decode(&bytes)));
    }
    Ok(later)
}

/// Like [`try_read`], for callers that conclude nothing from a missing mark.
fn read(directory: &Path, name: &str) -> Option<SyncMark> {
    try_read(directory, name).ok().flatten()
}

/// Like [`read`], for the position only.
pub(super) fn read_mark(directory: &Path, name: &str) -> Option<Position> {
    read(directory, name).map(|mark| mark.position)
}

/// Fails if the marked WAL file has other contents than were marked. A file that is missing or too
/// short is left to [`wal::prepare`].
pub(super) fn verify_wal(store: &Path, mark: Option<SyncMark>) -> Result<(), WalError> {
    let Some(SyncMark { position, checksum: Some(expected) }) = mark else { return Ok(()) };
    let file = wal::path(store, position.log);
    if !fs::metadata(&file).is_ok_and(|it| it.len() >= position.offset) {
        return Ok(());
    }

    match wal_checksum(store, position)? == expected {
        true => Ok(()),
        false => {
            let offset = position.offset.saturating_sub(WAL_CHECKSUM_BYTES);
            Err(WalError::Damage(WalDamage { file, offset }))
        }
    }
}

fn wal_checksum(store: &Path, end: Position) -> io::Result<u64> {
    let length = end.offset.min(WAL_CHECKSUM_BYTES);
    let mut bytes = vec![0; length as usize];
    File::open(wal::path(store, end.log))?.read_exact_at(&mut bytes, end.offset - length)?;
    Ok(xxh3_64(&bytes))
}

impl Database {
    /// Syncs the manifest, and advances its mark to the end.
    pub(super) fn mark_manifest(&self, _incoming: &MutexGuard<'_, ()>) {
        let mut tracker = self.inner.manifest.lock();
        let marked = tracker
            .sync(&self.inner.directory.store())
            .and_then(|mark| self.write_mark(MANIFEST, mark));
        if let Err(error) = marked {
            tracing::debug!(%error, "the mark of the manifest stays behind");
        }
    }

    /// Makes everything written so far durable, and advances both marks. Replaces a WAL file or a
    /// manifest that the disk has lost.
    pub fn sync_and_mark(&self) {
        let mut wal_files = self.inner.marking.lock();
        self.replace_lost_logs(&mut wal_files);

        // A concurrent snapshot ingestion advances the manifest's mark itself.
        if let Some(incoming) = self.inner.incoming.try_lock() {
            self.mark_manifest(&incoming);
        }

        let store = self.inner.directory.store();
        let marked = read(self.path(), WAL);
        let end = wal::end(&store).ok();
        if let Some(marked) = marked.filter(|it| end.is_some_and(|end| end <= it.position)) {
            // Rewrite the mark, so that an idle disk is measured too. Errors are handled as below.
            let _ = self.write_copy(&self.path().join(WAL), &encode(marked));
            let _ = self.write_mark(WAL, marked);
            return;
        }

        self.sync_or_exit();
        let Some(position) = end else { return };
        let written = wal_checksum(&store, position).and_then(|checksum| {
            self.write_mark(WAL, SyncMark { position, checksum: Some(checksum) })
        });
        if let Err(error) = written {
            // The old mark is still valid, and a full or broken disk is reported elsewhere.
            tracing::debug!(%error, "cannot update the sync marker of the write-ahead log");
        }
    }

    /// Writes the copies of a mark that differ from it. The second copy goes first, so that one is
    /// valid even if the first changes its size.
    fn write_mark(&self, name: &str, mark: SyncMark) -> io::Result<()> {
        let bytes = encode(mark);
        let [first, second] = small_files::both(self.path(), name);

        let mut written = Ok(());
        for path in [second, first] {
            if !fs::read(&path).is_ok_and(|stored| stored == bytes) {
                written = written.and(self.write_copy(&path, &bytes));
            }
        }
        written
    }

    /// Counts as a sync. On a frozen volume, this write may be the only call that blocks.
    fn write_copy(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.meters().syncs.time(|| write_in_place(path, bytes))
    }
}

/// A mark fits in one sector, which a disk writes atomically.
fn write_in_place(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    let length = file.metadata()?.len();
    if let Some(directory) = path.parent().filter(|_| length == 0) {
        File::open(directory)?.sync_all()?;
    }

    file.write_all_at(bytes, 0)?;
    if length > bytes.len() as u64 {
        file.set_len(bytes.len() as u64)?;
    }
    file.sync_data()
}

fn encode(SyncMark { position, checksum }: SyncMark) -> Vec<u8> {
    let fields = [position.log, position.offset].into_iter().chain(checksum);
    let mut bytes: Vec<u8> = fields.flat_map(u64::to_le_bytes).collect();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<SyncMark> {
    let (fields, _) = bytes.as_chunks::<8>();
    let (log, offset, checksum) = match *fields {
        [log, offset, _] => (log, offset, None),
        [log, offset, checksum, _] => (log, offset, Some(checksum)),
        _ => return None,
    };

    let position = Position { log: u64::from_le_bytes(log), offset: u64::from_le_bytes(offset) };
    let mark = SyncMark { position, checksum: checksum.map(u64::from_le_bytes) };
    (encode(mark) == bytes).then_some(mark)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn mark(offset: u64, checksum: Option<u64>) -> SyncMark {
        SyncMark { position: Position { log: 7, offset }, checksum }
    }

    #[test]
    fn a_corrupt_mark_reads_as_none() {
        for (mark, length) in [(mark(258, None), 24), (mark(258, Some(5)), 32)] {
            let mut bytes = encode(mark);
            assert_eq!(decode(&bytes), Some(mark));
            assert_eq!(bytes.len(), length);
            assert_eq!(bytes[..16], [7, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
            assert_eq!(decode(&bytes[..length - 8]), None);

            bytes[9] ^= 1;
            for damaged in [&bytes[..], &[0; 24], &[]] {
                assert_eq!(decode(damaged), None);
            }
        }
    }

    #[test]
    fn the_later_valid_copy_is_used() {
        let directory = tempfile::tempdir().unwrap();
        let earlier = encode(mark(100, Some(1)));
        let later = encode(mark(200, Some(2)));
        let damaged = vec![0; 32];

        for copies in
            [[&earlier, &later], [&later, &earlier], [&damaged, &later], [&later, &damaged]]
        {
            for (path, bytes) in small_files::both(directory.path(), WAL).iter().zip(copies) {
                fs::write(path, bytes).unwrap();
            }
            assert_eq!(read(directory.path(), WAL), Some(mark(200, Some(2))));
        }
    }
}
