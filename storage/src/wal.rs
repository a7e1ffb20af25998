//! A look at the write-ahead log before RocksDB replays it.
//!
//! RocksDB's reader verifies the checksum of every record that it reaches, but three kinds of damage
//! near a file's end get past it (`log_reader.cc` of RocksDB 11). A length that points past the end
//! counts as a record cut off by a crash, even if intact and synced records follow: tried, they are
//! lost without a word. A type byte that one flipped bit turned into that of a recycled log sends the
//! reader into an endless loop: tried, the store never opens. A block that goes on in zeros is
//! skipped. This walk follows the lengths alone and, where they break off, looks for an intact record
//! after that place. If there is one, what broke was not the end of the log, and the node does not
//! start.
//!
//! Behind the mark it cannot tell a damaged last record from one that was cut off; nobody could. A log that ends before the
//! mark is refused.
//!
//! Before that, what a power cut has torn is cut off: only behind the place up to which the log is known to have been
//! durable, and only where it looks like a write that did not arrive (ADR 19).

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Layout of RocksDB's log (`log_format.h`): blocks of 32 KiB; a record is a masked crc32c (4) over
/// type and payload, length (2), type (1), payload, and does not cross blocks.
const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;

/// Types from here on that records of a log that is not recycled have.
const TYPE_FULL: u8 = 1;
const TYPE_LAST: u8 = 4;
const TYPES_RECYCLED: [u8; 6] = [5, 6, 7, 8, 11, 131];
const TYPES_OTHER: [u8; 3] = [9, 10, TYPE_PREDECESSOR];
/// The first record of a log file: number (8) and length (8) of the one before it, and its last sequence number.
const TYPE_PREDECESSOR: u8 = 130;
/// What a disk writes as a whole.
const SECTOR_BYTES: usize = 512;

/// A place in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// Number of the file.
    pub log: u64,
    /// Where in it.
    pub offset: u64,
}

/// A record of the log is damaged or missing, and no crash explains it.
#[derive(Debug, Error)]
#[error("{file}: the record at byte {offset} is damaged or missing before the end of the log")]
pub struct WalDamage {
    /// The log file.
    pub file: PathBuf,
    /// Where in it.
    pub offset: u64,
}

/// Why the log was not found to be whole.
#[derive(Debug)]
pub(super) enum WalError {
    /// It is damaged.
    Damage(WalDamage),
    /// It cannot be read.
    Io(io::Error),
}

impl From<io::Error> for WalError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Makes the log of a store ready to be replayed. `synced` says up to where it was durable at the least.
pub(super) fn prepare(store: &Path, synced: Option<Position>) -> Result<(), WalError> {
    if let Some(synced) = synced {
        require_marked(store, synced)?;
        if let Some(tear) = find_tear(store, synced)? {
            cut(store, tear)?;
        }
    }
    for (_, file) in logs(store)? {
        if let Some(offset) = damage_in(File::open(&file)?)? {
            return Err(WalError::Damage(WalDamage { file, offset }));
        }
        // A killed process leaves its end unsynced, and the mark passes the file before it is gone for good.
        File::open(&file)?.sync_data()?;
    }
    Ok(remove_empty(store)?)
}

/// As [`prepare`], but damage is cut off with all that follows it. Returns where. Only for a copy of a store.
pub(super) fn cut_at_damage(
    store: &Path,
    mut synced: Option<Position>,
) -> io::Result<Option<Position>> {
    let mut first: Option<Position> = None;
    loop {
        let WalDamage { file, offset } = match prepare(store, synced.take()) {
            Ok(()) => return Ok(first),
            Err(WalError::Io(error)) => return Err(error),
            Err(WalError::Damage(damage)) => damage,
        };
        let log = file.file_stem().and_then(|number| number.to_str()?.parse().ok());
        let at = Position { log: log.ok_or(io::ErrorKind::InvalidFilename)?, offset };
        if first.replace(at).is_some_and(|before| before <= at) {
            return Err(io::Error::other(WalDamage { file, offset }));
        }
        cut(store, at)?;
    }
}

