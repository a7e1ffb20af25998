//! A data directory that is held open, so that a node changes only the directory that it has locked.
//!
//! The configured path is resolved once. All later calls go through the descriptors of the directory
//! and of its `db`, so no mount, rename or symbolic link can redirect them. The configured path only
//! tells the node when to exit.

use std::fs;
use std::io;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;

use super::error::OpenError;
use super::fatal::{EXIT_STORE_FAILED, exit, flush_log_and_print};
use super::held_paths::{HeldDirectory, is_absent};
use super::identity::{STORE, remove_if_present, sync_directory};

/// The interval between checks of the configured path. Safety does not depend on it.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Handle to a data directory. It dereferences to a path that leads to that directory for as long as a
/// clone exists.
#[derive(Clone, Debug)]
pub struct DataDirectory(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    store: Mutex<Store>,
    root: HeldDirectory,
    configured: PathBuf,
    /// A relative path would not notice a mount over the working directory.
    absolute: PathBuf,
}

/// What `db` was when the store was last opened.
#[derive(Clone, Debug)]
enum Store {
    /// The node has not looked yet, or is replacing the store itself.
    Unknown,
    Missing,
    Held(Arc<HeldDirectory>),
}

impl DataDirectory {
    /// Opens a data directory, and creates it if it is missing. Does not lock it.
    ///
    /// # Errors
    /// [`OpenError::Io`].
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let io = |what| move |source| OpenError::Io { what, path: path.to_owned(), source };
        create_durably(path).map_err(io("creating data directory"))?;
        let root = HeldDirectory::open(path, path).map_err(io("opening data directory"))?;
        let absolute = std::path::absolute(path).map_err(io("opening data directory"))?;

        let store = Mutex::new(Store::Unknown);
        Ok(Self(Arc::new(Shared { store, root, configured: path.to_owned(), absolute })))
    }

    /// Returns the path that the operator has configured. Use it only in messages.
    #[must_use]
    pub fn configured(&self) -> &Path {
        &self.0.configured
    }

    /// Returns when `db` was created, in nanoseconds, or its inode number if the file system does not record
    /// that. A copy has another value, but a restored image of the volume has the same.
    ///
    /// # Errors
    /// The OS error.
    pub fn store_fingerprint(&self) -> io::Result<u128> {
        let store = fs::metadata(self.join(STORE))?;
        let created = store.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        Ok(created.map_or(store.ino().into(), |since| since.as_nanos()))
    }

    /// Returns a held path for a file in this directory, and any other path unchanged.
    #[must_use]
    pub fn resolve(&self, file: &Path) -> PathBuf {
        let absolute = std::path::absolute(file).unwrap_or_default();
        match absolute.strip_prefix(&self.0.absolute) {
            Ok(name) => self.join(name),
            Err(_) => file.to_owned(),
        }
    }

    /// Starts a thread that calls [`DataDirectory::exit_if_moved`] until the process ends.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn watch(&self) -> io::Result<()> {
        let directory = self.clone();
        let watch = move || {
            loop {
                std::thread::sleep(CHECK_INTERVAL);
                directory.exit_if_moved();
            }
        };
        std::thread::Builder::new().name("directory-watch".to_owned()).spawn(watch).map(drop)
    }

    /// Exits the process if a restart would find another directory, or another store in it.
    pub fn exit_if_moved(&self) {
        let Some(path) = self.moved_path() else { return };
        flush_log_and_print(Some(format!(
            "stopping because {} no longer leads to the directory that this node started with: it \
             was mounted over, unmounted, renamed or deleted. Nothing was written to what is there \
             now. Check that the right volume is mounted, and start the node again",
            path.display()
        )));
        exit(EXIT_STORE_FAILED)
    }

    /// Returns the path that leads elsewhere by now, if any. A path that cannot be checked has not moved.
    pub(crate) fn moved_path(&self) -> Option<PathBuf> {
        let Shared { store, root, absolute, .. } = &*self.0;
        if matches!(root.is_at(absolute), Ok(false)) {
            return Some(absolute.clone());
        }

        let path = self.join(STORE);
        let store = store.lock();
        let has_moved = match &*store {
            Store::Unknown => false,
            Store::Missing => path.is_dir(),
            Store::Held(held) => matches!(held.is_at(&path), Ok(false)),
        };
        has_moved.then(|| absolute.join(STORE))
    }

    /// Opens `db`, and expects it to stay in place. Returns `None` if it is missing.
    pub(crate) fn hold_store(&self) -> io::Result<Option<Arc<HeldDirectory>>> {
        let mut store = self.0.store.lock();
        match HeldDirectory::open(&self.join(STORE), &self.configured().join(STORE)) {
            Ok(held) => {
                held.mark_as_store_of(&self.0.root);
                let held = Arc::new(held);
                *store = Store::Held(Arc::clone(&held));
                Ok(Some(held))
            }
            Err(error) if is_absent(&error) => {
                *store = Store::Missing;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Stops expecting `db` to stay in place, because the node is about to move or delete it.
    pub fn release_store(&self) {
        *self.0.store.lock() = Store::Unknown;
    }

    /// Deletes `db`. Fails without a change if it is a mount point, and does not follow a symbolic
    /// link: the decision to delete the store may be older than the volume.
    pub(crate) fn remove_store(&self) -> io::Result<()> {
        self.release_store();
        let path = self.join(STORE);
        if path.is_symlink() {
            return fs::remove_file(path);
        }

        let store = match HeldDirectory::open(&path, &self.configured().join(STORE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            store => store?,
        };
        // For a mount point, the error is EBUSY.
        match fs::remove_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            removed => return removed,
        }

        for entry in fs::read_dir(store.path())? {
            remove_if_present(&entry?.path())?;
        }
        fs::remove_dir(path)
    }
}

impl Deref for DataDirectory {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.0.root.path()
    }
}

/// Creates a directory and its missing ancestors, and syncs each new directory entry.
fn create_durably(path: &Path) -> io::Result<()> {
    let is_missing = |it: &&Path| !it.as_os_str().is_empty() && !it.exists();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    if let Some(link) = missing.iter().find(|it| it.is_symlink()) {
        let cause = format!("the target of the link {} does not exist", link.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, cause));
    }
    fs::create_dir_all(path)?;
    missing.iter().try_for_each(|created| sync_directory(&created.join("..")))
}
