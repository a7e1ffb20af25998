//! A target in the file system. Each file is synced before it is renamed into place.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use backup_format::layout::{CHANGES, CHUNKS, MANIFESTS, is_hex};
use bytes::Bytes;
use futures_util::future::join_all;
use kvapi::ErrorKind;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{Atomicity, Children, TargetFile};
use crate::Error;
use crate::error::TargetFault;
use crate::tasks::run_blocking;

/// The subdirectory in which files are written before they are renamed into place.
pub(super) const UNFINISHED: &str = "unfinished";
/// A file that reserves disk space for the locks of prunes and readers.
const RESERVE: &str = "reserve";
const RESERVE_BYTES: usize = 64 << 10;
const RESERVE_FILL: u8 = 1;
/// Deletions run in parallel, because each takes a round trip on NFS.
const DELETES_PER_THREAD: usize = 64;
const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// A directory that stores backups. Its new files and subdirectories are private. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Directory {
    root: Arc<PathBuf>,
    /// The user to whom root gives its new files, so that a visit by root does not lock that user out.
    owner: Option<u32>,
}

impl Directory {
    /// Opens an existing directory.
    pub fn open(root: &Path) -> Result<Self, Error> {
        let found = existing(fs::metadata(root))
            .map_err(|error| Error::other(format!("cannot open {}: {error}", root.display())))?;
        let missing = || {
            Error::new(ErrorKind::NotFound, format!("directory {} does not exist", root.display()))
        };
        let found = found.filter(Metadata::is_dir).ok_or_else(missing)?;
        let model = fs::metadata(root.join(MANIFESTS)).unwrap_or(found);
        Ok(Self {
            root: Arc::new(root.to_owned()),
            owner: Some(model.uid()).filter(|it| *it != 0 && rustix::process::geteuid().is_root()),
        })
    }

    /// Opens a directory for new backups, or creates one that is private to its owner.
    pub fn open_or_create(root: &Path) -> Result<Self, Error> {
        let created = DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(root);
        created
            .map_err(|error| Error::other(format!("cannot create {}: {error}", root.display())))?;

        // New backups reuse the files there, which an earlier release or a copy may have left readable.
        for name in [CHUNKS, CHANGES] {
            // The directory may be missing or another user's, and the file system may not have modes.
            let _ = make_private(&root.join(name));
        }
        Self::open(root)
    }

