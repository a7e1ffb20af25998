//! Finds files of a kind in the data directory of a stopped node, and damages them.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::manifest::{Manifest, Table};
use super::sequence::FileKind;
use crate::shim::Shim;

/// Size of a disk block.
const BLOCK_BYTES: u64 = 4 << 10;

/// A file that a node uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredFile {
    pub path: PathBuf,
    /// The file's size.
    pub bytes: u64,
    /// Size of a table's data blocks, which start at offset 0. For other files, the file's size.
    pub data_bytes: u64,
    /// The partition, if the file is a deep table of clients' records.
    pub partition: Option<u32>,
}

/// Returns the files of a kind that are in use and not empty, oldest first.
pub fn list(data_dir: &Path, kind: FileKind) -> anyhow::Result<Vec<StoredFile>> {
    let store = data_dir.join("db");
    let single = |path: PathBuf| anyhow::Ok(vec![stored_file(path)?]);

    let mut files = match kind {
        FileKind::Level0Table => tables(&store, "data", |level| level == 0),
        FileKind::DeepTable => tables(&store, "data", |level| level > 0),
        FileKind::LogTable => tables(&store, "log", |_| true),
        FileKind::MetaTable => tables(&store, "meta", |_| true),
        FileKind::Blob => blobs(&store),
        FileKind::Wal => write_ahead_logs(&store),
        FileKind::Manifest => single(manifest_path(&store)?),
        FileKind::Current => single(store.join("CURRENT")),
        FileKind::Synced => single(data_dir.join("SYNCED")),
        FileKind::SyncedManifest => single(data_dir.join("SYNCED-MANIFEST")),
        FileKind::Starts => single(data_dir.join("STARTS")),
        FileKind::Peers => single(data_dir.join("PEERS")),
        FileKind::Format => single(data_dir.join("FORMAT")),
    }?;
    files.retain(|file| file.bytes > 0);
    Ok(files)
}

/// Returns the newest file of a kind.
pub fn newest(data_dir: &Path, kind: FileKind) -> anyhow::Result<StoredFile> {
    let newest = list(data_dir, kind)?.pop();
    newest.with_context(|| format!("{} has no file of the kind {kind:?}", data_dir.display()))
}

/// Flips one bit, from 0 to 7, of the byte at `offset`.
pub fn flip_bit(path: &Path, offset: u64, bit: u8) -> anyhow::Result<()> {
    let file = open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ (1 << bit)], offset)?;
    Ok(())
}

/// Overwrites the disk block that holds `offset` with zeros. The file keeps its size.
pub fn zero_block(path: &Path, offset: u64) -> anyhow::Result<()> {
    let file = open(path)?;
    let block = block_at(&file, offset)?;
    let zeros = vec![0; usize::try_from(block.end - block.start)?];
    file.write_all_at(&zeros, block.start)?;
    Ok(())
}

/// Shortens a file to `bytes`.
pub fn truncate(path: &Path, bytes: u64) -> anyhow::Result<()> {
    Ok(open(path)?.set_len(bytes)?)
}

/// Makes the disk block that holds `offset` unreadable for the node with this name, which must have
/// preloaded `shim`. Keep the returned file open while the node runs; see
/// [`Shim::make_unreadable`].
pub fn fail_reads(shim: &Shim, node: &str, path: &Path, offset: u64) -> anyhow::Result<File> {
    let file = open(path)?;
    shim.make_unreadable(node, &file, block_at(&file, offset)?)?;
    Ok(file)
}

fn open(path: &Path) -> anyhow::Result<File> {
    let file = File::options().read(true).write(true).open(path);
    file.with_context(|| format!("cannot open {}", path.display()))
}

/// Returns the bytes of a file that share a disk block with `offset`.
fn block_at(file: &File, offset: u64) -> anyhow::Result<Range<u64>> {
    let file_bytes = file.metadata()?.len();
    anyhow::ensure!(offset < file_bytes, "offset {offset} is outside a file of {file_bytes} bytes");
    let start = offset - offset % BLOCK_BYTES;
    Ok(start..file_bytes.min(start + BLOCK_BYTES))
}

fn stored_file(path: PathBuf) -> anyhow::Result<StoredFile> {
    let metadata =
        fs::metadata(&path).with_context(|| format!("cannot find {}", path.display()))?;
    Ok(StoredFile { path, bytes: metadata.len(), data_bytes: metadata.len(), partition: None })
}

fn tables(
    store: &Path,
    family: &str,
    is_wanted_level: impl Fn(u64) -> bool,
) -> anyhow::Result<Vec<StoredFile>> {
    let manifest = read_manifest(store)?;
    let mut files = Vec::new();
    for (number, table) in &manifest.tables {
        let is_in_family = manifest.families.get(&table.family).is_some_and(|name| name == family);
        if is_in_family && is_wanted_level(table.level) {
            let file = stored_file(store.join(format!("{number:06}.sst")))?;
            let partition = if family == "data" { partition_of(table) } else { None };
            files.push(StoredFile { data_bytes: table.data_bytes, partition, ..file });
        }
    }
    Ok(files)
}

/// A data key starts with its partition and generation. The generation's highest bit marks a system
/// row.
fn partition_of(table: &Table) -> Option<u32> {
    let (partition, generation) = table.smallest_key.split_first_chunk()?;
    let is_system_row = generation.first()? & 0x80 != 0;
    (table.level > 0 && !is_system_row).then_some(u32::from_be_bytes(*partition))
}

fn blobs(store: &Path) -> anyhow::Result<Vec<StoredFile>> {
    let numbers = read_manifest(store)?.blobs.into_keys();
    numbers.map(|number| stored_file(store.join(format!("{number:06}.blob")))).collect()
}

fn write_ahead_logs(store: &Path) -> anyhow::Result<Vec<StoredFile>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(store)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            paths.push(path);
        }
    }
    paths.sort();
    paths.into_iter().map(stored_file).collect()
}

fn manifest_path(store: &Path) -> anyhow::Result<PathBuf> {
    let name = fs::read_to_string(store.join("CURRENT")).context("cannot read CURRENT")?;
    Ok(store.join(name.trim_end()))
}

fn read_manifest(store: &Path) -> anyhow::Result<Manifest> {
    let path = manifest_path(store)?;
    Manifest::parse(&fs::read(&path)?).with_context(|| format!("cannot parse {}", path.display()))
}
