//! Tracks table files with a corrupt block.
//!
//! RocksDB rejects all writes after a compaction hits corruption, so automatic compactions are
//! disabled until the file is gone. That happens once the replicas in it have been rebuilt from
//! snapshots. The list of files is persisted across restarts.
//!
//! Ordinary compactions do not read blob files. [`super::blobs`] checks them before they are
//! rewritten.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use super::database::Database;
use super::keys::Family;

impl Database {
    /// Records the table file named in the RocksDB error message of a failed read.
    pub fn record_damage(&self, message: &str) {
        let Some(file) = file_in(message) else { return };
        let mut damaged = self.inner.damaged.lock();
        if damaged.is_empty() {
            self.set_auto_compactions(false);
        }
        if damaged.insert(file_name(file).to_owned()) {
            append_to_list(self.path(), file);
        }
    }

    /// Returns whether a damaged table file is recorded, in which case compactions are disabled.
    pub(super) fn has_damage(&self) -> bool {
        !self.inner.damaged.lock().is_empty()
    }

    /// Returns the damaged files that still exist. Re-enables compactions once there are none.
    #[must_use]
    pub fn damaged_files(&self) -> Vec<String> {
        let mut damaged = self.inner.damaged.lock();
        // RocksDB lists its files under its mutex, so query it only after a file has been deleted.
        let store = self.inner.directory.store();
        if damaged.iter().all(|file| store.join(file).exists()) {
            return damaged.iter().cloned().collect();
        }
        match self.inner.db.live_files() {
            Ok(live) => {
                damaged.retain(|file| live.iter().any(|it| it.name.ends_with(file.as_str())));
                if damaged.is_empty() {
                    self.set_auto_compactions(true);
                    if let Err(error) = fs::remove_file(self.path().join(LIST)) {
                        tracing::warn!(%error, "cannot remove the list of damaged files");
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "cannot list the table files"),
        }
        damaged.iter().cloned().collect()
    }

    fn set_auto_compactions(&self, on: bool) {
        let off = if on { "false" } else { "true" };
        let options = [("disable_auto_compactions", off)];
        for family in Family::ALL {
            if let Err(error) = self.inner.db.set_options_cf(self.family(family), &options) {
                tracing::warn!(%family, %error, "cannot pause or resume compactions");
            }
        }
    }
}

/// File in the data directory that lists the damaged files, one per line.
const LIST: &str = "DAMAGED";

/// Reads the list of damaged files from a data directory.
pub(super) fn load_list(directory: &Path) -> BTreeSet<String> {
    let list = fs::read_to_string(directory.join(LIST)).unwrap_or_default();
    list.lines().map(str::to_owned).collect()
}

/// Persists a damaged file for the next start, if `message` is a RocksDB corruption error that
/// names a table file.
pub(super) fn persist_for_next_start(message: &str) {
    let file = file_in(message).filter(|_| message.contains("Corruption"));
    if let Some((file, directory)) =
        file.and_then(|file| Some((file, Path::new(file).ancestors().nth(2)?)))
    {
        append_to_list(directory, file);
    }
}

fn append_to_list(directory: &Path, file: &str) {
    let append = || -> io::Result<()> {
        let mut list = File::options().create(true).append(true).open(directory.join(LIST))?;
        writeln!(list, "{}", file_name(file))?;
        list.sync_all()
    };
    if let Err(error) = append() {
        tracing::warn!(%error, file, "cannot record the damaged file");
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Extracts the table file from a message like `block checksum mismatch: ... in /data/db/000008.sst
/// offset 390220`.
fn file_in(message: &str) -> Option<&str> {
    let end = message.find(".sst")? + ".sst".len();
    let after = |word: &str| Some(message[..end].rfind(word)? + word.len());
    let start = after(" in ").max(after(" from "))?;
    Some(&message[start..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_name_is_parsed_from_rocksdb_error_messages() {
        let message = "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in \
                     /data/db/000008.sst offset 390220 size 15604, block_type = Data";
        assert_eq!(file_in(message), Some("/data/db/000008.sst"));
        let message = "Corruption: truncated block read from /my data/db/000012.sst offset 7";
        assert_eq!(file_in(message), Some("/my data/db/000012.sst"));
        assert_eq!(file_in("IO error: Input/output error"), None);
    }
}
