//! Verifies the store's files as they are on the disk. Other reads may be served from a cache, and
//! skip obsolete rows that the next start or compaction needs.

use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crc_fast::{CrcAlgorithm, Digest};
use placement::PartitionId;
use thiserror::Error;

use super::{is_damage, is_io_damage};
use crate::blobs;
use crate::database::Database;
use crate::error::chain;
use crate::internals::{EngineError, FileName, LiveFile};
use crate::keys::{self, Family};

const READ_BYTES: usize = 256 << 10;
/// Direct I/O needs buffers that are aligned to the disk's blocks.
const ALIGNMENT: usize = 4096;

/// Is called with the size of each read. It may block, and may stop the verification.
type Pace<'a> = &'a mut dyn FnMut(usize) -> ControlFlow<()>;

/// What is wrong with a table or blob file.
#[derive(Clone, Debug, Error)]
pub(crate) enum FileFault {
    #[error("{0}")]
    Unreadable(String),
    #[error("its checksum is wrong, although those of its blocks are right")]
    Checksum,
}

impl EngineError {
    /// Returns whether reading a table file failed because of its bytes. A damaged footer can look
    /// like an unknown format.
    pub(super) fn is_unreadable_table(&self) -> bool {
        is_damage(&self.0) || self.0.starts_with("Not implemented")
    }
}

impl From<io::Error> for EngineError {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

impl Database {
    /// Verifies the files of one partition, and that partition's share of the files that all
    /// partitions use. `voters` are the partitions of the local voters, in ascending order.
    /// Scrubbing each of them verifies the whole data directory.
    ///
    /// # Errors
    /// The reason why a file is unchecked. The scrub must be repeated.
    pub fn verify_files(
        &self,
        partition: PartitionId,
        voters: &[PartitionId],
        pace: Pace<'_>,
    ) -> Result<(), String> {
        let is_own_share =
            |number: u64| voters.get(number as usize % voters.len().max(1)) == Some(&partition);

        let mut verified = self.verify_logs(is_own_share).map_err(|it| format!("a log file: {it}"));
        for file in self.live_files() {
            let is_own = match sole_partition(&file).filter(|owner| voters.contains(owner)) {
                Some(owner) => owner == partition,
                None => is_own_share(file.name.number()),
            };
            if !is_own {
                continue;
            }

            let is_intact = match file.checksum {
                Some(expected) => match checksum_on_disk(&self.path_of(&file), pace) {
                    Ok(None) => return verified,
                    Ok(Some(found)) => Ok(found == expected),
                    Err(error) if is_io_damage(&error) => Ok(false),
                    Err(error) => Err(error.to_string()),
                },
                None if pace(file.bytes as usize).is_break() => return verified,
                None => self.find_fault(&file).map(|it| it.is_none()).map_err(|it| chain(&it)),
            };
            // A compaction may have deleted the file meanwhile.
            if is_intact == Ok(true) || !self.live_files().iter().any(|it| it.name == file.name) {
                continue;
            }
            match is_intact {
                Ok(_) => self.record_damaged_file(file.name),
                Err(cause) => verified = verified.and(Err(format!("{}: {cause}", file.name))),
            }
        }
        verified
    }

    /// Records why a partition's scrub has left data unchecked, or with `None` that it has not.
    pub fn record_unchecked(&self, partition: PartitionId, cause: Option<String>) {
        let mut unchecked = self.inner.damage.unchecked.lock();
        match cause {
            Some(cause) => unchecked.insert(partition, cause),
            None => unchecked.remove(&partition),
        };
    }

    /// Returns a local partition whose last scrub has left data unchecked, and the cause.
    #[must_use]
    pub fn unchecked(&self) -> Option<(PartitionId, String)> {
        if self.inner.damage.unchecked.lock().is_empty() {
            return None;
        }

        let local = self.try_generations();
        let mut unchecked = self.inner.damage.unchecked.lock();
        if let Ok(local) = local {
            unchecked.retain(|partition, _| local.iter().any(|(it, _)| it == partition));
        }
        unchecked.first_key_value().map(|(partition, cause)| (*partition, cause.clone()))
    }

    /// Records the files that are missing or have the wrong size. RocksDB opens most files only when
    /// it reads them.
    pub(crate) fn verify_file_sizes(&self) {
        for file in self.live_files() {
            let is_damaged = match fs::metadata(self.path_of(&file)) {
                Ok(metadata) => metadata.len() != file.bytes,
                Err(error) => is_io_damage(&error),
            };
            if is_damaged && self.live_files().iter().any(|live| live.name == file.name) {
                self.record_damaged_file(file.name);
            }
        }
    }

    /// Reads a whole file. Fails only for reasons that say nothing about the file.
    pub(crate) fn find_fault(&self, file: &LiveFile) -> Result<Option<FileFault>, EngineError> {
        let path = self.path_of(file);
        // This also makes the reads below see the disk.
        drop_cached_pages(&path);
        let checksum = match checksum_on_disk(&path, &mut |_| ControlFlow::Continue(())) {
            Ok(checksum) => checksum,
            Err(error) if is_io_damage(&error) => {
                return Ok(Some(FileFault::Unreadable(error.to_string())));
            }
            Err(error) => return Err(error.into()),
        };
        if file.checksum.is_some() && file.checksum == checksum {
            return Ok(None);
        }

        let unreadable = match file.name {
            FileName::Table(_) => match self.verify_blocks(file) {
                Ok(()) => None,
                Err(error) if error.is_unreadable_table() => Some(error.0),
                Err(error) => return Err(error),
            },
            FileName::Blob(_) => {
                let ranges = blobs::unreadable_ranges(self, file)?;
                ranges.first().map(|_| "a value is unreadable".to_owned())
            }
        };
        Ok(unreadable.map(FileFault::Unreadable).or(file.checksum.map(|_| FileFault::Checksum)))
    }

    pub(crate) fn path_of(&self, file: &LiveFile) -> PathBuf {
        self.inner.directory.store().join(file.name.to_string())
    }
}

/// Returns the partition of a table file that has the data of only one.
fn sole_partition(file: &LiveFile) -> Option<PartitionId> {
    let (first, ..) = keys::parse_data(&file.first_key)?;
    let (last, ..) = keys::parse_data(&file.last_key)?;
    (file.family == Family::Data && first == last).then_some(first)
}

/// Computes a file's CRC32C. Direct I/O neither uses the page cache nor evicts other pages from it.
/// Returns `None` if `pace` stops it.
fn checksum_on_disk(path: &Path, pace: Pace<'_>) -> io::Result<Option<u32>> {
    let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(path);
    match direct.and_then(|file| checksum_of(file, pace)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            checksum_of(File::open(path)?, pace)
        }
        checksum => checksum,
    }
}

fn checksum_of(mut file: File, pace: Pace<'_>) -> io::Result<Option<u32>> {
    let mut memory = vec![0; READ_BYTES + ALIGNMENT];
    let start = memory.as_ptr().align_offset(ALIGNMENT);
    let buffer = &mut memory[start..start + READ_BYTES];

    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    let mut left = file.metadata()?.len();
    while left > 0
        && let bytes @ 1.. = file.read(buffer)?
    {
        digest.update(&buffer[..bytes]);
        left = left.saturating_sub(bytes as u64);
        if pace(bytes).is_break() {
            return Ok(None);
        }
    }
    Ok(Some(digest.finalize() as u32))
}

/// Makes the next reads of a file come from the disk, apart from pages that are not written yet.
pub(crate) fn drop_cached_pages(path: &Path) {
    // The reads report any error.
    if let Ok(file) = File::open(path) {
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    }
}
