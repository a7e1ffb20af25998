//! The on-disk state of an incoming snapshot, which lets the transfer resume after any
//! interruption.
//!
//! `incoming/PARTITION-GENERATION/` holds the complete table files, a journal (`JOURNAL`) that
//! lists them, and, for a slow transfer, a tail with the chunks received after the last complete
//! file. The journal is durable before the tail is truncated. The tail needs no sync: its chunks
//! have checksums, and after a power failure the transfer resumes at the first corrupt chunk.
//!
//! The journal is a sequence of records, `length (4) | bytes | xxh3-128 (16)`: first a [`Header`],
//! then one [`FileEntry`] per table file. A truncated record ends the journal.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kvcore::codec::Since;
use kvcore::snapshot::SnapshotManifest;
use kvcore::{Generation, codec};
use placement::PartitionId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::super::identity::sync_directory;
use super::chunk::{CHECKSUM_BYTES, HEADER_BYTES, chunk_length};

/// The subdirectory of the data directory that holds incoming snapshots.
pub(in super::super) const INCOMING: &str = "incoming";

const JOURNAL: &str = "NOTE";
const TAIL: &str = "TAIL";

/// Upper bound on a journal record: 16 bytes per chunk of one table file, and a key.
const RECORD_BYTES_MAX: u32 = 1 << 24;

/// Identifies the incoming snapshot and its target generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in super::super) struct Header {
    pub partition: PartitionId,
    pub generation: Generation,
    pub manifest: SnapshotManifest,
}

/// A table file that is complete and durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileEntry {
    /// The file size.
    pub bytes: u64,
    /// The checksums of the file's chunks, in order.
    pub checksums: Vec<[u8; CHECKSUM_BYTES]>,
    /// The total size of the file's chunks.
    pub chunk_bytes: u64,
    pub last_key: Vec<u8>,
    /// Whether the transfer has reached the system rows.
    #[serde(with = "Since::<10>")]
    pub is_system: bool,
}

/// The directory of one incoming snapshot, open for appending.
pub(super) struct PartialSnapshot {
    path: PathBuf,
    journal: File,
    tail: File,
    tail_bytes: u64,
    pub files: Vec<FileEntry>,
}

/// Returns the directory of the incoming snapshot for a generation.
pub(in super::super) fn directory_of(
    root: &Path,
    partition: PartitionId,
    generation: Generation,
) -> PathBuf {
    root.join(INCOMING).join(format!("{partition}-{generation}"))
}

/// Returns whether the incoming snapshot still exists, that is, has not been discarded.
pub(super) fn exists(directory: &Path) -> bool {
    directory.join(JOURNAL).exists()
}

