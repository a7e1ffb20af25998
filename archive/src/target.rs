//! The storage for backups: a directory or an S3 bucket. Writes are atomic and durable.

#[cfg(feature = "s3")]
mod bucket;
mod directory;

use std::fmt;
use std::path::Path;

use bytes::Bytes;

use crate::Error;
#[cfg(feature = "s3")]
use bucket::Bucket;
use directory::{Directory, RESERVE};

/// A place with backups. Cheap to clone.
#[derive(Clone, Debug)]
pub enum Target {
    /// In the file system.
    Directory(Directory),
    /// In S3, or a service with its API.
    #[cfg(feature = "s3")]
    Bucket(Bucket),
}

/// A file of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetFile {
    /// Its name, without the directory.
    pub name: String,
    /// Its length.
    pub bytes: u64,
}

impl Target {
    /// An existing directory, or `s3://BUCKET/PREFIX`.
    pub fn open(location: &Path) -> Result<Self, Error> {
        Self::remote(location).unwrap_or_else(|| Directory::open(location).map(Self::Directory))
    }

    /// The same; a directory that is missing is made.
    pub fn open_or_create(location: &Path) -> Result<Self, Error> {
        Self::remote(location)
            .unwrap_or_else(|| Directory::open_or_create(location).map(Self::Directory))
    }

    /// None unless it is a URL. No URL is taken for a directory: its backups would stay on this machine, and nobody would know.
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

    /// A file; none if it is not there.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Directory(directory) => directory.read(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.read(name).await,
        }
    }

    /// Stores a file. Once this returns, it survives a power failure.
    pub(crate) async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.write(name, bytes).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.write(name, bytes).await,
        }
    }

    /// The files in a directory and in those below.
    pub(crate) async fn list(&self, name: &str) -> Result<Vec<TargetFile>, Error> {
        match self {
            Self::Directory(directory) => directory.list(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.list(name).await,
        }
    }

    /// Deletes a file, if it is there.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.delete(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.delete(name).await,
        }
    }

    /// Makes room for a lock, also on a full disk.
    pub(crate) async fn free_reserve(&self) -> Result<(), Error> {
        self.delete(RESERVE).await
    }

    /// Deletes what processes left that were killed while they wrote. None may be at work.
    pub(crate) async fn delete_unfinished(&self) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.delete_unfinished().await,
            // An object is stored by one request, which leaves nothing if it breaks off.
            #[cfg(feature = "s3")]
            Self::Bucket(_) => Ok(()),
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
    fn no_url_is_taken_for_a_directory() {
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
