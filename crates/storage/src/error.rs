//! Errors from reading, writing and opening the store.

use std::io;
use std::path::{Path, PathBuf};

use kvcore::codec::DecodeError;
use kvcore::level::UnsupportedLevel;
use kvcore::partition::RecordError;
use kvcore::storage::StoreError;
use placement::SnapshotError;
use rocksdb::ErrorKind;
use thiserror::Error;

use super::damage::Cause;
use super::held_paths::{with_real_paths, without_store_paths};
use super::keys::{self, Family};
use super::wal::WalDamage;

/// Why a stored value is invalid.
#[derive(Debug, Error)]
pub enum ValueError {
    /// The value does not decode.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The value is not a valid record.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The value decodes, but contradicts other stored data.
    #[error("{0}")]
    Contradiction(String),
}

/// A failed read or write of the store. The store returns this error rather than a possibly wrong
/// value.
#[derive(Debug, Error)]
pub enum StorageError {
    /// RocksDB failed. Includes checksum mismatches.
    #[error("{what}: the storage engine failed")]
    Engine {
        /// The operation that failed.
        what: &'static str,
        #[source]
        source: rocksdb::Error,
    },
    /// The data directory's `FORMAT` file cannot be written.
    #[error("marking the data directory")]
    Mark {
        #[source]
        source: io::Error,
    },
    /// The stored bytes are damaged, or were written by a newer binary.
    #[error("bad value in column family {family} under key {key}")]
    Value {
        family: Family,
        /// The key, in hexadecimal. For a record, only its partition and generation.
        key: String,
        #[source]
        source: ValueError,
    },
}

impl StorageError {
    /// Returns a function that wraps a RocksDB error from the operation `what`.
    pub(super) fn engine(what: &'static str) -> impl FnOnce(rocksdb::Error) -> Self {
        move |source| Self::Engine { what, source }
    }

    /// Creates the error for an invalid value under `key`.
    pub(super) fn value(family: Family, key: &[u8], source: impl Into<ValueError>) -> Self {
        // The message ends up in alarms and bug reports, which must not contain users' keys.
        let key =
            key.get(..keys::DATA_PREFIX_BYTES).filter(|_| family == Family::Data).unwrap_or(key);
        Self::Value { family, key: keys::hex(key), source: source.into() }
    }

    /// Returns whether the disk is full.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        is_out_of_space(self)
    }

    /// Returns whether the error says nothing about the data, as when the process is out of
    /// descriptors. Retry the operation instead of repairing the replica.
    #[must_use]
    pub fn is_inconclusive(&self) -> bool {
        match self {
            Self::Engine { source, .. } => {
                Cause::of_message(source.as_ref()) == Cause::Inconclusive
            }
            Self::Mark { .. } | Self::Value { .. } => false,
        }
    }

    /// Returns whether a read exceeded its deadline, which does not indicate corruption.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::Engine { source, .. } if source.kind() == ErrorKind::TimedOut)
    }

    /// Returns whether RocksDB rejected the call because an earlier WAL write by another thread had
    /// failed.
    pub(super) fn is_from_earlier_wal_error(&self) -> bool {
        chain(self).contains("Writer has previous error")
    }

    /// Whether RocksDB could not sync its manifest.
    pub(super) fn is_manifest_sync_error(&self) -> bool {
        chain(self).split_once("sync: ").is_some_and(|(_, file)| file.contains("/MANIFEST-"))
    }

    /// Creates the error for a value that contradicts other stored data.
    pub(super) fn contradiction(family: Family, key: &[u8], what: String) -> Self {
        Self::value(family, key, ValueError::Contradiction(what))
    }

    /// Converts to the core's error type.
    pub(super) fn into_store_error(self, what: &'static str) -> StoreError {
        StoreError { what, reason: chain(&self) }
    }
}

/// Formats an error and its sources on one line, with the paths that the operator knows.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text.push_str(": ");
        text.push_str(&error.to_string());
        source = error.source();
    }
    with_real_paths(&text)
}

/// Matches the OS message, because RocksDB reports no error kind for a full disk.
fn is_out_of_space(error: &dyn std::error::Error) -> bool {
    without_store_paths(&chain(error)).contains(": No space left on device")
}

/// Returns whether RocksDB failed because of the stored data: corruption or a missing file. Other
/// OS errors imply nothing about the data.
pub(super) fn is_data_error(error: &rocksdb::Error) -> bool {
    match Cause::of_message(error.as_ref()) {
        Cause::Corrupt | Cause::Missing => true,
        Cause::Media | Cause::Other => error.kind() != ErrorKind::IOError,
        Cause::Inconclusive => false,
    }
}

