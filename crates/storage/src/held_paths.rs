//! Paths that resolve through an open directory, and their translation for messages.
//!
//! RocksDB and the standard library take paths, not descriptors. Linux resolves `/proc/self/fd/N/NAME`
//! in the directory that descriptor `N` refers to, whatever has been mounted over it or renamed since.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

const PREFIX: &str = "/proc/self/fd/";

/// An entry outlives its descriptor, because an error is often formatted after the store has closed.
static NAMES: Mutex<BTreeMap<RawFd, Name>> = Mutex::new(BTreeMap::new());

struct Name {
    shown: String,
    /// For an open store, the held path of its data directory.
    data_directory: Option<PathBuf>,
}

/// An open directory.
#[derive(Debug)]
pub(crate) struct HeldDirectory {
    file: File,
    path: PathBuf,
}

impl HeldDirectory {
    /// Opens the directory at `path`. Messages call it `shown`.
    pub fn open(path: &Path, shown: &Path) -> io::Result<Self> {
        let flags = libc::O_PATH | libc::O_DIRECTORY;
        let file = File::options().read(true).custom_flags(flags).open(path)?;
        let descriptor = file.as_raw_fd();
        let held = Self { file, path: format!("{PREFIX}{descriptor}").into() };
        if !held.is_at(&held.path)? {
            return Err(io::Error::other("/proc is not mounted"));
        }

        let shown = shown.components().as_path().display().to_string();
        NAMES.lock().insert(descriptor, Name { shown, data_directory: None });
        Ok(held)
    }

    /// Records that this is the store of a data directory, which must outlive it.
    pub fn mark_as_store_of(&self, data_directory: &Self) {
        if let Some(name) = NAMES.lock().get_mut(&self.file.as_raw_fd()) {
            name.data_directory = Some(data_directory.path.clone());
        }
    }

    /// Returns a path that leads to this directory until it is dropped. Do not use the path's parent.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether `path` leads to this directory.
    pub fn is_at(&self, path: &Path) -> io::Result<bool> {
        let own = self.file.metadata()?;
        match fs::metadata(path) {
            Ok(found) => Ok(found.dev() == own.dev() && found.ino() == own.ino()),
            Err(error) if is_absent(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl Drop for HeldDirectory {
    fn drop(&mut self) {
        if let Some(name) = NAMES.lock().get_mut(&self.file.as_raw_fd()) {
            name.data_directory = None;
        }
    }
}

/// Returns whether an error means that a path leads to no directory.
pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP))
}

/// Replaces the held paths in a message with the paths that the operator knows.
#[must_use]
pub fn with_real_paths(message: &str) -> String {
    with_escaped_real_paths(message, str::to_owned)
}

/// Like [`with_real_paths`], for a message whose format needs the paths escaped.
#[must_use]
pub fn with_escaped_real_paths(message: &str, escape: fn(&str) -> String) -> String {
    let mut parts = message.split(PREFIX);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|it: char| it.is_ascii_digit());
        let descriptor = part[..part.len() - rest.len()].parse::<RawFd>().ok();
        let shown = descriptor.and_then(|it| Some(NAMES.lock().get(&it)?.shown.clone()));
        match shown {
            Some(shown) => text.extend([escape(&shown).as_str(), rest]),
            None => text.extend([PREFIX, part]),
        }
    }
    text
}

/// Removes the paths of the open stores from a message, so that their words are not parsed.
pub(crate) fn without_store_paths(message: &str) -> String {
    let names = NAMES.lock();
    let stores = names.values().filter(|name| name.data_directory.is_some());
    stores.fold(message.to_owned(), |text, store| text.replace(&store.shown, ""))
}

/// Returns the held path of the data directory whose store is named at the end of `text`.
pub(crate) fn data_directory_of_store(text: &str) -> Option<PathBuf> {
    let text = with_real_paths(text);
    let names = NAMES.lock();
    let named = names.values().filter(|name| text.ends_with(&name.shown));
    let stores = named.filter(|name| name.data_directory.is_some());
    stores.max_by_key(|name| name.shown.len())?.data_directory.clone()
}