/// Deletes the directory of an incoming snapshot. Succeeds if it does not exist.
pub(in super::super) fn discard(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Lists a partition's incoming snapshot directories by name only, because other threads may be
/// creating or deleting the directories of other partitions.
pub(super) fn of_partition(root: &Path, partition: PartitionId) -> io::Result<Vec<PathBuf>> {
    let prefix = format!("{partition}-");
    let mut found = entries(root)?;
    found.retain(|path| {
        path.file_name()
            .and_then(|name| name.to_str())
            .is_some_and(|name| name.starts_with(&prefix))
    });
    Ok(found)
}

fn entries(root: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(root.join(INCOMING)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Lists all incoming snapshot directories with their headers (`None` if unreadable). Call it only
/// while no transfer is running.
pub(in super::super) fn list(root: &Path) -> io::Result<Vec<(PathBuf, Option<Header>)>> {
    let mut found = Vec::new();
    for path in entries(root)? {
        let header = match File::open(path.join(JOURNAL)) {
            Ok(mut journal) => {
                read_record(&mut journal)?.and_then(|bytes| codec::decode(&bytes).ok())
            }
            Err(_) => None,
        };
        found.push((path, header));
    }
    Ok(found)
}

/// Reads the next journal record. Returns `None` at the end, or at a truncated or corrupt record.
fn read_record(journal: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let whole = |read: io::Result<()>| match read {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    };
    let mut length = [0; 4];
    if !whole(journal.read_exact(&mut length))? {
        return Ok(None);
    }
    let length = u32::from_le_bytes(length);
    if length > RECORD_BYTES_MAX {
        return Ok(None);
    }
    let mut bytes = vec![0; length as usize];
    let mut checksum = [0; CHECKSUM_BYTES];
    if !whole(journal.read_exact(&mut bytes))? || !whole(journal.read_exact(&mut checksum))? {
        return Ok(None);
    }
    Ok((xxh3_128(&bytes).to_le_bytes() == checksum).then_some(bytes))
}

fn framed(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).expect("far below the longest record");
    let mut record = length.to_le_bytes().to_vec();
    record.extend_from_slice(bytes);
    record.extend_from_slice(&xxh3_128(bytes).to_le_bytes());
    record
}

impl PartialSnapshot {
    /// Creates an empty directory for the snapshot, replacing any existing one.
    pub fn create(directory: &Path, header: &Header) -> io::Result<Self> {
        discard(directory)?;
        fs::create_dir_all(directory)?;
        let mut journal = File::create(directory.join(JOURNAL))?;
        journal.write_all(&framed(&codec::encode(header)))?;
        // Nothing needs a sync until the first table file is complete.
        let tail = open_tail(directory)?;
        Ok(Self { path: directory.to_owned(), journal, tail, tail_bytes: 0, files: Vec::new() })
    }

    /// Reopens an incoming snapshot with exactly this header. Returns `None` if there is none, or
    /// if its files are incomplete.
    pub fn open(directory: &Path, header: &Header) -> io::Result<Option<Self>> {
        let path = directory.join(JOURNAL);
        let mut journal = match OpenOptions::new().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            journal => journal?,
        };

        let mut whole = 0;
        let mut files = Vec::new();
        while let Some(bytes) = read_record(&mut journal)? {
            if whole == 0 {
                if codec::decode::<Header>(&bytes).ok().as_ref() != Some(header) {
                    return Ok(None);
                }
            } else if let Ok(file) = codec::decode::<FileEntry>(&bytes) {
                files.push(file);
            } else {
                return Ok(None);
            }
            whole += framed_length(&bytes);
        }
        if whole == 0 {
            return Ok(None);
        }

        journal.set_len(whole)?;
        let partial = Self {
            path: directory.to_owned(),
            journal,
            tail: open_tail(directory)?,
            tail_bytes: 0,
            files,
        };

        let is_complete = |(number, file): (usize, &FileEntry)| {
            fs::metadata(partial.file(number)).is_ok_and(|found| found.len() == file.bytes)
        };
        if !partial.files.iter().enumerate().all(is_complete) {
            return Ok(None);
        }

        // A table file after those in the journal was never completed.
        discard_file(&partial.file(partial.files.len()))?;
        Ok(Some(partial))
    }

    /// Path of a table file.
    pub fn file(&self, number: usize) -> PathBuf {
        self.path.join(format!("{number:06}.sst"))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the next chunk from the tail, without verifying it. Returns `None` at the end.
    pub fn next_tail_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let rest = self.tail.metadata()?.len() - self.tail_bytes;
        let mut header = [0; HEADER_BYTES];
        if rest < HEADER_BYTES as u64 {
            return Ok(None);
        }
        self.tail.read_exact_at(&mut header, self.tail_bytes)?;
        let length = chunk_length(&header);
        if rest < length {
            return Ok(None);
        }
        let mut chunk = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.tail.read_exact_at(&mut chunk, self.tail_bytes)?;
        self.tail_bytes += length;
        Ok(Some(chunk))
    }

    /// Truncates the tail after the last chunk that [`PartialSnapshot::next_tail_chunk`] returned,
    /// or before that chunk if it was `bad`.
    pub fn truncate_tail(&mut self, bad: Option<&[u8]>) -> io::Result<()> {
        self.tail_bytes -= bad.map_or(0, |chunk| chunk.len() as u64);
        self.tail.set_len(self.tail_bytes)
    }

    /// Appends a chunk to the tail.
    pub fn append_to_tail(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.tail.write_all_at(chunk, self.tail_bytes)?;
        self.tail_bytes += chunk.len() as u64;
        Ok(())
    }

    /// Records a complete, durable table file in the journal, and clears the tail, whose chunks
    /// that file holds.
    pub fn file_complete(&mut self, file: FileEntry) -> io::Result<()> {
        sync_directory(&self.path)?;
        let end = self.journal.metadata()?.len();
        self.journal.write_all_at(&framed(&codec::encode(&file)), end)?;
        self.journal.sync_all()?;
        self.files.push(file);
        self.tail.set_len(0)?;
        self.tail_bytes = 0;
        Ok(())
    }
}

fn framed_length(bytes: &[u8]) -> u64 {
    (4 + bytes.len() + CHECKSUM_BYTES) as u64
}

fn open_tail(directory: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).open(directory.join(TAIL))
}

fn discard_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
