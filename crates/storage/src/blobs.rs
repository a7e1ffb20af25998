//! Blob files, which hold large values: size accounting and integrity
//! checks.
//!
//! Only garbage collection rewrites a blob file. RocksDB rejects all writes after a compaction hits
//! corruption, so the files are checked first.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::damage::unless_damaged;
use super::database::Database;
use super::internals::LiveFile;
use super::keys::{self, Family, KeyRange};
use super::wal::masked_crc32c;

/// Layout of a blob file (`blob_log_format.h`): a header, records, a footer. A record starts with
/// the lengths of its key and its value (8 bytes each), a [tag](super::blob_tags) (8), a checksum of these (4) and
/// a checksum of key and value (4).
const FILE_HEADER_BYTES: usize = 30;
const FILE_FOOTER_BYTES: usize = 32;
pub(super) const RECORD_HEADER_BYTES: usize = 32;
const MAGIC: [u8; 4] = 2_395_959_u32.to_le_bytes();

/// The cached sizes of the blob files.
#[derive(Debug, Default)]
pub(super) struct Blobs {
    total: AtomicU64,
    garbage: AtomicU64,
}

/// Bytes in blob files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BlobBytes {
    pub total: u64,
    /// Bytes of values that compactions have found to be deleted or overwritten.
    pub garbage: u64,
}

/// A blob file. Newer files have higher numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub number: u64,
    pub bytes: u64,
    pub path: PathBuf,
}

impl BlobBytes {
    pub fn live(self) -> u64 {
        self.total.saturating_sub(self.garbage)
    }
}

impl Database {
    pub(super) fn has_blobs(&self) -> bool {
        self.property(Family::Data, "rocksdb.num-blob-files") > 0
    }

    /// Returns the sizes as of the last [`Database::measure_blobs`].
    pub(super) fn blob_bytes(&self) -> BlobBytes {
        let Blobs { total, garbage } = &self.inner.blobs;
        BlobBytes { total: total.load(Ordering::Relaxed), garbage: garbage.load(Ordering::Relaxed) }
    }

    /// Refreshes the cached sizes. RocksDB sums two numbers per blob file under its mutex, as it
    /// also does after each flush and compaction, so do not call this more often than those happen.
    pub(super) fn measure_blobs(&self) {
        let Blobs { total, garbage } = &self.inner.blobs;
        let bytes = |name| self.property(Family::Data, name);
        total.store(bytes("rocksdb.live-blob-file-size"), Ordering::Relaxed);
        garbage.store(bytes("rocksdb.live-blob-file-garbage-size"), Ordering::Relaxed);
    }

    /// Lists the blob files in the store's directory, oldest first.
    pub(super) fn blob_files(&self) -> io::Result<Vec<BlobFile>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.inner.directory.store())? {
            let entry = entry?;
            let name = entry.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(".blob")?.parse().ok());
            // A file without metadata was just deleted.
            if let Some(number) = number
                && let Ok(metadata) = entry.metadata()
            {
                files.push(BlobFile { number, bytes: metadata.len(), path: entry.path() });
            }
        }
        files.sort_unstable_by_key(|file| file.number);
        Ok(files)
    }

    /// Deletes blob files that are incomplete and not in use. RocksDB never deletes a file without
    /// a footer, such as a truncated file or the output of a flush interrupted by a crash or a full
    /// disk.
    pub(super) fn discard_incomplete_blob_files(&self) -> io::Result<()> {
        // Files from this number on are still being written. The number must be read after the
        // listing and before the set of live files.
        let data = self.family(Family::Data);
        let pending = "rocksdb.min-obsolete-sst-number-to-keep";
        let mut files = self.blob_files()?;
        let written_from = self.property(Family::Data, pending);
        files.retain(|file| file.number < written_from);
        if files.len() as u64 <= self.property(Family::Data, "rocksdb.num-blob-files") {
            return Ok(());
        }
        files.retain(|file| matches!(has_footer(&file.path), Ok(false)));
        if files.is_empty() {
            return Ok(());
        }
        // This property iterates over all files, so it is checked last.
        let Ok(Some(live)) = self.inner.db.property_value_cf(data, "rocksdb.sstables") else {
            return Ok(());
        };
        files.retain(|file| !live.contains(&format!("blob_file_number: {} ", file.number)));
        files.iter().try_for_each(|file| fs::remove_file(&file.path))
    }
}

