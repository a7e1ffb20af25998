//! The storage for backups: a directory or an S3 bucket. Writes are atomic and durable.

#[cfg(feature = "s3")]
mod bucket;
mod directory;

use std::fmt;
use std::path::Path;

use backup_format::layout::MANIFESTS;
use bytes::Bytes;

use crate::Error;
use crate::error::TargetFault;
#[cfg(feature = "s3")]
use bucket::Bucket;
use directory::Directory;

/// A location that stores backups. Cheap to clone.
#[derive(Clone, Debug)]
pub enum Target {
    /// A directory in the file system.
    Directory(Directory),
    /// A bucket in S3 or a compatible service.
    #[cfg(feature = "s3")]
    Bucket(Bucket),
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

impl Target {
    /// Opens an existing directory, or `s3://BUCKET/PREFIX`.
    pub fn open(location: &Path) -> Result<Self, Error> {
        Self::remote(location).unwrap_or_else(|| Directory::open(location).map(Self::Directory))
    }

    /// Like [`Target::open`], but creates a missing directory.
    pub fn open_or_create(location: &Path) -> Result<Self, Error> {
        Self::remote(location)
            .unwrap_or_else(|| Directory::open_or_create(location).map(Self::Directory))
    }

    /// Opens a URL, or returns `None` if the location is not a URL. An unsupported URL is an error:
    /// treating it as a directory would silently leave the backups on this machine.
    fn remote(location: &Path) -> Option<Result<Self, Error>> {
        let (scheme, rest) =
            location.to_str()?.split_once(":/").filter(|(scheme, _)| !scheme.contains('/'))?;
        Some(match (scheme, rest.strip_prefix('/')) {
            #[cfg(feature = "s3")]
            ("s3", Some(rest)) => Bucket::open(rest).map(Self::Bucket),
            #[cfg(not(feature = "s3"))]
            ("s3", Some(_)) => Err(Error::invalid("this kvctl was built without the `s3` feature")),
            _ => Err(Error::invalid(format!("unsupported backup location {}", location.display()))
                .with_hint("specify a directory or s3://BUCKET/PREFIX")),
        })
    }

    /// Reads a file. Returns `None` if it does not exist.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Directory(directory) => directory.read(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.read(name).await,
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
        match self {
            Self::Directory(directory) => directory.modified_ms(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.modified_ms(name).await,
        }
    }

    /// Writes a file. Once this returns, the file survives a power failure.
    pub(crate) async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.write(name, bytes).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.write(name, bytes).await,
        }
    }

    /// Like [`Target::write`], but returns false if the file exists. Some file systems and services
    /// cannot check that atomically, so two concurrent calls may both succeed.
    pub(crate) async fn create(&self, name: &str, bytes: Bytes) -> Result<bool, Error> {
        match self {
            Self::Directory(directory) => directory.create(name, bytes).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.create(name, bytes).await,
        }
    }

    /// Lists the files in a directory, without those in its subdirectories.
    pub(crate) async fn list(&self, name: &str) -> Result<Vec<TargetFile>, Error> {
        Ok(self.children(name).await?.files)
    }

    pub(crate) async fn children(&self, name: &str) -> Result<Children, Error> {
        match self {
            Self::Directory(directory) => directory.children(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.children(name).await,
        }
    }

    /// Deletes a file, if it exists.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        self.delete_all(vec![name.to_owned()]).await
    }

    /// Deletes the files that exist, durably.
    pub(crate) async fn delete_all(&self, names: Vec<String>) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.delete_all(names).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.delete_all(&names).await,
        }
    }

    /// Only a directory has modes, temporary files and a reserve.
    pub(crate) fn as_directory(&self) -> Option<&Directory> {
        match self {
            Self::Directory(directory) => Some(directory),
            #[cfg(feature = "s3")]
            Self::Bucket(_) => None,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(directory) => directory.fmt(formatter),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvapi::ErrorKind;

    #[test]
    fn a_url_is_never_treated_as_a_directory() {
        for url in [
            "gs://bucket/prefix",
            "https://example.org",
            "s3://",
            "s3:/bucket",
            "s3://bucket/a/../b",
        ] {
            assert_eq!(
                Target::open_or_create(url.as_ref()).unwrap_err().kind,
                ErrorKind::Invalid,
                "{url}"
            );
        }
    }
}
