//! Reads all intact write batches of a WAL, and reports the holes between them.
//!
//! A hole is a place where batches may be lost: damaged records, a file that is too short, or
//! missing files. A tail that a power failure can explain is no hole.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::batch::Batch;
use super::flushed::Flushed;
use crate::wal::{
    self, BLOCK_BYTES, Flaw, HEADER_BYTES, Position, TYPE_FULL, TYPE_LAST, header, is_intact,
};

const TYPE_FIRST: u8 = 2;
const TYPE_MIDDLE: u8 = 3;

/// Counts for an unknown number of lost batches. Only none, one and more make a difference.
pub(super) const SEVERAL: u64 = 2;

pub(super) enum Event<'a> {
    /// An intact batch in the WAL file with this number.
    Batch(u64, Batch<'a>),
    Hole(Hole),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Hole {
    /// Where the damage was noticed.
    pub at: Position,
    /// The first and the last file that may have held the lost batches.
    pub first_log: u64,
    pub last_log: u64,
    /// The number of lost batches. It is 0 if the damaged record was no batch.
    pub batches: u64,
    /// The first sequence number after the last intact batch, if there is such a batch.
    pub sequence: Option<u64>,
    /// Whether a power failure explains the hole, provided that no intact batch follows.
    is_torn: bool,
}

impl Hole {
    /// Returns a hole of unknown size in the files `first_log..=last_log`.
    pub fn in_files(first_log: u64, last_log: u64) -> Self {
        let at = Position { log: last_log, offset: 0 };
        Self { at, first_log, last_log, batches: SEVERAL, sequence: None, is_torn: false }
    }
}

/// Visits the batches and holes of the WAL files in `directory`, in order. Skips the files that all
/// column families have flushed. `synced` is the position up to which the WAL was durable.
pub(super) fn scan(
    directory: &Path,
    flushed: &Flushed,
    synced: Option<Position>,
    visit: &mut dyn FnMut(Event<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let [oldest_log, .., newest_log] = flushed.first_logs();
    let mut scanner = Scanner {
        flushed,
        synced,
        visit,
        lengths: BTreeMap::new(),
        linked_log: oldest_log,
        previous: None,
        fragments: None,
        hole: None,
    };
    for (log, path) in wal::logs(directory)? {
        if log >= oldest_log {
            scanner.read_file(log, &path)?;
        }
    }

    let known_end = synced.max(Some(Position { log: newest_log, offset: 0 }));
    let end = scanner.lengths.last_key_value().map(|(&log, &offset)| Position { log, offset });
    if let Some(known_end) = known_end.filter(|_| end < known_end) {
        let at = end.filter(|end| end.log == known_end.log);
        let at = at.unwrap_or(Position { log: known_end.log, offset: 0 });
        scanner.note_damage(at, SEVERAL, false);
    }
    match scanner.hole {
        Some(hole) if !hole.is_torn => (scanner.visit)(Event::Hole(hole)),
        Some(_) | None => Ok(()),
    }
}

struct Scanner<'a> {
    flushed: &'a Flushed,
    synced: Option<Position>,
    visit: &'a mut dyn FnMut(Event<'_>) -> io::Result<()>,
    /// The lengths of the files that have been read.
    lengths: BTreeMap<u64, u64>,
    /// The newest file before which all losses are known.
    linked_log: u64,
    /// The file of the last intact batch, and the sequence number after that batch.
    previous: Option<(u64, u64)>,
    /// The start of a batch that continues in the next block.
    fragments: Option<Vec<u8>>,
    /// The damage since the last intact batch.
    hole: Option<Hole>,
}

