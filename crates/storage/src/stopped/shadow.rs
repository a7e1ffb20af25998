//! The temporary directory that RocksDB opens in place of a stopped node's store.
//!
//! It holds symbolic links to the table and blob files, which RocksDB never modifies, and copies of
//! the other files.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use kvcore::Level;
use rocksdb::{DB, DBRecoveryMode};
use tempfile::TempDir;

use super::flushed::Flushed;
use super::read_error;
use crate::damage::unless_damaged;
use crate::error::{Damage, OpenError};
use crate::identity::STORE;
use crate::options::{self, StorageSettings};
use crate::wal::{self, WalError};
use crate::{blob_tags, manifest, synced};

/// The name prefix of the shadow directory.
const SHADOW_PREFIX: &str = "ringkv-store-";
const SHADOW_RANDOM_BYTES: usize = 6;

/// Files are copied in chunks. After a read error, the chunk is read again page by page.
const CHUNK_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4 << 10;
/// Replaces unreadable bytes. Zeros would look like a write that a power failure has lost.
const UNREADABLE: u8 = 0xff;

#[derive(Debug)]
pub(super) struct Shadow {
    directory: TempDir,
    pub flushed: Flushed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Strictness {
    AsNode,
    /// Accepts missing WAL files. A damaged or missing table file fails only the reads of that file.
    Tolerant,
}

impl Shadow {
    /// Creates the shadow of the data directory `path`, and repairs its `CURRENT` file and manifest.
    /// Adds what the repairs may have lost to `losses`.
    pub fn create(path: &Path, losses: &mut Vec<String>) -> Result<Self, OpenError> {
        let io = |source| read_error(path, source);

        let directory = tempfile::Builder::new()
            .prefix(SHADOW_PREFIX)
            .rand_bytes(SHADOW_RANDOM_BYTES)
            // It gets copies of the WALs.
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir()
            .map_err(|source| OpenError::Io {
                what: "creating a directory in TMPDIR,",
                path: std::env::temp_dir(),
                source,
            })?;
        let shadow = directory.path();
        fill(shadow, &path.join(STORE)).map_err(io)?;

        let current = shadow.join("CURRENT");
        let line = fs::read_to_string(&current).unwrap_or_default();
        let mut name = line.strip_suffix('\n').unwrap_or_default().to_owned();
        if !shadow.join(&name).is_file()
            && let Some(newest) = newest_manifest(shadow)
        {
            losses.push(format!("db/CURRENT is missing or damaged, so {newest} is used"));
            fs::write(current, format!("{newest}\n")).map_err(io)?;
            name = newest;
        }

        let mark = synced::try_read(path, synced::MANIFEST).map_err(io)?;
        manifest::prepare(shadow, mark.map(|mark| mark.position))
            .and_then(|()| manifest::verify(shadow, mark))
            .map_err(|error| match error {
                WalError::Damage(damage) => {
                    OpenError::Damaged { path: path.to_owned(), source: Damage::Manifest(damage) }
                }
                WalError::Io(error) => io(error),
            })?;
        // A missing manifest is left for RocksDB to report.
        let flushed = Flushed::parse(&fs::read(shadow.join(name)).unwrap_or_default());

        let [oldest_log, ..] = flushed.first_logs();
        for (log, file) in wal::logs(shadow).map_err(io)? {
            if log < oldest_log {
                fs::remove_file(file).map_err(io)?;
            }
        }
        Ok(Self { directory, flushed })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Hides the WAL files from RocksDB. Returns their new directory.
    pub fn move_logs_aside(&self) -> io::Result<PathBuf> {
        let aside = self.path().join("wal");
        fs::create_dir(&aside)?;
        for (log, file) in wal::logs(self.path())? {
            fs::rename(file, wal::path(&aside, log))?;
        }

        // RocksDB does not open a store without a WAL file. This empty one is too old to be
        // replayed.
        File::create(wal::path(self.path(), 0))?;
        Ok(aside)
    }

    pub fn open(&self, strictness: Strictness) -> Result<DB, rocksdb::Error> {
        // Small limits, because many directories may be open at the same time.
        let settings = StorageSettings {
            block_cache_bytes: 8 << 20,
            memtable_bytes: 64 << 20,
            open_files_max: 64,
            ..StorageSettings::default()
        };
        let mut options = options::database(&settings, false)?;
        if strictness == Strictness::Tolerant {
            options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
            options.set_track_and_verify_wals_in_manifest(false);
            options.set_paranoid_checks(false);
        }
        blob_tags::install(&mut options, Level::FLOOR);
        let families = options::shadow_families(&settings)?;
        DB::open_cf_descriptors(&options, self.path(), families)
    }
}

/// Returns the name of the store's highest-numbered manifest.
pub(super) fn newest_manifest(store: &Path) -> Option<String> {
    let names = fs::read_dir(store).ok()?.filter_map(|it| it.ok()?.file_name().into_string().ok());
    let numbered = names.filter_map(|it| Some((it.strip_prefix("MANIFEST-")?.parse().ok()?, it)));
    numbered.max().map(|(_, name): (u64, String)| name)
}

/// Replaces shadow directory paths in a message with the path of the original store.
#[must_use]
pub fn with_original_paths(text: &str, directory: &Path) -> String {
    let shadow = std::env::temp_dir().join(SHADOW_PREFIX);
    let mut parts =
        text.split(&*shadow.to_string_lossy()).map(str::to_owned).collect::<Vec<_>>().into_iter();
    let first = parts.next().unwrap_or_default();
    let store = directory.join(STORE);
    parts.fold(first, |text, part| {
        format!("{text}{}{}", store.display(), part.get(SHADOW_RANDOM_BYTES..).unwrap_or_default())
    })
}

fn fill(shadow: &Path, store: &Path) -> io::Result<()> {
    for entry in fs::read_dir(fs::canonicalize(store)?)? {
        let entry = entry?;
        let name = entry.file_name();
        let target = shadow.join(entry.file_name());
        let name = name.to_string_lossy();
        if name.ends_with(".sst") || name.ends_with(".blob") {
            symlink(entry.path(), target)?;
        } else if name.ends_with(".log") || name.starts_with("MANIFEST-") || name == "CURRENT" {
            copy_readable(&entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Copies a file. Pages that cannot be read become damaged pages of the copy.
fn copy_readable(from: &Path, to: &Path) -> io::Result<()> {
    let length = fs::metadata(from)?.len();
    let source = unless_damaged(File::open(from))?;
    let read = |bytes: &mut [u8], offset| match &source {
        Some(file) => unless_damaged(file.read_exact_at(bytes, offset)).map(|it| it.is_some()),
        None => Ok(false),
    };

    let mut target = File::create(to)?;
    for start in (0..length).step_by(CHUNK_BYTES) {
        let mut chunk = vec![0; (length - start).min(CHUNK_BYTES as u64) as usize];
        if !read(&mut chunk, start)? {
            for (offset, page) in (start..).step_by(PAGE_BYTES).zip(chunk.chunks_mut(PAGE_BYTES)) {
                if !read(page, offset)? {
                    page.fill(UNREADABLE);
                }
            }
        }
        target.write_all(&chunk)?;
    }
    Ok(())
}
