//! Why the store could not answer, and why it did not open.

use std::io;
use std::path::{Path, PathBuf};

use kvcore::codec::DecodeError;
use kvcore::level::UnsupportedLevel;
use kvcore::partition::RecordError;
use kvcore::storage::StoreError;
use placement::SnapshotError;
use rocksdb::ErrorKind;
use thiserror::Error;

use super::keys::{self, Family};
use super::wal::WalDamage;

/// Why stored bytes are not what their key says.
#[derive(Debug, Error)]
pub enum ValueError {
    /// They do not decode.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// They are no record.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// They decode, but contradict what else is stored.
    #[error("{0}")]
    Contradiction(String),
}

/// A read or write of the store failed. Nothing is guessed: the caller gets this, never a wrong value.
#[derive(Debug, Error)]
pub enum StorageError {
    /// RocksDB failed; a checksum that does not match is one of its errors.
    #[error("{what}: the storage engine failed")]
    Engine {
        /// What was being done.
        what: &'static str,
        /// RocksDB's own words.
        #[source]
        source: rocksdb::Error,
    },
    /// The data directory's mark cannot be written.
    #[error("marking the data directory")]
    Mark {
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The stored bytes are damaged, or were written by a newer binary.
    #[error("bad value in column family {family} under key {key}")]
    Value {
        /// The column family.
        family: Family,
        /// The key, in hexadecimal.
        key: String,
        /// What is wrong with the value.
        #[source]
        source: ValueError,
    },
}

impl StorageError {
    /// An error of RocksDB's while doing `what`.
    pub(super) fn engine(what: &'static str) -> impl FnOnce(rocksdb::Error) -> Self {
        move |source| Self::Engine { what, source }
    }

    /// A bad value under a key.
    pub(super) fn value(family: Family, key: &[u8], source: impl Into<ValueError>) -> Self {
        Self::Value { family, key: keys::hex(key), source: source.into() }
    }

    /// Whether the disk has no room.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        is_out_of_space(self)
    }

    /// Whether a read gave up at its deadline. Nothing is wrong with the data then.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::Engine { source, .. } if source.kind() == ErrorKind::TimedOut)
    }

    /// Whether RocksDB refuses because the log could not be written before, by another thread.
    pub(super) fn is_of_an_earlier_one(&self) -> bool {
        chain(self).contains("Writer has previous error")
    }

    /// Whether RocksDB could not sync its manifest.
    pub(super) fn is_of_a_manifest_sync(&self) -> bool {
        chain(self).split_once("sync: ").is_some_and(|(_, file)| file.contains("/MANIFEST-"))
    }

    /// A value that contradicts what else is stored.
    pub(super) fn contradiction(family: Family, key: &[u8], what: String) -> Self {
        Self::value(family, key, ValueError::Contradiction(what))
    }

    /// The error as the core knows it.
    pub(super) fn into_store_error(self, what: &'static str) -> StoreError {
        StoreError { what, reason: chain(&self) }
    }
}

/// An error and its sources, on one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text.push_str(": ");
        text.push_str(&error.to_string());
        source = error.source();
    }
    text
}

/// RocksDB has the system's words for it, and no kind.
fn is_out_of_space(error: &dyn std::error::Error) -> bool {
    chain(error).contains("No space left on device")
}

/// Whether RocksDB refuses because of what it found: damage, or a file that is gone. All other errors
/// of the operating system say nothing of the data.
pub(super) fn is_in_the_data(error: &rocksdb::Error) -> bool {
    error.kind() != ErrorKind::IOError || error.as_ref().contains("No such file")
}

/// What is damaged in a data directory.
#[derive(Debug, Error)]
pub enum Damage {
    /// RocksDB refuses to open.
    #[error("RocksDB cannot open it")]
    Engine(#[source] rocksdb::Error),
    /// The write-ahead log is broken before its end.
    #[error("the write-ahead log is corrupt before its end")]
    Wal(#[source] WalDamage),
    /// RocksDB's manifest lacks something that was durable.
    #[error("the list of table files has lost records")]
    Manifest(#[source] WalDamage),
    /// An earlier run found that it lacks confirmed writes.
    #[error("it was found to be an old copy, or to have lost writes")]
    Outdated,
    /// A value is bad.
    #[error(transparent)]
    Value(StorageError),
}

/// Why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Another process, or this one, has it open.
    #[error("data directory {path} is in use by another process")]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// There are files in it that are not a node's.
    #[error(
        "data directory {path} is not empty and is not a ringkv data directory (it contains \
         `{found}`): use the node's own data directory, or a new, empty one"
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// One of the files.
        found: String,
    },
    /// It is a node's, but without an identity.
    #[error(
        "data directory {path} holds no node identity: its first start was interrupted, or files \
         are missing. Start the node with a new, empty data directory. If a node ever ran from \
         this one, then replace the old node with `kvctl replace`"
    )]
    Unfinished {
        /// The directory.
        path: PathBuf,
    },
    /// The feature level of its cluster is newer than this program.
    #[error(
        "data directory {path} belongs to a cluster that was upgraded: start the node with a newer version"
    )]
    NewerLevel {
        /// The directory.
        path: PathBuf,
        /// Names the levels.
        #[source]
        source: UnsupportedLevel,
    },
    /// Its cluster places keys by another hash: this binary would look for some in the wrong partition.
    #[error(
        "data directory {path} belongs to a cluster that was created by another version of ringkv: \
         stop all nodes, run `kvnode backup --to DIR DATA_DIR...` on their data directories, and restore that \
         backup into a new cluster with `kvctl restore DIR`"
    )]
    OtherHash {
        /// The directory.
        path: PathBuf,
        /// Names both hashes.
        #[source]
        source: SnapshotError,
    },
    /// It does not open, and is not mended: what was promised from it may be gone.
    #[error(
        "data directory {path} is damaged and cannot be repaired in place, because it may have \
         lost acknowledged writes or votes. Keep it, start the node with a new, empty data \
         directory (it gets a new identity) and replace the old node with `kvctl replace`"
    )]
    Damaged {
        /// The directory.
        path: PathBuf,
        /// What is damaged.
        #[source]
        source: Damage,
    },
    /// RocksDB could not open it for a reason that is not in the data: no room, no permission, no
    /// file descriptors. Starting again may succeed.
    #[error("the store in data directory {path} could not be opened; its data was not touched")]
    Unavailable {
        /// The directory.
        path: PathBuf,
        /// RocksDB's own words.
        #[source]
        source: rocksdb::Error,
    },
    /// The operating system refused.
    #[error("{what} {path}")]
    Io {
        /// What was being done.
        what: &'static str,
        /// To which file or directory.
        path: PathBuf,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
}

impl OpenError {
    /// Whether the disk has no room.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        is_out_of_space(self)
    }

    /// Why a value keeps a data directory from being used.
    pub(super) fn of_value(path: &Path, error: StorageError) -> Self {
        let path = path.to_owned();
        match error {
            StorageError::Value {
                source: ValueError::Decode(DecodeError::Ring(source)), ..
            } => Self::OtherHash { path, source },
            StorageError::Value {
                source: ValueError::Decode(DecodeError::Level(source)), ..
            } => Self::NewerLevel { path, source },
            StorageError::Engine { source, .. } if !is_in_the_data(&source) => {
                Self::Unavailable { path, source }
            }
            error => Self::Damaged { path, source: Damage::Value(error) },
        }
    }
}
