//! A directory or a bucket, without encryption. [`Target`](super::Target) documents the operations.

use std::fmt;
use std::path::Path;

use bytes::Bytes;

#[cfg(feature = "s3")]
use super::bucket::Bucket;
use super::directory::Directory;
use super::{Atomicity, Children};
use crate::Error;

#[derive(Clone, Debug)]
pub(super) enum Store {
    Directory(Directory),
    #[cfg(feature = "s3")]
    Bucket(Bucket),
}

impl Store {
    pub fn open(location: &Path) -> Result<Self, Error> {
        Self::remote(location).unwrap_or_else(|| Directory::open(location).map(Self::Directory))
    }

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

    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Directory(directory) => directory.read(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.read(name).await,
        }
    }

    pub async fn modified_ms(&self, name: &str) -> Result<Option<u64>, Error> {
        match self {
            Self::Directory(directory) => directory.modified_ms(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.modified_ms(name).await,
        }
    }

    pub async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.write(name, bytes).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.write(name, bytes).await,
        }
    }

    pub async fn create(
        &self,
        name: &str,
        bytes: Bytes,
        atomicity: Atomicity,
    ) -> Result<bool, Error> {
        match self {
            Self::Directory(directory) => directory.create(name, bytes, atomicity).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.create(name, bytes, atomicity).await,
        }
    }

    #[cfg_attr(not(feature = "s3"), expect(unused_variables, reason = "only a bucket is probed"))]
    pub async fn creates_atomically(&self, probe: &str) -> Result<bool, Error> {
        match self {
            // A file system that cannot do that returns an error.
            Self::Directory(_) => Ok(true),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.has_conditional_writes(probe).await,
        }
    }

    pub async fn children(&self, name: &str) -> Result<Children, Error> {
        match self {
            Self::Directory(directory) => directory.children(name).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.children(name).await,
        }
    }

    pub async fn delete_all(&self, names: Vec<String>) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.delete_all(names).await,
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.delete_all(&names).await,
        }
    }

    pub fn as_directory(&self) -> Option<&Directory> {
        match self {
            Self::Directory(directory) => Some(directory),
            #[cfg(feature = "s3")]
            Self::Bucket(_) => None,
        }
    }
}

impl fmt::Display for Store {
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
                Store::open_or_create(url.as_ref()).unwrap_err().kind,
                ErrorKind::Invalid,
                "{url}"
            );
        }
    }
}
