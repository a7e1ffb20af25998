//! Checks the write-ahead log (WAL) before RocksDB replays it.
//!
//! RocksDB's reader verifies the checksum of every record that it reaches, but mishandles three
//! kinds of damage near the end of a file (`log_reader.cc` in RocksDB 11):
//!
//! - A length that points past the end is treated as a record truncated by a crash. Intact, synced
//!   records after it are silently lost.
//! - A type byte that a bit flip has turned into a recycled-log type sends the reader into an
//!   infinite loop, so the store never opens.
//! - A block that continues with zeros is skipped.
//!
//! This module follows only the record lengths and, where the chain breaks, searches for an intact
//! record after that point. If there is one, the break is not the end of the log, and the node does
//! not start.
//!
//! After the synced mark, a damaged last record is indistinguishable from a truncated one. A log
//! that ends before the mark is rejected.
//!
//! Before that check, a tail torn by a power failure is truncated, but only after the synced mark,
//! and only where it looks like a write that never reached the disk (ADR 19).

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Layout of RocksDB's log (`log_format.h`): blocks of 32 KiB; a record is a masked crc32c (4) over
/// type and payload, length (2), type (1), payload, and does not cross blocks.
pub(super) const BLOCK_BYTES: usize = 32 << 10;
pub(super) const HEADER_BYTES: usize = 7;

/// Record types. `TYPE_FULL..=TYPE_LAST` are the data records of a log that is not recycled.
pub(super) const TYPE_FULL: u8 = 1;
pub(super) const TYPE_LAST: u8 = 4;
const TYPES_RECYCLED: [u8; 6] = [5, 6, 7, 8, 11, 131];
const TYPES_OTHER: [u8; 3] = [9, 10, TYPE_PREDECESSOR];
/// The first record of a WAL file: the number (8) and length (8) of the previous file, and its last
/// sequence number.
const TYPE_PREDECESSOR: u8 = 130;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// A position in the WAL or the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The file number.
    pub log: u64,
    pub offset: u64,
}

/// A log record is damaged or missing in a way that a crash cannot explain.
#[derive(Debug, Error)]
#[error("{file}: the record at byte {offset} is damaged or missing before the end of the log")]
pub struct WalDamage {
    pub file: PathBuf,
    pub offset: u64,
}

/// Why a log failed its check.
#[derive(Debug)]
pub(super) enum WalError {
    Damage(WalDamage),
    Io(io::Error),
}

impl From<io::Error> for WalError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Prepares a store's WAL for replay. `synced` is the position up to which it is known to be
/// durable.
pub(super) fn prepare(store: &Path, synced: Option<Position>) -> Result<(), WalError> {
    if let Some(synced) = synced {
        require_marked(store, synced)?;
        if let Some(tear) = find_tear(store, synced)? {
            truncate_at(store, tear)?;
        }
    }
    for (_, file) in logs(store)? {
        if let Some(offset) = damage_in(File::open(&file)?)? {
            return Err(WalError::Damage(WalDamage { file, offset }));
        }
        // A killed process leaves the tail unsynced, and the mark advances past this file before
        // its deletion is durable.
        File::open(&file)?.sync_data()?;
    }
    Ok(remove_empty(store)?)
}

/// Returns the current end of the last write.
///
/// A newer file without writes is ignored. Its first record is written before syncs cover the file,
/// and after a write that hit a full disk, that record overstates the length of the previous file.
pub(super) fn end(store: &Path) -> io::Result<Position> {
    let logs = logs(store)?;
    for (log, path) in logs.iter().rev() {
        let offset = last_write_end(&File::open(path)?)?;
        if offset > 0 {
            return Ok(Position { log: *log, offset });
        }
    }
    let (log, _) = logs.first().ok_or(io::ErrorKind::NotFound)?;
    Ok(Position { log: *log, offset: 0 })
}

/// Returns the end of the last complete write in a file, or 0 if there is none. Any later bytes are
/// still being written, or hit a full disk.
pub(super) fn last_write_end(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    for number in (0..length.div_ceil(BLOCK_BYTES as u64)).rev() {
        let block_at = number * BLOCK_BYTES as u64;
        let mut block = vec![0; (length - block_at).min(BLOCK_BYTES as u64) as usize];
        file.read_exact_at(&mut block, block_at)?;
        for at in offsets(&block).into_iter().rev() {
            if let Some((length, TYPE_FULL | TYPE_LAST)) = header(&block[at..])
                && is_intact(&block[at..])
            {
                return Ok(block_at + (at + HEADER_BYTES + length) as u64);
            }
        }
    }
    Ok(0)
}