    pub(super) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        self.run("read", name, |_, path| Ok(existing(fs::read(path))?.map(Bytes::from))).await
    }

    pub(super) async fn modified_ms(&self, name: &str) -> Result<Option<u64>, Error> {
        // Opening the file makes NFS refresh its attributes.
        self.run("read", name, |_, path| {
            existing(File::open(path).and_then(|it| it.metadata()).map(|it| modified_ms(&it)))
        })
        .await
    }

    pub(super) async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let write =
            move |this: &Self, path: &Path| this.store(path, &bytes, |from| fs::rename(from, path));
        self.run("write", name, write).await
    }

    pub(super) async fn create(
        &self,
        name: &str,
        bytes: Bytes,
        atomicity: Atomicity,
    ) -> Result<bool, Error> {
        let create = move |this: &Self, path: &Path| {
            this.store(path, &bytes, |from| match fs::hard_link(from, path) {
                Ok(()) => Ok(true),
                Err(_) if path.exists() => Ok(false),
                // The file system has no hard links.
                Err(_) => match renameat_with(CWD, from, CWD, path, RenameFlags::NOREPLACE) {
                    Ok(()) => Ok(true),
                    Err(Errno::EXIST) => Ok(false),
                    Err(Errno::INVAL) if atomicity == Atomicity::Required => {
                        Err(io::Error::other("the file system cannot create files atomically"))
                    }
                    Err(error) if atomicity == Atomicity::Required => Err(error.into()),
                    Err(_) => fs::rename(from, path).map(|()| true),
                },
            })
        };
        self.run("write", name, create).await
    }

    /// Writes a temporary file, and lets `install` move it into place.
    fn store<T>(
        &self,
        path: &Path,
        bytes: &[u8],
        install: impl Fn(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let unfinished = self.root.join(UNFINISHED);
        let parent = path.parent().expect("the path is inside the target");

        let attempt = || {
            // Processes on different machines, or in different containers, can have the same ID.
            let temporary = unfinished.join(format!("{:032x}", rand::random::<u128>()));
            let mut file =
                File::options().write(true).create_new(true).mode(FILE_MODE).open(&temporary)?;
            // The file system may not have owners.
            let _ = self.owner.map(|owner| fchown(&file, Some(owner), None));

            let written = file.write_all(bytes).and_then(|()| file.sync_all());
            drop(file);
            let installed = written.and_then(|()| install(&temporary));
            let _ = fs::remove_file(&temporary);
            installed
        };

        self.create_directory(&unfinished)?;
        self.create_directory(parent)?;

        // A prune may delete the temporary file of a lock.
        let installed = match existing(attempt())? {
            Some(installed) => installed,
            None => attempt()?,
        };
        sync_directory(parent)?;
        Ok(installed)
    }

    /// Never creates the root, which may have been unmounted.
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let Some(parent) = path.parent().filter(|_| path != *self.root && !path.is_dir()) else {
            return Ok(());
        };
        self.create_directory(parent)?;
        match DirBuilder::new().mode(DIRECTORY_MODE).create(path) {
            Ok(()) => drop(self.owner.map(|owner| lchown(path, Some(owner), None))),
            Err(_) if path.is_dir() => {}
            Err(error) => return Err(error),
        }
        sync_directory(parent)
    }

    pub(super) async fn children(&self, name: &str) -> Result<Children, Error> {
        self.run("list", name, |_, path| children(path)).await
    }

    pub(super) async fn delete_all(&self, names: Vec<String>) -> Result<(), Error> {
        let threads = names.chunks(DELETES_PER_THREAD).map(|names| {
            let this = self.clone();
            let names = names.to_vec();
            run_blocking(move || {
                let mut parents = BTreeSet::new();
                for name in &names {
                    let deleted = existing(fs::remove_file(this.root.join(name)))
                        .map_err(|it| this.error("delete", name, &it))?;
                    parents.extend(deleted.map(|()| name.rsplit_once('/').unwrap_or_default().0));
                }
                parents.into_iter().try_for_each(|name| {
                    sync_directory(&this.root.join(name))
                        .map_err(|it| this.error("sync", name, &it))
                })
            })
        });
        // Wait for all threads, even after an error, so that no deletion is in flight afterward.
        join_all(threads.collect::<Vec<_>>()).await.into_iter().try_for_each(|deleted| deleted?)
    }

    /// Deletes the temporary files of killed processes. No backup may be running.
    pub(crate) async fn delete_unfinished(&self) -> Result<(), Error> {
        let files =
            self.children(UNFINISHED).await?.files.into_iter().filter(|it| is_hex(&it.name, 32));
        self.delete_all(files.map(|it| format!("{UNFINISHED}/{}", it.name)).collect()).await
    }

    /// Creates the reserve, if there is space for it.
    pub(crate) async fn fill_reserve(&self) {
        if self.reserve_bytes().await.is_some_and(|bytes| bytes < RESERVE_BYTES) {
            let _ = self.write(RESERVE, vec![RESERVE_FILL; RESERVE_BYTES].into()).await;
        }
    }

    pub(crate) async fn free_reserve(&self) -> Result<(), Error> {
        self.delete_all(Vec::from_iter(self.reserve_bytes().await.map(|_| RESERVE.to_owned())))
            .await
    }

    /// Returns `None` if someone else's file has the reserve's name.
    async fn reserve_bytes(&self) -> Option<usize> {
        let read = self.run("read", RESERVE, |_, path| match existing(fs::metadata(path))? {
            Some(it) if it.len() > RESERVE_BYTES as u64 => Ok(None),
            Some(_) => fs::read(path).map(Some),
            None => Ok(Some(Vec::new())),
        });
        let bytes = read.await.ok()??;
        bytes.iter().all(|it| *it == RESERVE_FILL).then_some(bytes.len())
    }

    /// Runs an operation on a path in the blocking thread pool.
    async fn run<T: Send + 'static>(
        &self,
        what: &str,
        name: &str,
        operation: impl FnOnce(&Self, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let this = self.clone();
        let path = self.root.join(name);
        run_blocking(move || operation(&this, &path))
            .await?
            .map_err(|error| self.error(what, name, &error))
    }

    fn error(&self, what: &str, name: &str, error: &io::Error) -> Error {
        let failed = Error::other(format!("cannot {what} {self}/{name}: {error}"));
        match Errno::from_io_error(error) {
            Some(Errno::NOSPC | Errno::DQUOT) => {
                Error { target_fault: Some(TargetFault::Full), ..failed }.with_hint(
                    "free disk space, for example with `kvctl backup prune`, and run the command \
                 again; it reuses the chunks already written",
                )
            }
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) | None => failed,
            Some(Errno::ACCESS | Errno::PERM) => {
                Error { target_fault: Some(TargetFault::Denied), ..failed }
            }
            Some(_) => Error { target_fault: Some(TargetFault::File), ..failed },
        }
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.root.display(), formatter)
    }
}

