//! The mark of a data directory that lacks writes which its node had confirmed.
//!
//! Only the leader that had the confirmation can tell. Started again while that one is away, the node would help to elect a
//! replica that lacks them too.

use std::fs::File;
use std::io;
use std::path::Path;

use super::identity::sync_directory;

const FILE: &str = "OUTDATED";

pub(super) fn mark(directory: &Path) -> io::Result<()> {
    File::create(directory.join(FILE))?.sync_all()?;
    sync_directory(directory)
}

pub(super) fn is_marked(directory: &Path) -> bool {
    directory.join(FILE).exists()
}