/// Rejects a WAL that ends before the mark. RocksDB itself checks the lengths of all files but the
/// newest.
fn require_marked(store: &Path, synced: Position) -> Result<(), WalError> {
    let file = path(store, synced.log);
    let offset = match logs(store)?.iter().find(|(log, _)| *log >= synced.log) {
        // The marked file may have been flushed and deleted. The manifest determines whether it is
        // still needed.
        Some((log, _)) if *log > synced.log => return Ok(()),
        Some(_) => match first_flaw(File::open(&file)?, synced.offset.saturating_sub(1))? {
            Some((offset, _)) => offset,
            None => fs::metadata(&file)?.len(),
        },
        None => 0,
    };
    if offset < synced.offset { Err(WalError::Damage(WalDamage { file, offset })) } else { Ok(()) }
}

/// Returns the total size of the WAL files. Lists the store's directory.
pub(super) fn bytes(store: &Path) -> io::Result<u64> {
    // RocksDB may delete a file concurrently.
    let size = |(_, path): (u64, PathBuf)| fs::metadata(path).map_or(0, |file| file.len());
    Ok(logs(store)?.into_iter().map(size).sum())
}

/// Returns the path of the WAL file with this number.
pub(super) fn path(store: &Path, log: u64) -> PathBuf {
    store.join(format!("{log:06}.log"))
}

/// Lists the WAL files with their numbers, oldest first.
pub(super) fn logs(store: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(store)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".log")?.parse().ok());
        logs.extend(number.map(|number: u64| (number, entry.path())));
    }
    logs.sort();
    Ok(logs)
}

/// Removes empty WAL files that have a successor. RocksDB leaves them behind on a full disk, and
/// then fails to account for them. If such a file ever held data, the next file records that.
fn remove_empty(store: &Path) -> io::Result<()> {
    for (_, path) in logs(store)?.iter().rev().skip(1) {
        if fs::metadata(path)?.len() == 0 {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Returns the end of the intact records, if what follows looks torn by a power failure.
fn find_tear(store: &Path, synced: Position) -> io::Result<Option<Position>> {
    let mut logs = logs(store)?;
    logs.retain(|(log, _)| *log >= synced.log);
    let predecessors = logs.iter().filter_map(|(_, path)| predecessor(path).transpose());
    let written: Vec<Position> = predecessors.collect::<io::Result<_>>()?;
    for (log, path) in logs {
        let length = fs::metadata(&path)?.len();
        let from = if log == synced.log { synced.offset } else { 0 };
        let is_short = written.iter().any(|end| end.log == log && end.offset > length);
        let offset = match first_flaw(File::open(path)?, from)? {
            Some((_, Flaw::Corrupt)) => return Ok(None),
            Some((offset, Flaw::Zeroed)) => offset,
            Some((_, Flaw::Truncated)) | None if is_short => length,
            Some((_, Flaw::Truncated)) | None => continue,
        };
        return Ok(Some(Position { log, offset }));
    }
    Ok(None)
}

/// Why a record is not intact.
pub(super) enum Flaw {
    /// The record's part of some sector was never written.
    Zeroed,
    /// The file ends within the record.
    Truncated,
    /// Any other damage.
    Corrupt,
}

/// Finds the first record that is not intact, starting at the block that contains offset `from`.
pub(super) fn first_flaw(mut file: File, from: u64) -> io::Result<Option<(u64, Flaw)>> {
    let mut block_at = file.seek(SeekFrom::Start(from - from % BLOCK_BYTES as u64))?;
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    while file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
        let mut at = 0;
        while let Some((length, _)) = header(&block[at..]) {
            let end = at + HEADER_BYTES + length;
            if is_intact(&block[at..]) {
                at = end;
                continue;
            }
            // Earlier records may share this record's first sector.
            let mut sectors = (at - at % SECTOR_BYTES..end.min(block.len())).step_by(SECTOR_BYTES);
            let part =
                |sector: usize| &block[sector.max(at)..(sector + SECTOR_BYTES).min(block.len())];
            let flaw = match sectors.any(|sector| part(sector).iter().all(|byte| *byte == 0)) {
                true => Flaw::Zeroed,
                false if end > block.len() && end <= BLOCK_BYTES => Flaw::Truncated,
                false => Flaw::Corrupt,
            };
            return Ok(Some((block_at + at as u64, flaw)));
        }
        block_at += block.len() as u64;
        block.clear();
    }
    Ok(None)
}

/// Returns the end of the previous WAL file, as recorded in this file's first record.
pub(super) fn predecessor(path: &Path) -> io::Result<Option<Position>> {
    let mut first = Vec::new();
    File::open(path)?.take(SECTOR_BYTES as u64).read_to_end(&mut first)?;
    if !is_intact(&first) || first[HEADER_BYTES - 1] != TYPE_PREDECESSOR {
        return Ok(None);
    }
    let (&[log, offset, ..], _) = first[HEADER_BYTES..].as_chunks::<8>() else { return Ok(None) };
    Ok(Some(Position { log: u64::from_le_bytes(log), offset: u64::from_le_bytes(offset) }))
}

/// Drops everything from `tear` on. The newest file is deleted first, so that another power failure
/// leaves no new gap.
fn truncate_at(store: &Path, tear: Position) -> io::Result<()> {
    for (log, path) in logs(store)?.into_iter().rev() {
        if log > tear.log {
            fs::remove_file(path)?;
            File::open(store)?.sync_all()?;
        } else if log == tear.log {
            let file = File::options().write(true).open(&path)?;
            file.set_len(tear.offset)?;
            file.sync_all()?;
            let file = path.display();
            let offset = tear.offset;
            tracing::warn!(
                %file,
                offset,
                "the write-ahead log has a torn tail, as after a power failure; discarding the tail"
            );
        }
    }
    Ok(())
}

/// The result of following the record lengths in one block.
enum BlockScan {
    /// The records extend to the end of the block.
    Complete,
    /// The chain of records breaks at this offset in the block.
    Broken(usize),
    /// The record at this offset cannot result from a crash.
    Impossible(usize),
}

/// Returns the offset of damage before the end of a WAL file, if any.
fn damage_in(mut file: impl Read) -> io::Result<Option<u64>> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut block_at = 0_u64;
    let mut broken_at: Option<u64> = None;

    loop {
        block.clear();
        file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if block.is_empty() {
            return Ok(None);
        }

        if broken_at.is_some() {
            // Every block starts with a record. After a break, one intact record there proves the
            // damage.
            if is_intact(&block) {
                return Ok(broken_at);
            }
        } else {
            match scan_block(&block) {
                BlockScan::Complete => {}
                BlockScan::Impossible(at) => return Ok(Some(block_at + at as u64)),
                BlockScan::Broken(at) => {
                    broken_at = Some(block_at + at as u64);
                    if (at + 1..block.len()).any(|next| is_intact(&block[next..])) {
                        return Ok(broken_at);
                    }
                }
            }
        }

        block_at += block.len() as u64;
    }
}

fn scan_block(block: &[u8]) -> BlockScan {
    let mut at = 0;
    loop {
        let rest = &block[at..];
        let Some((length, kind)) = header(rest) else {
            // Shorter than a header: the padding of a full block, or a truncated header.
            return BlockScan::Complete;
        };
        if TYPES_RECYCLED.contains(&kind) {
            return BlockScan::Impossible(at);
        }
        if kind == 0 && length == 0 || HEADER_BYTES + length > rest.len() {
            return BlockScan::Broken(at);
        }
        at += HEADER_BYTES + length;
    }
}

/// Returns the start offsets of a log's records.
pub(super) fn offsets(log: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    for (number, block) in log.chunks(BLOCK_BYTES).enumerate() {
        let mut at = 0;
        while let Some((length, _)) = block.get(at..).and_then(header) {
            offsets.push(number * BLOCK_BYTES + at);
            at += HEADER_BYTES + length;
        }
    }
    offsets
}

/// Returns the payloads of a log's records, up to the first record that is not intact.
pub(super) fn records(log: &[u8]) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    let mut payload = Vec::new();
    for fragment in offsets(log).into_iter().map(|at| &log[at..]).take_while(|it| is_intact(it)) {
        let Some((length, kind)) = header(fragment) else { break };
        payload.extend(&fragment[HEADER_BYTES..HEADER_BYTES + length]);
        if matches!(kind, TYPE_FULL | TYPE_LAST) {
            records.push(std::mem::take(&mut payload));
        }
    }
    records
}

