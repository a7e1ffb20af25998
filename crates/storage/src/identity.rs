//! Ownership of a data directory: its `FORMAT` marker file, its lock, and the node identity in the
//! store.
//!
//! An empty directory is initialized in this order, each step durable before the next:
//! `FORMAT.tmp`, the store, the identity in the store, `FORMAT`. No peer knows the node before the
//! last step, so an interrupted first start begins again from scratch. A directory that loses one
//! of these parts later is rejected; it never becomes a new node by accident. To start afresh on
//! purpose, a node renames `FORMAT` to `DISCARDED`.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use kvcore::cluster::ClusterState;
use kvcore::{ClusterId, Level, codec};
use parking_lot::Mutex;
use placement::NodeId;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::codec as stored;
use super::damage::{is_io_damage, unless_damaged};
use super::data_directory::DataDirectory;
use super::database::Database;
use super::error::{OpenError, StorageError};
use super::held_paths::HeldDirectory;
use super::keys::{self, Family};
use super::sidecar::SidecarFile;
use super::{options, outdated, set_aside, small_files};

pub(super) const LOCK_FILE: &str = "LOCK";
/// RocksDB's own directory.
pub(super) const STORE: &str = "db";
/// Every data directory has this file.
pub const FORMAT_FILE: &str = "FORMAT";
const FORMAT_FILE_UNFINISHED: &str = "FORMAT.tmp";
/// Takes the place of [`FORMAT_FILE`] until the directory is initialized again.
const DISCARDED_FILE: &str = "DISCARDED";
/// The entries that belong to a node's identity and data, apart from the store and second copies.
const NODE_ENTRIES: [&str; 9] = [
    "DAMAGED",
    "EVENTS",
    "PEERS",
    "STARTS",
    "STORE-ID",
    "SYNCED",
    "SYNCED-MANIFEST",
    "incoming",
    "snapshots",
];
/// The entries that file systems put on a new volume.
pub const VOLUME_ENTRIES: [&str; 3] = ["lost+found", ".snapshot", ".zfs"];
const FORMAT_TEXT: &str = "ringkv data directory, format ";

/// The node's persistent identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node ID, generated randomly when the directory was initialized.
    pub node: NodeId,
    /// The creation time, in Unix milliseconds by the local clock.
    pub created_at_ms: u64,
    /// The cluster that the node belongs to, once it has accepted one.
    pub cluster: Option<ClusterId>,
}

impl Identity {
    fn generate() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // The version and variant bits are those of a random UUID (RFC 9562, version 4).
        let uuid = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
        Self {
            node: NodeId::from(uuid),
            created_at_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
            cluster: None,
        }
    }
}

