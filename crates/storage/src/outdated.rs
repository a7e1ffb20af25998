//! The marker file of a data directory that lacks writes which its node had acknowledged.
//!
//! Only the leader that received the acknowledgement can detect this. If the node restarted while
//! that leader is down, it could help elect a replica that also lacks the writes.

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