/// Returns the key ranges in which a blob file may have unreadable or stale values. Its records
/// are in key order, so the intact ones bound each range. Fails if the file is unchecked.
pub(super) fn unreadable_ranges(database: &Database, blob: &LiveFile) -> io::Result<Vec<KeyRange>> {
    let mut ranges = Vec::new();
    let mut suspect = keys::everything();
    let mut is_after_damage = false;
    let visited = visit_records(database, blob, |key| {
        let Some(key) = key else {
            is_after_damage = true;
            return;
        };

        let next = [key, &[0]].concat();
        if std::mem::take(&mut is_after_damage) {
            // The damaged record may be a newer version of this key.
            ranges.push(KeyRange { from: suspect.from.clone(), to: next.clone() });
        }
        suspect.from = next;
    });

    if unless_damaged(visited)?.is_none() || is_after_damage {
        ranges.push(suspect);
    }
    Ok(ranges)
}

/// Visits each record's key, or `None` for a corrupt record. Fails if it cannot find the next record.
fn visit_records(
    database: &Database,
    blob: &LiveFile,
    mut visit: impl FnMut(Option<&[u8]>),
) -> io::Result<()> {
    let frame = (FILE_HEADER_BYTES + FILE_FOOTER_BYTES) as u64;
    let mut left = blob.bytes.checked_sub(frame).ok_or(io::ErrorKind::InvalidData)?;
    let mut file =
        BufReader::with_capacity(64 << 10, open_framed(&database.path_of(blob), blob.bytes)?);

    let mut record = Vec::new();
    while left > 0 {
        let mut head = [0; RECORD_HEADER_BYTES];
        file.read_exact(&mut head)?;
        let (lengths, _) = head.as_chunks::<8>();
        let key_bytes = u64::from_le_bytes(lengths[0]);
        let bytes = key_bytes.saturating_add(u64::from_le_bytes(lengths[1]));
        let with_head = bytes.saturating_add(RECORD_HEADER_BYTES as u64);
        if head[24..28] != masked_crc32c(&head[..24]) || with_head > left {
            return Err(io::ErrorKind::InvalidData.into());
        }

        record.resize(bytes as usize, 0);
        file.read_exact(&mut record)?;
        let offset = blob.bytes - FILE_FOOTER_BYTES as u64 - left;
        let is_intact = head[28..] == masked_crc32c(&record)
            && database.files().accepts_blob_tag(blob.name.number(), offset, &head);
        visit(is_intact.then(|| &record[..key_bytes as usize]));
        left -= with_head;
    }
    Ok(())
}

/// Opens a blob file at its first record. Fails if its size, its header or its footer is wrong.
pub(super) fn open_framed(path: &Path, bytes: u64) -> io::Result<File> {
    let mut file = File::open(path)?;
    let mut header = [0; FILE_HEADER_BYTES];
    file.read_exact(&mut header)?;
    match header.starts_with(&MAGIC) && file.metadata()?.len() == bytes && has_footer(path)? {
        true => Ok(file),
        false => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Returns whether the record of a key, whose value has this offset and size, is intact.
pub(super) fn is_value_intact(
    database: &Database,
    (file, number): (&File, u64),
    key: &[u8],
    offset: u64,
    bytes: u64,
) -> io::Result<bool> {
    let before = RECORD_HEADER_BYTES + key.len();
    let mut record = vec![0; before + bytes as usize];
    let Some(start) = offset.checked_sub(before as u64) else { return Ok(false) };
    if unless_damaged(file.read_exact_at(&mut record, start))?.is_none() {
        return Ok(false);
    }

    let (head, body) =
        record.split_first_chunk::<RECORD_HEADER_BYTES>().expect("the record has a header");
    Ok(head[24..28] == masked_crc32c(&head[..24])
        && head[28..] == masked_crc32c(body)
        && database.files().accepts_blob_tag(number, start, head))
}

fn has_footer(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let mut footer = [0; FILE_FOOTER_BYTES];
    let Some(at) = file.metadata()?.len().checked_sub(FILE_FOOTER_BYTES as u64) else {
        return Ok(false);
    };
    file.read_exact_at(&mut footer, at)?;
    Ok(footer[28..] == masked_crc32c(&footer[..28]))
}