/// Why a cluster was not accepted. The store is unchanged.
#[derive(Debug, Error)]
pub enum AcceptError {
    /// The node permanently belongs to another cluster.
    #[error("this node belongs to cluster {ours} and cannot join {offered}")]
    OtherCluster {
        /// The node's cluster.
        ours: ClusterId,
        offered: ClusterId,
    },
    /// The view does not belong to the offered cluster.
    #[error("the view offered for cluster {offered} belongs to cluster {of}")]
    ForeignView {
        offered: ClusterId,
        /// The cluster of the view.
        of: ClusterId,
    },
    /// The store failed; the node must stop.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Database {
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.inner.identity.lock().clone()
    }

    /// Permanently binds the node to `cluster`, and stores the initial view. Durable on return.
    /// Accepting the same cluster again is a no-op.
    ///
    /// # Errors
    /// [`AcceptError`]; the node's cluster is then unchanged.
    pub fn accept_cluster(
        &self,
        cluster: ClusterId,
        view: &Arc<ClusterState>,
    ) -> Result<Identity, AcceptError> {
        if view.cluster != cluster {
            return Err(AcceptError::ForeignView { offered: cluster, of: view.cluster });
        }
        let mut identity = self.inner.identity.lock();
        match identity.cluster {
            Some(ours) if ours == cluster => return Ok(identity.clone()),
            Some(ours) => return Err(AcceptError::OtherCluster { ours, offered: cluster }),
            None => {}
        }
        let accepted = Identity { cluster: Some(cluster), ..identity.clone() };
        self.raise_level(view.level)?;
        let mut batch = rocksdb::WriteBatch::default();
        batch.put_cf(self.family(Family::Meta), keys::IDENTITY, codec::encode(&accepted));
        // Not stored as the current view: the core creates its replicas in the batch that stores
        // its first view, and must still do so if the node stops between the two writes.
        batch.put_cf(self.family(Family::Meta), keys::ACCEPTED_VIEW, codec::encode(&**view));
        self.inner
            .db
            .write_opt(batch, &options::write_durably())
            .map_err(StorageError::engine("accepting a cluster"))?;
        *identity = accepted.clone();
        Ok(accepted)
    }

    /// Prepares the data directory for a state of this feature level.
    pub(super) fn raise_level(&self, to: Level) -> Result<(), StorageError> {
        let raised = self.inner.directory.raise_level(to);
        if raised.map_err(|source| StorageError::Mark { source })? {
            self.restore_small_files();
            self.enable_log_table_ends();
            self.enable_blob_tags()?;
        }
        Ok(())
    }

    /// Returns the view stored by `accept_cluster`. If the node starts with a cluster but no
    /// current view, it stopped before the core stored this view, and the core must be given it
    /// again.
    pub fn accepted_view(&self) -> Result<Option<Arc<ClusterState>>, StorageError> {
        let bytes = self
            .inner
            .db
            .get_pinned_cf(self.family(Family::Meta), keys::ACCEPTED_VIEW)
            .map_err(StorageError::engine("reading the accepted view"))?;
        let view = bytes.map(|bytes| stored::decode(keys::ACCEPTED_VIEW, &bytes)).transpose()?;
        Ok(view.map(Arc::new))
    }
}

/// Generates an identity and stores it durably.
pub(super) fn create(db: &rocksdb::DB) -> Result<Identity, StorageError> {
    let identity = Identity::generate();
    let meta = db.cf_handle(Family::Meta.name()).expect("opened with every column family");
    db.put_cf_opt(meta, keys::IDENTITY, codec::encode(&identity), &options::write_durably())
        .map_err(StorageError::engine("storing the identity"))?;
    Ok(identity)
}

/// Reads the identity; `None` if there is none.
pub(super) fn load(db: &rocksdb::DB) -> Result<Option<Identity>, StorageError> {
    let meta = db.cf_handle(Family::Meta.name()).expect("opened with every column family");
    let bytes = db
        .get_pinned_cf(meta, keys::IDENTITY)
        .map_err(StorageError::engine("reading the identity"))?;
    bytes.map(|bytes| stored::decode(keys::IDENTITY, &bytes)).transpose()
}

/// A data directory that this process has locked.
pub(super) struct Directory {
    store: Arc<HeldDirectory>,
    pub(super) path: DataDirectory,
    /// Whether the directory was uninitialized when it was locked.
    pub(super) fresh: bool,
    /// The feature level in the `FORMAT` file.
    level: Mutex<Level>,
    /// Held for as long as the directory is in use.
    pub(super) _lock: File,
}

impl Directory {
    /// Locks the directory, reads its `FORMAT` file and opens `db`.
    pub(super) fn claim(directory: &DataDirectory) -> Result<Self, OpenError> {
        let path: &Path = directory;
        let io = |what| move |source| OpenError::Io { what, path: path.to_owned(), source };
        let lock = lock_directory(path)?;
        directory.release_store();
        set_aside::finish_moving(path).map_err(io("moving the damaged files of data directory"))?;
        let (fresh, level) = match read_level(path)? {
            Some(level) => {
                // The previous process may have exited between renaming the marker file and syncing
                // the rename.
                remove_if_present(&path.join(DISCARDED_FILE))
                    .map_err(io("marking data directory"))?;
                sync_directory(path).map_err(io("syncing data directory"))?;
                (false, level)
            }
            None => {
                if path.join(DISCARDED_FILE).exists() {
                    remove_node_entries(path).map_err(io("emptying data directory"))?;
                } else {
                    reject_foreign_files(path)?;
                }
                begin_init(directory).map_err(io("marking data directory"))?;
                (true, Level::INITIAL)
            }
        };
        // Fails if another user owns the directory, as on some mounted volumes. The owner's
        // permissions then stay.
        let _ = fs::set_permissions(path, Permissions::from_mode(0o700));

        let store = directory.hold_store().map_err(io("opening the store of data directory"))?;
        let store = store.ok_or_else(|| OpenError::Unfinished { path: path.to_owned() })?;
        Ok(Self { store, path: directory.clone(), fresh, level: Mutex::new(level), _lock: lock })
    }

