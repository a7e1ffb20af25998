//! Data directories below [`Level::FLOOR`], which are raised when they are opened.
//!
//! No data is rewritten. Such a directory only lacks files, which its first start adds. A new
//! directory takes the same path, because it has no marks at first.

use std::path::Path;

use kvcore::Level;

use super::database::Database;
use super::error::{OpenError, StorageError};
use super::{identity, snapshot};

/// The level from which a data directory has synced marks.
const SYNC_MARKS: u8 = 6;

/// Returns whether opening a data directory would raise it, so that only the last release and later
/// ones can use it.
#[must_use]
pub fn is_below_floor(path: &Path) -> bool {
    matches!(identity::read_level(path), Ok(Some(level)) if level < Level::FLOOR)
}

/// Returns whether a directory of this level has written its synced marks.
pub(super) fn has_marks(level: Level) -> bool {
    level.get() >= SYNC_MARKS
}

/// Returns whether a directory of this level has written second copies of its small files.
pub(super) fn has_copies(level: Level) -> bool {
    level >= Level::FLOOR
}

/// Removes the directory to which release 0.1.0 wrote outgoing snapshots.
pub(super) fn remove_snapshots(path: &Path) -> Result<(), OpenError> {
    snapshot::discard(&path.join("snapshots")).map_err(|source| OpenError::Io {
        what: "removing unused snapshots in data directory",
        path: path.to_owned(),
        source,
    })
}

/// Raises the directory to the floor. Call it once the store is known to be usable: a store with
/// another key hash must keep its level.
pub(super) fn raise_to_floor(database: &Database) -> Result<(), StorageError> {
    let level = database.inner.directory.level();
    if level >= Level::FLOOR {
        return Ok(());
    }

    // The marks come first, because at the floor a missing mark means lost writes.
    database.sync()?;
    database.sync_and_mark();
    database.raise_level(Level::FLOOR)?;
    if !database.inner.directory.fresh {
        tracing::info!("raised the data directory from feature level {level} to {}", Level::FLOOR);
    }
    Ok(())
}
