//! A look at RocksDB's manifest, its list of table files, before RocksDB replays it.
//!
//! The manifest has the format of the write-ahead log. RocksDB refuses a last record that a power cut has torn, although
//! nothing rests on it. And it accepts a manifest that has lost synced records at its end, so that a copy which they had
//! added reads as empty. A mark of how much was durable tells one from the other (ADR 19).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rocksdb::DB;

use super::error::is_in_the_data;
use super::identity::sync_directory;
use super::keys::Family;
use super::wal::{self, Flaw, Position, WalDamage, WalError};

/// Cuts off what is torn behind the mark, and refuses if something is missing before it.
pub(super) fn prepare(store: &Path, synced: Option<Position>) -> Result<(), WalError> {
    let (Some(synced), Some((log, file))) = (synced, current(store)?) else { return Ok(()) };
    let flaw = wal::first_flaw(File::open(&file)?, 0)?;
    let offset = flaw.as_ref().map_or(fs::metadata(&file)?.len(), |(offset, _)| *offset);
    if (Position { log, offset }) < synced {
        return Err(WalError::Damage(WalDamage { file, offset }));
    }
    if log > synced.log && lacks_startup_records(store, &fs::read(&file)?)? {
        return Err(WalError::Damage(WalDamage { file, offset }));
    }
    if let Some((_, Flaw::Zeroed)) = flaw {
        let torn = File::options().write(true).open(&file)?;
        torn.set_len(offset)?;
        torn.sync_all()?;
        let file = file.display();
        tracing::warn!(%file, offset, "the manifest has a torn tail, as after a power failure; discarding the tail");
    }
    Ok(())
}

/// Whether a manifest that has no mark yet ends within the records that a start wrote.
///
/// A start flushes the write-ahead log and writes one record for each column family. The first already declares the log
/// obsolete, so RocksDB would open without the other families' writes. All name the same next log file, and unlike the
/// file that a later flush names, that one never exists.
fn lacks_startup_records(store: &Path, manifest: &[u8]) -> io::Result<bool> {
    /// With RocksDB's default family.
    const FAMILIES: usize = Family::ALL.len() + 1;
    let logs: Vec<u64> = wal::records(manifest).iter().filter_map(|it| next_log(it)).collect();
    let Some(&newest) = logs.iter().max() else { return Ok(false) };
    let families = logs.iter().filter(|log| **log == newest).count();
    Ok(families < FAMILIES && !wal::path(store, newest).try_exists()?)
}

/// The first log file that a record's column family still needs. It is the first field, a varint (`version_edit.cc`).
fn next_log(record: &[u8]) -> Option<u64> {
    const TAG_LOG_NUMBER: u8 = 2;
    let number = record.strip_prefix(&[TAG_LOG_NUMBER])?;
    let last = number.iter().position(|byte| *byte < 0x80)?;
    Some(number[..=last].iter().rfold(0, |sum, byte| sum << 7 | u64::from(byte & 0x7f)))
}

/// Takes back an ingestion whose sync has failed. RocksDB then deletes the table files, but leaves their record in the
/// manifest. `inspect` opens the store for reading only: opened for writing, it would carry the record over for good.
///
/// Records behind the mark are dropped, the newest first, for as long as a table file is missing. No copy in use rests
/// on them, and without that of a flush or a compaction the store is whole only if it still has their input. If it never is,
/// the manifest is put back.
pub(super) fn take_back_ingestion(
    store: &Path,
    synced: Position,
    inspect: impl Fn() -> Result<DB, rocksdb::Error>,
) -> io::Result<()> {
    let Some((_, path)) = current(store)?.filter(|(log, _)| *log == synced.log) else {
        return Ok(());
    };
    let (bytes, file) = (fs::read(&path)?, File::options().write(true).open(&path)?);
    let mut unmarked = wal::offsets(&bytes);
    unmarked.retain(|offset| *offset as u64 >= synced.offset);
    if unmarked.is_empty() || judge(store, inspect())? != Found::TableMissing {
        return Ok(());
    }
    let (mut kept, mut found) = (bytes.len(), Ok(Found::TableMissing));
    while let (Ok(Found::TableMissing), Some(offset)) = (&found, unmarked.pop()) {
        kept = offset;
        file.set_len(kept as u64)?;
        found = judge(store, inspect());
    }
    match found {
        Ok(Found::Whole) => {
            tracing::warn!("the disk failed while a copy was put in place; it will be taken again");
        }
        Ok(Found::TableMissing | Found::OtherDamage) | Err(_) => {
            file.write_all_at(&bytes[kept..], kept as u64)?;
        }
    }
    file.sync_all().and(found.map(drop))
}

/// What a look at the store finds.
#[derive(PartialEq, Eq)]
enum Found {
    Whole,
    TableMissing,
    OtherDamage,
}

fn judge(store: &Path, opened: Result<DB, rocksdb::Error>) -> io::Result<Found> {
    let tables = match opened.and_then(|db| db.live_files()) {
        Ok(tables) => tables,
        Err(error) if error.as_ref().contains(".sst: No such file") => {
            return Ok(Found::TableMissing);
        }
        Err(error) if is_in_the_data(&error) => return Ok(Found::OtherDamage),
        Err(error) => return Err(io::Error::other(error)),
    };
    // RocksDB itself looks at the first sixteen.
    for table in tables {
        if !store.join(table.name.trim_start_matches('/')).try_exists()? {
            return Ok(Found::TableMissing);
        }
    }
    Ok(Found::Whole)
}

/// Makes the manifest durable and returns where it ends, unless that is at the mark.
pub(super) fn sync(store: &Path, synced: Option<Position>) -> io::Result<Option<Position>> {
    let (log, path) = current(store)?.ok_or(io::ErrorKind::NotFound)?;
    let file = File::open(path)?;
    let end = Position { log, offset: wal::last_write_end(&file)? };
    if Some(end) == synced {
        return Ok(None);
    }
    file.sync_data()?;
    if synced.is_none_or(|synced| synced.log != log) {
        sync_directory(store)?;
    }
    Ok(Some(end))
}

/// The manifest in force, with its number. If there is none, RocksDB will say so.
fn current(store: &Path) -> io::Result<Option<(u64, PathBuf)>> {
    let line = fs::read(store.join("CURRENT"))?;
    let name = str::from_utf8(&line).unwrap_or_default().trim_end();
    let number = name.strip_prefix("MANIFEST-").and_then(|number| number.parse().ok());
    Ok(number.map(|number| (number, store.join(name))).filter(|(_, path)| path.exists()))
}