    /// Writes the `FORMAT` file of a fresh directory, once the store and the identity exist.
    pub(super) fn finish_init(&self) -> Result<(), OpenError> {
        let mark = || {
            sync_directory(&self.path)?;
            write_format_file(&self.path, Level::INITIAL)?;
            remove_if_present(&self.path.join(DISCARDED_FILE))?;
            sync_directory(&self.path)
        };
        mark().map_err(|source| OpenError::Io {
            what: "marking data directory",
            path: self.path.to_path_buf(),
            source,
        })
    }

    /// Raises the level in the `FORMAT` file. Called before a state of this feature level is
    /// stored, so that an older binary rejects the directory. Returns whether the level was lower.
    pub(super) fn raise_level(&self, to: Level) -> io::Result<bool> {
        let mut level = self.level.lock();
        let is_lower = *level < to;
        if is_lower {
            write_format_file(&self.path, to)?;
            *level = to;
        }
        Ok(is_lower)
    }

    /// Writes the copies of the `FORMAT` file that are wrong. Returns whether the first one was.
    pub(super) fn restore_format_files(&self) -> io::Result<bool> {
        let level = self.level.lock();
        let text = format_text(*level);
        let is_wrong = |name: &str| {
            let stored = unless_damaged(fs::read(self.path.join(name)));
            stored.map(|stored| stored.as_ref() != Some(&text))
        };

        let is_first_wrong = is_wrong(FORMAT_FILE)?;
        for name in [FORMAT_FILE, &small_files::copy_of(FORMAT_FILE)] {
            if is_wrong(name)? {
                small_files::replace(&self.path, name, &text)?;
            }
        }
        Ok(is_first_wrong)
    }

    /// Returns the feature level in the `FORMAT` file.
    pub(super) fn level(&self) -> Level {
        *self.level.lock()
    }

    /// RocksDB's own directory.
    pub(super) fn store(&self) -> PathBuf {
        self.store.path().to_owned()
    }

    /// Whether there is a store in a data directory.
    pub(super) fn holds_store(path: &Path) -> bool {
        path.join(STORE).join("CURRENT").exists()
    }
}

/// Locks a data directory until the file is closed.
///
/// # Errors
/// [`OpenError::Locked`] if another process uses it, or [`OpenError::Io`].
pub fn lock_directory(path: &Path) -> Result<File, OpenError> {
    let io = |what| move |source| OpenError::Io { what, path: path.to_owned(), source };
    let lock = File::options().create(true).truncate(false).write(true).open(path.join(LOCK_FILE));
    let lock = lock.map_err(io("opening the lock of data directory"))?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => OpenError::Locked { path: path.to_owned() },
        TryLockError::Error(source) => io("locking data directory")(source),
    })?;
    Ok(lock)
}

/// Marks a data directory as discarded. The next start deletes its data and creates a new identity.
///
/// # Errors
/// Fails without a change if the directory is fenced or outdated.
pub fn discard_directory(path: &Path) -> io::Result<()> {
    reject_fenced(path)?;

    remove_if_present(&path.join(small_files::copy_of(FORMAT_FILE)))?;
    sync_directory(path)?;
    fs::rename(path.join(FORMAT_FILE), path.join(DISCARDED_FILE))?;
    sync_directory(path)
}

/// Fails if only an operator may give up the directory's data.
pub(super) fn reject_fenced(path: &Path) -> io::Result<()> {
    match path.join(SidecarFile::Fenced.name()).exists() || outdated::is_marked(path) {
        true => Err(io::Error::other("the data directory is fenced or outdated")),
        false => Ok(()),
    }
}