impl Scanner<'_> {
    fn read_file(&mut self, log: u64, path: &Path) -> io::Result<()> {
        if let Some(expected) = wal::predecessor(path)? {
            self.check_predecessor(expected);
            self.linked_log = log;
        }

        let mut file = File::open(path)?;
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let mut offset = 0;
        while file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
            self.read_block(&block, Position { log, offset }, path)?;
            offset += block.len() as u64;
            block.clear();
        }

        self.fragments = None;
        self.lengths.insert(log, offset);
        Ok(())
    }

    /// Checks the previous file against the end that its successor has recorded.
    fn check_predecessor(&mut self, expected: Position) {
        let [oldest_log, ..] = self.flushed.first_logs();
        let length = self.lengths.get(&expected.log).copied();
        let at = Position { log: expected.log, offset: length.unwrap_or(0) };
        if expected.log >= oldest_log && at < expected {
            let is_torn = length.is_some() && self.is_unsynced(at);
            self.note_damage(at, SEVERAL, is_torn);
        }
    }

    fn read_block(&mut self, block: &[u8], start: Position, path: &Path) -> io::Result<()> {
        let mut next = 0;
        while let Some((length, kind)) = header(&block[next..]) {
            let at = Position { log: start.log, offset: start.offset + next as u64 };
            if is_intact(&block[next..]) {
                let payload = &block[next + HEADER_BYTES..][..length];
                self.read_fragment(kind, payload, at)?;
                next += HEADER_BYTES + length;
                continue;
            }

            let (end, is_one_record) = skip_damage(block, next);
            // Files may be missing before a file whose first record is unreadable.
            let batches = if is_one_record && self.linked_log == at.log { 1 } else { SEVERAL };
            let is_torn = match wal::first_flaw(File::open(path)?, at.offset)? {
                Some((_, Flaw::Zeroed)) => self.is_unsynced(at),
                Some((_, Flaw::Truncated)) => !is_one_record && self.synced <= Some(at),
                Some((_, Flaw::Corrupt)) | None => false,
            };
            self.fragments = None;
            self.note_damage(at, batches, is_torn);
            next = end;
        }
        Ok(())
    }

    fn read_fragment(&mut self, kind: u8, payload: &[u8], at: Position) -> io::Result<()> {
        let is_start = matches!(kind, TYPE_FULL | TYPE_FIRST);
        let is_continuation = matches!(kind, TYPE_MIDDLE | TYPE_LAST);
        let lacks_end = is_start && self.fragments.is_some();
        let lacks_start = is_continuation && self.fragments.is_none();
        if lacks_end || (lacks_start && self.hole.is_none()) {
            self.note_damage(at, SEVERAL, false);
        }

        match (kind, self.fragments.take()) {
            (TYPE_FULL, _) => self.read_batch(payload, at)?,
            (TYPE_FIRST, _) => self.fragments = Some(payload.to_vec()),
            (TYPE_MIDDLE, Some(mut record)) => {
                record.extend_from_slice(payload);
                self.fragments = Some(record);
            }
            (TYPE_LAST, Some(mut record)) => {
                record.extend_from_slice(payload);
                self.read_batch(&record, at)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn read_batch(&mut self, record: &[u8], at: Position) -> io::Result<()> {
        let batch = Batch::parse(record, self.flushed);
        let Some(batch) = batch.filter(|batch| self.is_plausible(batch.sequence, at)) else {
            self.note_damage(at, SEVERAL, false);
            return Ok(());
        };

        let is_consecutive = self.previous.map(|(_, sequence)| sequence == batch.sequence);
        if self.linked_log != at.log && is_consecutive == Some(false) {
            self.note_damage(at, SEVERAL, false);
        }
        match self.hole.take() {
            // A full disk leaves a torn file, and the write is repeated in the next file.
            Some(hole) if is_consecutive == Some(true) && hole.is_torn => {}
            Some(hole) if is_consecutive == Some(true) => {
                (self.visit)(Event::Hole(Hole { batches: 0, ..hole }))?;
            }
            Some(hole) => (self.visit)(Event::Hole(hole))?,
            None => {}
        }

        self.linked_log = at.log;
        let next_sequence = batch.sequence.saturating_add(batch.operations.len() as u64);
        self.previous = Some((at.log, next_sequence));
        (self.visit)(Event::Batch(at.log, batch))
    }

    /// Returns whether a batch belongs at this place. A valid checksum does not prove that: the disk
    /// may have misplaced a block, and a client's value may contain WAL records.
    fn is_plausible(&self, sequence: u64, at: Position) -> bool {
        let Some((_, expected)) = self.previous.filter(|(log, _)| *log == at.log) else {
            return true;
        };
        // Each operation takes more than a byte. Without a hole, an ingestion has skipped numbers.
        let skipped_max = self.hole.map_or(u64::MAX, |hole| at.offset - hole.at.offset);
        sequence.checked_sub(expected).is_some_and(|skipped| skipped <= skipped_max)
    }

    fn is_unsynced(&self, at: Position) -> bool {
        self.synced.is_some_and(|synced| synced <= at)
    }

    fn note_damage(&mut self, at: Position, batches: u64, is_torn: bool) {
        let hole = self.hole.get_or_insert(Hole {
            at,
            first_log: self.linked_log.min(at.log),
            last_log: at.log,
            batches: 0,
            sequence: self.previous.map(|(_, sequence)| sequence),
            is_torn,
        });
        hole.last_log = hole.last_log.max(at.log);
        hole.batches += batches;
        hole.is_torn &= is_torn;
    }
}

/// Returns where reading resumes after the damaged record at `at`, and whether only that record is
/// skipped.
fn skip_damage(block: &[u8], at: usize) -> (usize, bool) {
    let starts = (at + HEADER_BYTES..block.len()).filter(|next| starts_chain(block, *next));
    let candidates: Vec<usize> = starts.chain([block.len()]).collect();

    // If only the length is damaged, the checksum matches the bytes up to the next record.
    let matches_checksum = |next: &&usize| {
        block[at..].starts_with(&wal::masked_crc32c(&block[at + HEADER_BYTES - 1..**next]))
    };
    if let Some(next) = candidates.iter().find(matches_checksum) {
        return (*next, true);
    }

    // The length takes precedence over earlier candidates, which may lie inside a client's value.
    let length = header(&block[at..]).map_or(0, |(length, _)| length);
    let end = at + HEADER_BYTES + length;
    let is_boundary = |rest: &[u8]| rest.len() < HEADER_BYTES || is_intact(rest);
    match length > 0 && block.get(end..).is_some_and(is_boundary) {
        true => (end, true),
        false => (candidates[0], false),
    }
}

/// Returns whether intact records lead from `at` to the end of the block, or to a torn tail.
fn starts_chain(block: &[u8], at: usize) -> bool {
    let mut rest = &block[at..];
    if !is_intact(rest) {
        return false;
    }
    while let Some((length, _)) = header(rest) {
        if !is_intact(rest) {
            let is_truncated = block.len() < BLOCK_BYTES && HEADER_BYTES + length > rest.len();
            return is_truncated || rest.last() == Some(&0);
        }
        rest = &rest[HEADER_BYTES + length..];
    }
    true
}