/// Parses the length and type from a record header.
pub(super) fn header(bytes: &[u8]) -> Option<(usize, u8)> {
    let header = bytes.first_chunk::<HEADER_BYTES>()?;
    Some((usize::from(u16::from_le_bytes([header[4], header[5]])), header[6]))
}

/// Returns whether `bytes` starts with a record that has a valid checksum.
pub(super) fn is_intact(bytes: &[u8]) -> bool {
    let Some((length, kind)) = header(bytes) else { return false };
    let known = (TYPE_FULL..=TYPE_LAST).contains(&kind) || TYPES_OTHER.contains(&kind);
    let Some(covered) = bytes.get(HEADER_BYTES - 1..HEADER_BYTES + length) else { return false };
    known && bytes.first_chunk::<4>().is_some_and(|sum| *sum == masked_crc32c(covered))
}

/// RocksDB's masked crc32c (`util/crc32c.h`): rotated and offset, so that checksums of data that
/// embeds checksums stay meaningful.
pub(super) fn masked_crc32c(bytes: &[u8]) -> [u8; 4] {
    const MASK: u32 = 0xa282_ead8;
    crc32c(bytes).rotate_right(15).wrapping_add(MASK).to_le_bytes()
}

/// CRC-32C (Castagnoli, RFC 3720).
fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_that_of_rfc_3720() {
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
    }
}