/// Returns the names that [`NODE_ENTRIES`] and their second copies may have.
pub(super) fn node_entries() -> impl Iterator<Item = String> {
    NODE_ENTRIES.into_iter().flat_map(|name| [name.to_owned(), small_files::copy_of(name)])
}

/// Deletes what a discarded node has written, and leaves other files alone.
fn remove_node_entries(path: &Path) -> io::Result<()> {
    node_entries().try_for_each(|name| remove_if_present(&path.join(name)))
}

pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Reads a data directory's feature level; `None` if it has no `FORMAT` file. The second copy counts
/// if the first is damaged or older.
pub(super) fn read_level(path: &Path) -> Result<Option<Level>, OpenError> {
    let [first, second] = small_files::both(path, FORMAT_FILE);
    let copy = fs::read(second).ok().and_then(|mark| parse_level(path, &mark).ok());

    match fs::read(first) {
        Ok(mark) => match parse_level(path, &mark) {
            Ok(level) => Ok(copy.max(Some(level))),
            Err(OpenError::Foreign { .. }) if copy.is_some() => Ok(copy),
            // A newer release may have stopped between writing the two files.
            Err(error @ OpenError::NewerLevel { .. }) if copy.is_some() => {
                let copy = small_files::copy_of(FORMAT_FILE);
                tracing::error!(
                    "{FORMAT_FILE} differs from {copy}: if no newer release has used this data \
                     directory, {FORMAT_FILE} is damaged, so replace it with {copy}"
                );
                Err(error)
            }
            Err(error) => Err(error),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(copy),
        Err(error) if copy.is_some() && is_io_damage(&error) => Ok(copy),
        Err(source) => {
            let what = "reading the marker file of data directory";
            Err(OpenError::Io { what, path: path.to_owned(), source })
        }
    }
}

/// Parses the feature level from the contents of a `FORMAT` file.
fn parse_level(path: &Path, mark: &[u8]) -> Result<Level, OpenError> {
    let format = std::str::from_utf8(mark)
        .ok()
        .and_then(|text| text.strip_prefix(FORMAT_TEXT))
        .and_then(|rest| rest.trim_end().parse::<u8>().ok());
    let foreign = || OpenError::Foreign { path: path.to_owned(), found: FORMAT_FILE.to_owned() };
    Level::try_from(format.ok_or_else(foreign)?)
        .map_err(|source| OpenError::NewerLevel { path: path.to_owned(), source })
}

fn reject_foreign_files(path: &Path) -> Result<(), OpenError> {
    let io = |source| OpenError::Io { what: "listing data directory", path: path.into(), source };
    let was_started = path.join(FORMAT_FILE_UNFINISHED).exists();
    for entry in fs::read_dir(path).map_err(io)? {
        let name = entry.map_err(io)?.file_name();
        let own_entries = [LOCK_FILE, FORMAT_FILE_UNFINISHED, set_aside::SET_ASIDE];
        let is_expected = own_entries.iter().any(|it| name == *it) || was_started && name == STORE;
        if !is_expected && !VOLUME_ENTRIES.iter().any(|it| name == *it) {
            let found = name.to_string_lossy().into_owned();
            return Err(OpenError::Foreign { path: path.to_owned(), found });
        }
    }
    Ok(())
}

/// Records that initialization is in progress, and removes the leftovers of an earlier attempt.
fn begin_init(directory: &DataDirectory) -> io::Result<()> {
    directory.remove_store()?;
    File::create(directory.join(FORMAT_FILE_UNFINISHED))?;
    // The directory's creator may not have synced its entry in the parent.
    let parent = directory.configured().parent();
    if let Some(parent) = parent.filter(|parent| !parent.as_os_str().is_empty()) {
        sync_directory(parent)?;
    }
    sync_directory(directory)?;
    DirBuilder::new().mode(0o755).create(directory.join(STORE))
}

fn write_format_file(path: &Path, level: Level) -> io::Result<()> {
    small_files::replace(path, FORMAT_FILE, &format_text(level))
}

fn format_text(level: Level) -> Vec<u8> {
    format!("{FORMAT_TEXT}{level}\n").into_bytes()
}

/// Makes the creation, renaming and removal of files in a directory durable.
pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
