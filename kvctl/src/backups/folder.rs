//! Backups in the file system. A file gets its name once it is durable.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::target::TargetFile;
use crate::exit::{Exit, Failure};

/// Where files are written before they get their names.
const UNFINISHED: &str = "unfinished";
/// A file that gives way when the disk is full: backups cannot be deleted without leaving a note first.
pub(super) const RESERVE: &str = "reserve";
const RESERVE_BYTES: usize = 64 << 10;

/// A folder with backups. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Folder {
    folder: Arc<PathBuf>,
    last_file: Arc<AtomicU64>,
}

impl Folder {
    /// An existing folder.
    pub fn open(folder: &Path) -> Result<Self, Failure> {
        let target = Self { folder: Arc::new(folder.to_owned()), last_file: Arc::default() };
        match folder.is_dir() {
            true => Ok(target),
            false => {
                Err(Failure::new(Exit::NotFound, format!("directory {target} does not exist")))
            }
        }
    }

    /// The same; a folder that is missing is made.
    pub fn open_or_make(folder: &Path) -> Result<Self, Failure> {
        fs::create_dir_all(folder).map_err(|error| {
            Failure::new(Exit::CheckFailed, format!("cannot create {}: {error}", folder.display()))
        })?;
        if !folder.join(RESERVE).exists() {
            // Where that fails, so will the backup, and it says why.
            let _ = fs::write(folder.join(RESERVE), vec![1; RESERVE_BYTES]);
        }
        Self::open(folder)
    }

    pub(super) async fn read(&self, name: &str) -> Result<Option<Bytes>, Failure> {
        let path = self.folder.join(name);
        let read = blocking(move || match fs::read(path) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        });
        read.await.map_err(|error| self.failure("read", name, &error))
    }

    pub(super) async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Failure> {
        let number = self.last_file.fetch_add(1, Ordering::Relaxed);
        let unfinished = self.folder.join(UNFINISHED);
        let temporary = unfinished.join(format!("{}-{number}", std::process::id()));
        let (path, folder) = (self.folder.join(name), Arc::clone(&self.folder));
        let written = blocking(move || {
            fs::create_dir_all(&unfinished)?;
            let written = File::create(&temporary).and_then(|mut file| {
                file.write_all(&bytes)?;
                file.sync_all()
            });
            if let Err(error) = written {
                // What it took may be what is missing.
                let _ = fs::remove_file(&temporary);
                return Err(error);
            }
            let parent = path.parent().expect("it is in the folder");
            if !parent.is_dir() {
                fs::create_dir_all(parent)?;
                // Each new folder is an entry of the one above.
                let above = parent.ancestors().skip(1);
                above.take_while(|it| it.starts_with(&*folder)).try_for_each(sync_folder)?;
            }
            fs::rename(&temporary, &path)?;
            sync_folder(parent)
        });
        written.await.map_err(|error| self.failure("write", name, &error))
    }

    pub(super) async fn list(&self, folder: &str) -> Result<Vec<TargetFile>, Failure> {
        let path = self.folder.join(folder);
        let listed = blocking(move || {
            let mut files = Vec::new();
            list_into(&path, &mut files)?;
            Ok(files)
        });
        listed.await.map_err(|error| self.failure("list", folder, &error))
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), Failure> {
        let path = self.folder.join(name);
        let deleted = blocking(move || match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        });
        deleted.await.map_err(|error| self.failure("delete", name, &error))
    }

    pub(super) async fn delete_unfinished(&self) -> Result<(), Failure> {
        for file in self.list(UNFINISHED).await? {
            self.delete(&format!("{UNFINISHED}/{}", file.name)).await?;
        }
        Ok(())
    }

    fn failure(&self, what: &str, name: &str, error: &io::Error) -> Failure {
        let failure =
            Failure::new(Exit::CheckFailed, format!("cannot {what} {self}/{name}: {error}"));
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => failure.with_hint(
                "free disk space, for example with `kvctl backup prune`, and run the command \
                 again; it reuses the chunks already written",
            ),
            _ => failure,
        }
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.folder.display(), formatter)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|interrupted| Err(io::Error::other(interrupted)))
}

fn list_into(folder: &Path, files: &mut Vec<TargetFile>) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => list_into(&entry.path(), files)?,
            Ok(metadata) => {
                let name = entry.file_name().to_string_lossy().into_owned();
                files.push(TargetFile { name, bytes: metadata.len() });
            }
            // It has just been deleted.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_is_written_read_listed_and_deleted() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Folder::open(&folder.path().join("no")).unwrap_err().exit, Exit::NotFound);
        let target = Folder::open_or_make(&folder.path().join("new/one")).unwrap();
        assert_eq!(target.list("a").await.unwrap(), []);
        target.write("a/b/c", Bytes::from_static(b"old")).await.unwrap();
        target.write("a/b/c", Bytes::from_static(b"news")).await.unwrap();
        assert_eq!(target.read("a/b/c").await.unwrap(), Some(Bytes::from_static(b"news")));
        let listed = target.list("a").await.unwrap();
        assert_eq!(listed, [TargetFile { name: "c".to_owned(), bytes: 4 }]);
        assert_eq!(target.list(UNFINISHED).await.unwrap(), []);
        target.delete("a/b/c").await.unwrap();
        target.delete("a/b/c").await.unwrap();
        assert_eq!(target.read("a/b/c").await.unwrap(), None);
    }
}
