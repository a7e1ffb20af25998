//! A look at RocksDB's manifest, its list of table files, before RocksDB replays it.
//!
//! The manifest has the format of the write-ahead log. RocksDB refuses a last record that a power cut has torn, although
//! nothing rests on it. And it accepts a manifest that has lost synced records at its end, so that a copy which they had
//! added reads as empty. A mark of how much was durable tells one from the other (ADR 19).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::identity::sync_directory;
use super::wal::{self, Flaw, Position, WalDamage, WalError};

/// Cuts off what is torn behind the mark, and refuses if something is missing before it.
pub(super) fn prepare(store: &Path, synced: Option<Position>) -> Result<(), WalError> {
    let (Some(synced), Some((log, file))) = (synced, current(store)?) else { return Ok(()) };
    let flaw = wal::first_flaw(File::open(&file)?, 0)?;
    let offset = flaw.as_ref().map_or(fs::metadata(&file)?.len(), |(offset, _)| *offset);
    if (Position { log, offset }) < synced {
        return Err(WalError::Damage(WalDamage { file, offset }));
    }
    if let Some((_, Flaw::Zeroed)) = flaw {
        let torn = File::options().write(true).open(&file)?;
        torn.set_len(offset)?;
        torn.sync_all()?;
        let file = file.display();
        tracing::warn!(%file, offset, "the list of table files was torn, as by a power cut; its end is dropped");
    }
    Ok(())
}

/// Makes the manifest durable and returns where it ends, unless that is at the mark.
pub(super) fn sync(store: &Path, synced: Option<Position>) -> io::Result<Option<Position>> {
    let (log, path) = current(store)?.ok_or(io::ErrorKind::NotFound)?;
    let file = File::open(path)?;
    let end = Position { log, offset: file.metadata()?.len() };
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
