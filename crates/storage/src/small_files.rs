//! Second copies of the data directory's small files.
//!
//! The copy of `NAME` is `NAME.copy`. A reader takes the later of the valid ones. RocksDB's `CURRENT`
//! needs no copy, because it only names the manifest.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::database::Database;
use super::identity::{self, sync_directory};
use super::legacy;
use super::sidecar::SidecarFile;

/// Returns the name of a file's second copy.
pub(super) fn copy_of(name: &str) -> String {
    format!("{name}.copy")
}

/// Returns the paths of a file and of its second copy.
pub(super) fn both(directory: &Path, name: &str) -> [PathBuf; 2] {
    [directory.join(name), directory.join(copy_of(name))]
}

/// Replaces a file durably. After an error, it has either its old or its new contents.
pub(super) fn replace(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let unfinished = directory.join(format!("{name}.tmp"));
    let mut file = File::create(&unfinished)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(unfinished, directory.join(name))?;
    sync_directory(directory)
}

impl Database {
    /// Writes the copies that are missing, and replaces a damaged file with its copy.
    pub(super) fn restore_small_files(&self) {
        if !legacy::has_copies(self.inner.directory.level()) {
            return;
        }

        let format = (identity::FORMAT_FILE, self.inner.directory.restore_format_files());
        let sidecars = SidecarFile::COPIED.map(|file| (file.name(), file.restore(self.path())));
        for (name, restored) in sidecars.into_iter().chain([format]) {
            match restored {
                Ok(false) => {}
                Ok(true) => self.report_finding(format!("a damaged copy of {name} was restored")),
                Err(error) => tracing::debug!(%error, "cannot restore a copy of {name}"),
            }
        }
    }
}
