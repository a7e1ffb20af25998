//! Where backups are kept: a folder, or a bucket of object storage. A file is there as a whole and durably, or not at all.

use std::fmt;
use std::path::Path;

use bytes::Bytes;

#[cfg(feature = "s3")]
use super::bucket::Bucket;
use super::folder::{Folder, RESERVE};
use crate::exit::Failure;

/// A place with backups. Cheap to clone.
#[derive(Clone, Debug)]
pub enum Target {
    /// In the file system.
    Folder(Folder),
    /// In S3, or a service with its API.
    #[cfg(feature = "s3")]
    Bucket(Bucket),
}

/// A file of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetFile {
    /// Its name, without the folder.
    pub name: String,
    /// Its length.
    pub bytes: u64,
}

impl Target {
    /// An existing folder, or `s3://BUCKET/PREFIX`.
    pub fn open(location: &Path) -> Result<Self, Failure> {
        Self::remote(location).unwrap_or_else(|| Folder::open(location).map(Self::Folder))
    }

    /// The same; a folder that is missing is made.
    pub fn open_or_make(location: &Path) -> Result<Self, Failure> {
        Self::remote(location).unwrap_or_else(|| Folder::open_or_make(location).map(Self::Folder))
    }

    /// None unless it is a URL. No URL is taken for a folder: its backups would stay on this machine, and nobody would know.
    fn remote(location: &Path) -> Option<Result<Self, Failure>> {
        let (scheme, rest) =
            location.to_str()?.split_once(":/").filter(|(scheme, _)| !scheme.contains('/'))?;
        Some(match (scheme, rest.strip_prefix('/')) {
            #[cfg(feature = "s3")]
            ("s3", Some(rest)) => Bucket::open(rest).map(Self::Bucket),
            #[cfg(not(feature = "s3"))]
            ("s3", Some(_)) => Err(Failure::usage("this kvctl was built without the `s3` feature")),
            _ => Err(Failure::usage(format!("unsupported backup location {}", location.display()))
                .with_hint("specify a directory or s3://BUCKET/PREFIX")),
        })
    }

    /// A file; none if it is not there.
    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, Failure> {
        match self {
            Self::Folder(folder) => folder.read(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.read(name).await,
        }
    }

    /// Stores a file. Once this returns, it survives a power failure.
    pub async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Failure> {
        match self {
            Self::Folder(folder) => folder.write(name, bytes).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.write(name, bytes).await,
        }
    }

    /// The files in a folder and in those below.
    pub async fn list(&self, name: &str) -> Result<Vec<TargetFile>, Failure> {
        match self {
            Self::Folder(folder) => folder.list(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.list(name).await,
        }
    }

    /// Deletes a file, if it is there.
    pub async fn delete(&self, name: &str) -> Result<(), Failure> {
        match self {
            Self::Folder(folder) => folder.delete(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.delete(name).await,
        }
    }

    /// Makes room for a note, also on a full disk.
    pub async fn make_room(&self) -> Result<(), Failure> {
        self.delete(RESERVE).await
    }

    /// Deletes what processes left that were killed while they wrote. None may be at work.
    pub async fn delete_unfinished(&self) -> Result<(), Failure> {
        match self {
            Self::Folder(folder) => folder.delete_unfinished().await,
            // An object is stored by one request, which leaves nothing if it breaks off.
            #[cfg(feature = "s3")]
            Self::Bucket(_) => Ok(()),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(folder) => folder.fmt(formatter),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn no_url_is_taken_for_a_folder() {
        for url in [
            "gs://bucket/prefix",
            "https://example.org",
            "s3://",
            "s3:/bucket",
            "s3://bucket/a/../b",
        ] {
            assert_eq!(Target::open_or_make(url.as_ref()).unwrap_err().exit, Exit::Usage, "{url}");
        }
    }
}