/// The kind of damage in a data directory.
#[derive(Debug, Error)]
pub enum Damage {
    /// RocksDB fails to open the store.
    #[error("RocksDB cannot open it")]
    Engine(#[source] rocksdb::Error),
    /// The WAL is corrupt before its end.
    #[error("the write-ahead log is corrupt before its end")]
    Wal(#[source] WalDamage),
    /// RocksDB's manifest has lost durable records, or is another manifest.
    #[error("the list of table files has lost records")]
    Manifest(#[source] WalDamage),
    /// An earlier run detected that the directory lacks acknowledged writes.
    #[error("it was found to be an old copy, or to have lost writes")]
    Outdated,
    /// A stored value is invalid.
    #[error(transparent)]
    Value(StorageError),
}

/// Why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The directory is already open, in this or another process.
    #[error("data directory {path} is in use by another process")]
    Locked { path: PathBuf },
    /// The directory contains files that do not belong to a node.
    #[error(
        "data directory {path} is not empty and is not a ringkv data directory (it contains \
         `{found}`): use the node's own data directory, or a new, empty one"
    )]
    Foreign {
        path: PathBuf,
        /// One of the foreign files.
        found: String,
    },
    /// The directory belongs to a node, but holds no identity.
    #[error(
        "data directory {path} holds no node identity: its first start was interrupted, or files \
         are missing. Start the node with a new, empty data directory. If a node ever ran from \
         this one, then replace the old node with `kvctl replace`"
    )]
    Unfinished { path: PathBuf },
    /// The cluster's feature level is newer than this binary supports.
    #[error(
        "data directory {path} belongs to a cluster that was upgraded: start the node with a newer version"
    )]
    NewerLevel {
        path: PathBuf,
        #[source]
        source: UnsupportedLevel,
    },
    /// The cluster places keys with a different hash, so this binary would look for some keys in
    /// the wrong partition.
    #[error(
        "data directory {path} belongs to a cluster that was created by another version of ringkv: \
         stop all nodes, run `kvnode backup --to DIR DATA_DIR...` on their data directories, and restore that \
         backup into a new cluster with `kvctl restore DIR`"
    )]
    OtherHash {
        path: PathBuf,
        #[source]
        source: SnapshotError,
    },
    /// The store is damaged. It is not repaired, because acknowledged writes or votes may be lost.
    #[error(
        "data directory {path} is damaged and cannot be repaired in place, because it may have \
         lost acknowledged writes or votes. Keep it, start the node with a new, empty data \
         directory (it gets a new identity) and replace the old node with `kvctl replace`"
    )]
    Damaged {
        path: PathBuf,
        #[source]
        source: Damage,
    },
    /// RocksDB failed to open for a reason unrelated to the data: no space, permissions or file
    /// descriptors. A restart may succeed.
    #[error("the store in data directory {path} could not be opened; its data was not touched")]
    Unavailable {
        path: PathBuf,
        #[source]
        source: rocksdb::Error,
    },
    /// An OS call failed.
    #[error("{what} {path}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl OpenError {
    /// Returns whether the disk is full.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        is_out_of_space(self)
    }

    /// Returns whether the store's files are damaged or unreadable, so that only a new store helps. An
    /// outdated store is intact.
    #[must_use]
    pub fn is_corrupt_store(&self) -> bool {
        match self {
            Self::Damaged { source, .. } => !matches!(source, Damage::Outdated),
            Self::Unfinished { .. } => true,
            Self::Unavailable { source, .. } => {
                let message = without_store_paths(&chain(source));
                message.contains("read") && Cause::of_message(&message) == Cause::Media
            }
            Self::Io { what, source, .. } => {
                what.contains("read") && Cause::of_io(source) == Cause::Media
            }
            Self::Locked { .. }
            | Self::Foreign { .. }
            | Self::NewerLevel { .. }
            | Self::OtherHash { .. } => false,
        }
    }

    /// Replaces a held path with the configured one.
    pub(super) fn with_real_path(mut self) -> Self {
        let (Self::Locked { path }
        | Self::Foreign { path, .. }
        | Self::Unfinished { path }
        | Self::NewerLevel { path, .. }
        | Self::OtherHash { path, .. }
        | Self::Damaged { path, .. }
        | Self::Unavailable { path, .. }
        | Self::Io { path, .. }) = &mut self;
        *path = with_real_paths(&path.to_string_lossy()).into();
        self
    }

    /// Classifies a storage error that occurred while opening the directory at `path`.
    pub(super) fn from_storage_error(path: &Path, error: StorageError) -> Self {
        let path = path.to_owned();
        match error {
            StorageError::Value {
                source: ValueError::Decode(DecodeError::Ring(source)), ..
            } => Self::OtherHash { path, source },
            StorageError::Value {
                source: ValueError::Decode(DecodeError::Level(source)), ..
            } => Self::NewerLevel { path, source },
            StorageError::Engine { source, .. } if !is_data_error(&source) => {
                Self::Unavailable { path, source }
            }
            StorageError::Mark { source } => {
                Self::Io { what: "raising the feature level of data directory", path, source }
            }
            error => Self::Damaged { path, source: Damage::Value(error) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_whose_level_cannot_be_raised_is_intact() {
        let error = StorageError::Mark { source: io::ErrorKind::StorageFull.into() };
        let error = OpenError::from_storage_error(Path::new("data"), error);
        assert!(matches!(error, OpenError::Io { .. }), "{error}");
        assert!(!error.is_corrupt_store());
    }
}