/// Cuts the log at its first gap: a record that is not intact, or writes that the next file says are missing. Without
/// paranoid checks, RocksDB would skip the gap and replay what follows. Only for a copy of a store.
pub(super) fn cut_at_gap(store: &Path) -> io::Result<()> {
    let mut previous: Option<Position> = None;
    for (log, path) in logs(store)? {
        if let (Some(end), Some(expected)) = (previous, predecessor(&path)?)
            && end < expected
        {
            return cut(store, end);
        }
        if let Some((offset, _)) = first_flaw(File::open(&path)?, 0)? {
            return cut(store, Position { log, offset });
        }
        previous = Some(Position { log, offset: fs::metadata(&path)?.len() });
    }
    Ok(())
}

/// Where the last write ends now.
///
/// A newer file without writes does not count. It gets its first record before syncs know of it; and after a write for which
/// the disk had no room, that record promises more of the file before it than there ever was.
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

/// Where the last complete write in a file ends; 0 without one. What follows is still being written, or found no room.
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

/// Refuses a log that ends before the mark. RocksDB knows the lengths of all files but the newest.
fn require_marked(store: &Path, synced: Position) -> Result<(), WalError> {
    let file = path(store, synced.log);
    let offset = match logs(store)?.iter().find(|(log, _)| *log >= synced.log) {
        // Its content may be in table files by now: the manifest will tell.
        Some((log, _)) if *log > synced.log => return Ok(()),
        Some(_) => match first_flaw(File::open(&file)?, synced.offset.saturating_sub(1))? {
            Some((offset, _)) => offset,
            None => fs::metadata(&file)?.len(),
        },
        None => 0,
    };
    if offset < synced.offset { Err(WalError::Damage(WalDamage { file, offset })) } else { Ok(()) }
}

/// The size of all log files. Lists the store's directory.
pub(super) fn bytes(store: &Path) -> io::Result<u64> {
    // RocksDB may delete a file meanwhile.
    let size = |(_, path): (u64, PathBuf)| fs::metadata(path).map_or(0, |file| file.len());
    Ok(logs(store)?.into_iter().map(size).sum())
}

/// The log file with this number.
pub(super) fn path(store: &Path, log: u64) -> PathBuf {
    store.join(format!("{log:06}.log"))
}

/// The log files with their numbers, the oldest first.
fn logs(store: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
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

/// Removes log files without a byte that have a successor: RocksDB leaves them behind where the disk had no room,
/// and then misses them. If one ever held something, the next one says so.
fn remove_empty(store: &Path) -> io::Result<()> {
    for (_, path) in logs(store)?.iter().rev().skip(1) {
        if fs::metadata(path)?.len() == 0 {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Where the intact records end, if it was a power cut that ended them.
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
            Some((_, Flaw::Garbled)) => return Ok(None),
            Some((offset, Flaw::Zeroed)) => offset,
            Some((_, Flaw::CutOff)) | None if is_short => length,
            Some((_, Flaw::CutOff)) | None => continue,
        };
        return Ok(Some(Position { log, offset }));
    }
    Ok(None)
}

/// What is wrong with a record.
pub(super) enum Flaw {
    /// Its part of a sector was never written.
    Zeroed,
    /// The file ends before it does.
    CutOff,
    /// Anything else.
    Garbled,
}

/// The first record that is not intact, in the block with this offset and those after it.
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
            // What was written before the record may share its first sector.
            let mut sectors = (at - at % SECTOR_BYTES..end.min(block.len())).step_by(SECTOR_BYTES);
            let part =
                |sector: usize| &block[sector.max(at)..(sector + SECTOR_BYTES).min(block.len())];
            let flaw = match sectors.any(|sector| part(sector).iter().all(|byte| *byte == 0)) {
                true => Flaw::Zeroed,
                false if end > block.len() && end <= BLOCK_BYTES => Flaw::CutOff,
                false => Flaw::Garbled,
            };
            return Ok(Some((block_at + at as u64, flaw)));
        }
        block_at += block.len() as u64;
        block.clear();
    }
    Ok(None)
}

