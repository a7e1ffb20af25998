//! Keeps the files of a corrupt or evicted store while its node starts again with a new identity.
//!
//! The files move to `damaged/NODE-ID`, which is a data directory itself. The empty directory remains
//! after they are deleted, so that a disk that keeps failing is noticed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kvcore::Level;
use placement::NodeId;

use super::identity::{self, FORMAT_FILE, STORE, remove_if_present, sync_directory};
use super::small_files;

/// The directory of all stores that were set aside.
pub(super) const SET_ASIDE: &str = "damaged";
/// The extension of a directory whose files are still being moved.
const UNFINISHED: &str = "tmp";

/// The files of a corrupt store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAsideStore {
    /// The node that the store belonged to.
    pub node: NodeId,
    pub path: PathBuf,
}

impl SetAsideStore {
    /// Moves the files of the node `node` out of the way. The next start initializes the directory.
    ///
    /// # Errors
    /// Fails without a change if the directory is fenced or outdated.
    pub fn create(directory: &Path, node: NodeId) -> io::Result<()> {
        identity::reject_fenced(directory)?;

        let parent = directory.join(SET_ASIDE);
        fs::create_dir_all(parent.join(node.to_string()).with_extension(UNFINISHED))?;
        sync_directory(&parent)?;
        sync_directory(directory)?;
        finish_moving(directory)
    }

    /// Returns whether a data directory's feature level allows setting its store aside.
    #[must_use]
    pub fn is_supported(directory: &Path) -> bool {
        identity::read_level(directory).is_ok_and(|level| level >= Some(Level::FLOOR))
    }

    /// Lists the stores of a data directory that still have files.
    #[must_use]
    pub fn list(directory: &Path) -> Vec<Self> {
        let has_files = |it: &Self| fs::read_dir(&it.path).is_ok_and(|mut it| it.next().is_some());
        Self::all(directory).filter(has_files).collect()
    }

    /// Counts the stores that were set aside or deleted within `period`.
    #[must_use]
    pub fn count_recent(directory: &Path, period: Duration) -> usize {
        let times = Self::all(directory).filter_map(|it| it.path.metadata().ok()?.modified().ok());
        times
            .filter(|at| SystemTime::now().duration_since(*at).is_ok_and(|age| age < period))
            .count()
    }

    /// Returns the size of the store's files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let files = fs::read_dir(self.path.join(STORE)).into_iter().flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    /// Deletes the store's files.
    ///
    /// # Errors
    /// The OS error. The call is safe to retry.
    pub fn delete(&self) -> io::Result<()> {
        fs::read_dir(&self.path)?.try_for_each(|entry| remove_if_present(&entry?.path()))
    }

    fn all(directory: &Path) -> impl Iterator<Item = Self> {
        let entries = fs::read_dir(directory.join(SET_ASIDE)).into_iter().flatten().flatten();
        entries.filter_map(|entry| {
            let node = entry.file_name().to_str()?.parse().ok()?;
            Some(Self { node, path: entry.path() })
        })
    }
}

/// Completes a move that has begun, if any.
pub(super) fn finish_moving(directory: &Path) -> io::Result<()> {
    let parent = directory.join(SET_ASIDE);
    let entries = fs::read_dir(&parent).into_iter().flatten().flatten();
    let mut targets = entries.map(|entry| entry.path());
    let Some(target) = targets.find(|it| it.extension().is_some_and(|it| it == UNFINISHED)) else {
        return Ok(());
    };

    let store = [STORE.to_owned(), FORMAT_FILE.to_owned(), small_files::copy_of(FORMAT_FILE)];
    for name in identity::node_entries().chain(store) {
        match fs::rename(directory.join(&name), target.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved?,
        }
    }
    sync_directory(&target)?;
    sync_directory(directory)?;

    fs::rename(&target, target.with_extension(""))?;
    sync_directory(&parent)
}