fn make_private(path: &Path) -> io::Result<()> {
    match fs::metadata(path)?.mode() & 0o7777 {
        mode if mode & 0o077 == 0 => Ok(()),
        mode => fs::set_permissions(path, Permissions::from_mode(mode & !0o077)),
    }
}

/// Converts the error for a missing file to `None`.
fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn children(directory: &Path) -> io::Result<Children> {
    let mut children = Children::default();
    for entry in existing(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        match existing(
            entry
                .metadata()
                .and_then(|it| if it.is_symlink() { fs::metadata(entry.path()) } else { Ok(it) }),
        ) {
            Ok(Some(it)) if it.is_dir() => children.directories.push(name),
            Ok(Some(it)) => children.files.push(TargetFile {
                name,
                bytes: it.len(),
                modified_ms: modified_ms(&it),
            }),
            Ok(None) => {}
            // One bad inode must not hide the other files. As a chunk it is missing, and as a lock it is alive.
            Err(_) => children.files.push(TargetFile { name, bytes: 0, modified_ms: u64::MAX }),
        }
    }
    Ok(children)
}

fn modified_ms(metadata: &Metadata) -> u64 {
    u64::try_from(
        metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000),
    )
    .unwrap_or(0)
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
        let target =
            crate::Target::open_or_create(&directory.path().join("new/one"), None).await.unwrap();
        assert_eq!(target.list("a").await.unwrap(), []);
        target.write("a/b/c", Bytes::from_static(b"old")).await.unwrap();
        target.write("a/b/c", Bytes::from_static(b"news")).await.unwrap();
        assert!(
            !target
                .create("a/b/c", Bytes::from_static(b"late"), Atomicity::Required)
                .await
                .unwrap()
        );
        assert!(target.create("d", Bytes::new(), Atomicity::Required).await.unwrap());
        assert_eq!(target.read("a/b/c").await.unwrap(), Some(Bytes::from_static(b"news")));
        let listed = target.list("a/b").await.unwrap();
        let listed: Vec<_> = listed.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
        assert_eq!(listed, [("c", 4)]);
        assert_eq!(target.list(UNFINISHED).await.unwrap(), []);
        target.delete("a/b/c").await.unwrap();
        target.delete("a/b/c").await.unwrap();
        assert_eq!(target.read("a/b/c").await.unwrap(), None);
    }
}
