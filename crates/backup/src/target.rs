//! The storage for backups: a directory or an S3 bucket. Writes are atomic and durable. Encryption is transparent: callers
//! see the same paths, contents and sizes with and without it.

#[cfg(feature = "s3")]
mod bucket;
mod directory;
mod keys;
mod store;

use std::fmt;
use std::path::Path;

use backup_format::Naming;
use backup_format::encryption::{Cipher, OVERHEAD_BYTES, OperatorKey, ROOT};
use backup_format::layout::MANIFESTS;
use bytes::Bytes;

use crate::Error;
use crate::error::TargetFault;
use directory::Directory;
pub use keys::KeySlot;
use store::Store;

/// A location that stores backups. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Target {
    store: Store,
    cipher: Option<Cipher>,
    key: Option<OperatorKey>,
}

/// A file in a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetFile {
    /// The file name, without its directory.
    pub name: String,
    pub bytes: u64,
    /// When the file was last written, in Unix milliseconds by the target's clock.
    pub modified_ms: u64,
}

/// The direct children of a directory.
#[derive(Debug, Default)]
pub struct Children {
    pub files: Vec<TargetFile>,
    pub directories: Vec<String>,
}

/// What to do if a file system or service cannot check atomically that a new file does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Atomicity {
    /// Fail.
    Required,
    /// Write the file, so that two concurrent calls may both succeed.
    BestEffort,
}

impl Target {
    /// Opens an existing directory, or `s3://BUCKET/PREFIX`. A key is required if, and only if, the target is encrypted.
    pub async fn open(location: &Path, key: Option<&OperatorKey>) -> Result<Self, Error> {
        Self::unlock(Store::open(location)?, key).await
    }

    /// Like [`Target::open`], but creates a missing directory.
    pub async fn open_or_create(location: &Path, key: Option<&OperatorKey>) -> Result<Self, Error> {
        Self::unlock(Store::open_or_create(location)?, key).await
    }

    pub(crate) fn naming(&self) -> Naming {
        self.cipher.as_ref().map_or(Naming::PLAIN, Cipher::naming)
    }

    /// Returns where a file is really stored.
    pub(crate) fn path(&self, name: &str) -> String {
        if self.cipher.is_some() { format!("{ROOT}/{name}") } else { name.to_owned() }
    }

    /// Reads a file. Returns `None` if it does not exist.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        let path = self.path(name);
        match (self.store.read(&path).await?, &self.cipher) {
            (Some(file), Some(cipher)) => {
                cipher.decrypt(name, file.into()).map(Some).map_err(|error| Error {
                    target_fault: Some(TargetFault::File),
                    ..Error::other(format!("cannot decrypt {self}/{path}: {error}"))
                })
            }
            (file, _) => Ok(file),
        }
    }

    /// Like [`Target::read`], but returns the inner error if the target works and only this file is unreadable.
    pub(crate) async fn try_read(&self, name: &str) -> Result<Result<Option<Bytes>, Error>, Error> {
        let attempt = || async {
            match self.read(name).await {
                Err(error)
                    if matches!(
                        error.target_fault,
                        Some(TargetFault::File | TargetFault::Denied)
                    ) =>
                {
                    self.list(MANIFESTS).await.map(|_| Err(error))
                }
                read => read.map(Ok),
            }
        };
        match attempt().await? {
            Ok(bytes) => Ok(Ok(bytes)),
            Err(_) => attempt().await,
        }
    }

    /// Returns when a file was last written, or `None` if it does not exist.
    pub(crate) async fn modified_ms(&self, name: &str) -> Result<Option<u64>, Error> {
        self.store.modified_ms(&self.path(name)).await
    }

    /// Writes a file. Once this returns, the file survives a power failure.
    pub(crate) async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        self.store.write(&self.path(name), self.encrypt(name, bytes)).await
    }

    /// Like [`Target::write`], but returns false if the file exists.
    pub(crate) async fn create(
        &self,
        name: &str,
        bytes: Bytes,
        atomicity: Atomicity,
    ) -> Result<bool, Error> {
        self.store.create(&self.path(name), self.encrypt(name, bytes), atomicity).await
    }

    /// Returns false if two concurrent calls of [`Target::create`] may both succeed, even with [`Atomicity::Required`].
    pub(crate) async fn creates_atomically(&self) -> Result<bool, Error> {
        let probe = format!("{}/{:032x}", directory::UNFINISHED, rand::random::<u128>());
        self.store.creates_atomically(&self.path(&probe)).await
    }

    /// Empty files are marks, which are never read and must fit on a full disk.
    fn encrypt(&self, name: &str, bytes: Bytes) -> Bytes {
        self.cipher
            .as_ref()
            .filter(|_| !bytes.is_empty())
            .map(|it| it.encrypt(name, &bytes))
            .unwrap_or(bytes)
    }

    /// Lists the files in a directory, without those in its subdirectories.
    pub(crate) async fn list(&self, name: &str) -> Result<Vec<TargetFile>, Error> {
        Ok(self.children(name).await?.files)
    }

    pub(crate) async fn children(&self, name: &str) -> Result<Children, Error> {
        let mut children = self.store.children(&self.path(name)).await?;
        if self.cipher.is_some() {
            children
                .files
                .iter_mut()
                .for_each(|it| it.bytes = it.bytes.saturating_sub(OVERHEAD_BYTES as u64));
        }
        Ok(children)
    }

    /// Deletes a file, if it exists.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        self.delete_all(vec![name.to_owned()]).await
    }

    /// Deletes the files that exist, durably.
    pub(crate) async fn delete_all(&self, names: Vec<String>) -> Result<(), Error> {
        self.store.delete_all(names.iter().map(|it| self.path(it)).collect()).await
    }

    /// Only a directory has modes, temporary files and a reserve.
    pub(crate) fn as_directory(&self) -> Option<&Directory> {
        self.store.as_directory()
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(formatter)
    }
}
