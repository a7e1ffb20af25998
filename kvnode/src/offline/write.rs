//! Writes records to a new backup directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use backup_format::layout::{FileSizes, chunk_path, manifest_path, name_and_bytes};
use backup_format::{
    ChunkFile, ContentDigest, Cutter, Item, Layer, Manifest, RangeContent, RangeEntry, Sorter,
};
use kvapi::moment::utc;

use super::Error;
use crate::runtime::clock;

/// Memory budget for sorting. The excess spills to unnamed files in the backup directory.
const SORT_BUFFER_BYTES: usize = 256 << 20;

pub(super) struct Writer {
    directory: PathBuf,
    sorter: Sorter,
    cutter: Cutter,
    ranges: Vec<RangeEntry>,
}

/// Checks that the target is empty and outside the data directories. In a shared target, a
/// concurrent `kvctl backup prune` could delete the new chunks.
pub(super) fn check_target(target: &Path, sources: &[PathBuf]) -> Result<(), Error> {
    let target_text = target.display();
    let absolute =
        std::path::absolute(target).map_err(|error| Error::Write(target.to_owned(), error))?;
    let existing =
        absolute.ancestors().find_map(|it| fs::canonicalize(it).ok()).unwrap_or_default();
    if sources.iter().filter_map(|it| fs::canonicalize(it).ok()).any(|it| existing.starts_with(it))
    {
        return Err(Error::Usage(format!("--to {target_text} is inside a data directory")));
    }
    let is_used =
        |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|it| it.file_name() != "lost+found");
    match fs::read_dir(target).map(|mut entries| entries.any(is_used)) {
        Ok(true) => {
            Err(Error::Usage(format!("--to {target_text} is not empty: name a new directory")))
        }
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::Write(target.to_owned(), error))
        }
        Ok(false) | Err(_) => Ok(()),
    }
}

impl Writer {
    pub fn create(directory: &Path) -> io::Result<Self> {
        create_private(directory)?;
        let (sorter, cutter) = (sorter(directory), Cutter::new(FileSizes::DEFAULT.range_bytes));
        Ok(Self { directory: directory.to_owned(), sorter, cutter, ranges: Vec::new() })
    }

    pub fn push(&mut self, item: Item) -> io::Result<()> {
        self.sorter.push(item)
    }

    /// Sorts and writes the pushed records. Later records must have higher ring positions.
    pub fn write_sorted(&mut self) -> io::Result<()> {
        for item in std::mem::replace(&mut self.sorter, sorter(&self.directory)).finish()? {
            for range in self.cutter.push(item?) {
                self.ranges.push(write_range(&self.directory, range)?);
            }
        }
        Ok(())
    }

    /// Writes the remaining records, and then the manifest once all chunks are durable. Returns the
    /// backup's name.
    pub fn finish(mut self, manifest: &mut Manifest) -> io::Result<String> {
        self.write_sorted()?;
        let Self { directory, cutter, ranges, .. } = self;
        let last = cutter.finish().map(|range| write_range(&directory, range)).transpose()?;
        let write_page = |page: Option<ChunkFile>| {
            page.map_or(Ok(()), |it| write_file(&directory.join(chunk_path(it.id)), &it.bytes))
        };
        for entry in ranges.into_iter().chain(last) {
            write_page(manifest.push(entry, FileSizes::DEFAULT))?;
        }
        write_page(manifest.finish(FileSizes::DEFAULT))?;
        manifest.ended_ms = clock::wall_ms();
        let sync = || Ok::<_, io::Error>(rustix::fs::syncfs(File::open(&directory)?)?);
        sync()?;
        // A truncated manifest does not match the checksum in its name.
        let (name, bytes) = name_and_bytes(manifest, &utc(manifest.began_ms));
        write_file(&directory.join(manifest_path(&name)), &bytes)?;
        sync().map(|()| name)
    }
}

fn sorter(directory: &Path) -> Sorter {
    Sorter::new(SORT_BUFFER_BYTES, directory.to_owned())
}

fn write_range(
    directory: &Path,
    RangeContent { range, items }: RangeContent,
) -> io::Result<RangeEntry> {
    let mut content = ContentDigest::default();
    items.iter().for_each(|item| content.add(item.as_bytes()));
    let ChunkFile { id, bytes } = ChunkFile::pack(&items);
    write_file(&directory.join(chunk_path(id)), &bytes)?;
    Ok(RangeEntry { range, content, chunks: vec![Layer { id, bytes: bytes.len() as u64 }] })
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), create_private)?;
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(bytes)
}

fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}
