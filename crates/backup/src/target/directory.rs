//! A target in the file system. Each file is synced before it is renamed into place.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kvapi::ErrorKind;

use super::TargetFile;
use crate::Error;

/// The subdirectory in which files are written before they are renamed into place.
const UNFINISHED: &str = "unfinished";
/// A file that reserves disk space. A prune must write a lock before it can delete backups, so it
/// deletes this file first in case the disk is full.
pub(super) const RESERVE: &str = "reserve";
const RESERVE_BYTES: usize = 64 << 10;

/// A directory that stores backups. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Directory {
    directory: Arc<PathBuf>,
}

impl Directory {
    /// Opens an existing directory.
    pub fn open(directory: &Path) -> Result<Self, Error> {
        let target = Self { directory: Arc::new(directory.to_owned()) };
        match directory.is_dir() {
            true => Ok(target),
            false => {
                Err(Error::new(ErrorKind::NotFound, format!("directory {target} does not exist")))
            }
        }
    }

    /// Opens a directory, and creates it and its reserve file if they are missing.
    pub fn open_or_create(directory: &Path) -> Result<Self, Error> {
        fs::create_dir_all(directory).map_err(|error| {
            Error::other(format!("cannot create {}: {error}", directory.display()))
        })?;
        if !directory.join(RESERVE).exists() {
            // If this fails, the backup fails too and reports the cause.
            let _ = fs::write(directory.join(RESERVE), vec![1; RESERVE_BYTES]);
        }
        Self::open(directory)
    }

    pub(super) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        let path = self.directory.join(name);
        let read = blocking(move || match fs::read(path) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        });
        read.await.map_err(|error| self.error("read", name, &error))
    }

    pub(super) async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        self.store(name, bytes, |from, to| fs::rename(from, to).map(|()| true)).await.map(drop)
    }

    pub(super) async fn create(&self, name: &str, bytes: Bytes) -> Result<bool, Error> {
        self.store(name, bytes, |from, to| match fs::hard_link(from, to) {
            Ok(()) => fs::remove_file(from).map(|()| true),
            Err(_) if to.exists() => fs::remove_file(from).map(|()| false),
            // The file system has no hard links.
            Err(_) => fs::rename(from, to).map(|()| true),
        })
        .await
    }

    /// Writes a temporary file, and lets `install` move it into place.
    async fn store(
        &self,
        name: &str,
        bytes: Bytes,
        install: fn(&Path, &Path) -> io::Result<bool>,
    ) -> Result<bool, Error> {
        let unfinished = self.directory.join(UNFINISHED);
        // Processes on different machines, or in different containers, can have the same ID.
        let temporary = unfinished.join(format!("{:032x}", rand::random::<u128>()));
        let (path, directory) = (self.directory.join(name), Arc::clone(&self.directory));
        let written = blocking(move || {
            fs::create_dir_all(&unfinished)?;
            let written = File::create(&temporary).and_then(|mut file| {
                file.write_all(&bytes)?;
                file.sync_all()
            });
            if let Err(error) = written {
                // Free the space of the partial file, because the disk may be full.
                let _ = fs::remove_file(&temporary);
                return Err(error);
            }
            let parent = path.parent().expect("the path is inside the target directory");
            if !parent.is_dir() {
                fs::create_dir_all(parent)?;
                // Sync the ancestors, which hold the entries of the new directories.
                let above = parent.ancestors().skip(1);
                above.take_while(|it| it.starts_with(&*directory)).try_for_each(sync_directory)?;
            }
            let is_installed = install(&temporary, &path)?;
            sync_directory(parent).map(|()| is_installed)
        });
        written.await.map_err(|error| self.error("write", name, &error))
    }

    pub(super) async fn list(&self, directory: &str) -> Result<Vec<TargetFile>, Error> {
        let path = self.directory.join(directory);
        let listed = blocking(move || {
            let mut files = Vec::new();
            list_into(&path, &mut files)?;
            Ok(files)
        });
        listed.await.map_err(|error| self.error("list", directory, &error))
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), Error> {
        let path = self.directory.join(name);
        let deleted = blocking(move || match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        });
        deleted.await.map_err(|error| self.error("delete", name, &error))
    }

    pub(super) async fn delete_unfinished(&self) -> Result<(), Error> {
        for file in self.list(UNFINISHED).await? {
            self.delete(&format!("{UNFINISHED}/{}", file.name)).await?;
        }
        Ok(())
    }

    fn error(&self, what: &str, name: &str, error: &io::Error) -> Error {
        let failed = Error::other(format!("cannot {what} {self}/{name}: {error}"));
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => failed.with_hint(
                "free disk space, for example with `kvctl backup prune`, and run the command \
                 again; it reuses the chunks already written",
            ),
            _ => failed,
        }
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.directory.display(), formatter)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|interrupted| Err(io::Error::other(interrupted)))
}

fn list_into(directory: &Path, files: &mut Vec<TargetFile>) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => list_into(&entry.path(), files)?,
            Ok(metadata) => {
                let name = entry.file_name().to_string_lossy().into_owned();
                let modified =
                    metadata.modified()?.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
                let modified_ms = u64::try_from(modified.as_millis()).unwrap_or(u64::MAX);
                files.push(TargetFile { name, bytes: metadata.len(), modified_ms });
            }
            // The file was deleted after it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_is_written_read_listed_and_deleted() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(
            Directory::open(&directory.path().join("no")).unwrap_err().kind,
            ErrorKind::NotFound
        );
        let target = Directory::open_or_create(&directory.path().join("new/one")).unwrap();
        assert_eq!(target.list("a").await.unwrap(), []);
        target.write("a/b/c", Bytes::from_static(b"old")).await.unwrap();
        target.write("a/b/c", Bytes::from_static(b"news")).await.unwrap();
        assert!(!target.create("a/b/c", Bytes::from_static(b"late")).await.unwrap());
        assert!(target.create("d", Bytes::new()).await.unwrap());
        assert_eq!(target.read("a/b/c").await.unwrap(), Some(Bytes::from_static(b"news")));
        let listed = target.list("a").await.unwrap();
        let listed: Vec<_> = listed.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
        assert_eq!(listed, [("c", 4)]);
        assert_eq!(target.list(UNFINISHED).await.unwrap(), []);
        target.delete("a/b/c").await.unwrap();
        target.delete("a/b/c").await.unwrap();
        assert_eq!(target.read("a/b/c").await.unwrap(), None);
    }
}