/// Where the file before this one ended, as it says itself.
fn predecessor(path: &Path) -> io::Result<Option<Position>> {
    let mut first = Vec::new();
    File::open(path)?.take(SECTOR_BYTES as u64).read_to_end(&mut first)?;
    if !is_intact(&first) || first[HEADER_BYTES - 1] != TYPE_PREDECESSOR {
        return Ok(None);
    }
    let (&[log, offset, ..], _) = first[HEADER_BYTES..].as_chunks::<8>() else { return Ok(None) };
    Ok(Some(Position { log: u64::from_le_bytes(log), offset: u64::from_le_bytes(offset) }))
}

/// Drops everything from a place on. The newest goes first, so that another power cut leaves no new hole.
fn cut(store: &Path, tear: Position) -> io::Result<()> {
    for (log, path) in logs(store)?.into_iter().rev() {
        if log > tear.log {
            fs::remove_file(path)?;
            File::open(store)?.sync_all()?;
        } else if log == tear.log {
            let file = File::options().write(true).open(&path)?;
            file.set_len(tear.offset)?;
            file.sync_all()?;
            let (file, offset) = (path.display(), tear.offset);
            tracing::warn!(
                %file,
                offset,
                "the write-ahead log has a torn tail, as after a power failure; discarding the tail"
            );
        }
    }
    Ok(())
}

/// What one block of the log shows.
enum Walk {
    /// Records up to its end.
    Whole,
    /// A record that breaks off at this place in the block.
    Broken(usize),
    /// A record that no crash leaves behind.
    Impossible(usize),
}

/// Where a log is damaged before its end.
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
            // A block begins with a record: after a break, an intact one there is enough.
            if is_intact(&block) {
                return Ok(broken_at);
            }
        } else {
            match walk(&block) {
                Walk::Whole => {}
                Walk::Impossible(at) => return Ok(Some(block_at + at as u64)),
                Walk::Broken(at) => {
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

fn walk(block: &[u8]) -> Walk {
    let mut at = 0;
    loop {
        let rest = &block[at..];
        let Some((length, kind)) = header(rest) else {
            // Less than a header: padding of a full block, or a header that was cut off.
            return Walk::Whole;
        };
        if TYPES_RECYCLED.contains(&kind) {
            return Walk::Impossible(at);
        }
        if kind == 0 && length == 0 || HEADER_BYTES + length > rest.len() {
            return Walk::Broken(at);
        }
        at += HEADER_BYTES + length;
    }
}

/// Where the records of a log begin.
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

/// The payloads of a log's records, up to the first that is not intact.
pub(super) fn records(log: &[u8]) -> Vec<Vec<u8>> {
    let (mut records, mut payload) = (Vec::new(), Vec::new());
    for fragment in offsets(log).into_iter().map(|at| &log[at..]).take_while(|it| is_intact(it)) {
        let Some((length, kind)) = header(fragment) else { break };
        payload.extend(&fragment[HEADER_BYTES..HEADER_BYTES + length]);
        if matches!(kind, TYPE_FULL | TYPE_LAST) {
            records.push(std::mem::take(&mut payload));
        }
    }
    records
}

/// Length and type in a record's header.
fn header(bytes: &[u8]) -> Option<(usize, u8)> {
    let header = bytes.first_chunk::<HEADER_BYTES>()?;
    Some((usize::from(u16::from_le_bytes([header[4], header[5]])), header[6]))
}

/// Whether the bytes begin with a record whose checksum is right.
fn is_intact(bytes: &[u8]) -> bool {
    let Some((length, kind)) = header(bytes) else { return false };
    let known = (TYPE_FULL..=TYPE_LAST).contains(&kind) || TYPES_OTHER.contains(&kind);
    let Some(covered) = bytes.get(HEADER_BYTES - 1..HEADER_BYTES + length) else { return false };
    known && bytes.first_chunk::<4>().is_some_and(|sum| *sum == masked_crc32c(covered))
}

/// RocksDB's form of a crc32c (`util/crc32c.h`): rotated and shifted, so that sums of data that
/// holds sums stay meaningful.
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
