//! Counts one replica: its keys, their bytes, and the size of the table files that a snapshot of it
//! would produce.
//!
//! Every key is visited, but only samples are compressed or read from blob files. Each sample
//! represents the rows up to the next sample.

use std::ffi::{c_char, c_int};
use std::time::{Duration, Instant};

use rocksdb::ReadOptions;

use super::super::database::Database;
use super::super::keys::{DATA_PREFIX_BYTES, Family, KeyRange};
use super::super::read_point::set_deadline;
use super::rows::Rows;
use super::scale;

/// Small rows are compressed together, in blocks as large as those of table files.
const BLOCK_BYTES: u64 = 8 << 10;
/// Records of at least this size are sampled individually.
const LARGE_BYTES_MIN: usize = 4 << 10;
/// The index entry and the trailer of a block.
const BLOCK_OVERHEAD_BYTES: u64 = 40;
/// The maximum distance between samples. A prime, so that it does not align with a pattern in the
/// keys.
const STRIDE_MAX: u64 = 17;
/// How far a single step may overrun the deadline, for example in a long run of tombstones.
const OVERRUN_MAX: Duration = Duration::from_millis(100);

/// The result of a count.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub keys: u64,
    /// Bytes of keys and records, uncompressed.
    pub bytes: u64,
    /// Size of table files that would hold only these records.
    pub stored: u64,
    /// The part of `stored` that is in blob files on this node.
    pub in_blobs: u64,
}

/// Why a count has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    Finished,
    OutOfTime,
    Failed,
}

/// A count in progress.
#[derive(Debug)]
pub(super) struct Count {
    /// The range that remains to be counted.
    pub rest: KeyRange,
    pub tally: Tally,
    blocks: Sampler,
    large: Sampler,
    /// Bytes of the keys and records in the current block.
    block_bytes: u64,
    /// The current block and its last key, if the block is a sample.
    block: Vec<u8>,
    last_key: Vec<u8>,
}

/// Samples each of the first few items, then at increasing intervals.
#[derive(Debug, Default)]
struct Sampler {
    seen: u64,
    next: u64,
    /// The sizes of the last sample, before and after compression.
    bytes: u64,
    stored: u64,
}

impl Count {
    pub fn new(range: KeyRange) -> Self {
        Self {
            rest: range,
            tally: Tally::default(),
            blocks: Sampler::default(),
            large: Sampler::default(),
            block_bytes: 0,
            block: Vec::new(),
            last_key: Vec::new(),
        }
    }

    /// Counts until the end of the range or the deadline `until`.
    pub fn run(&mut self, database: &Database, until: Instant) -> StopReason {
        let range = KeyRange { from: self.rest.from.clone(), to: self.rest.to.clone() };
        let mut rows = Rows::new(database, &range, until + OVERRUN_MAX);
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        set_deadline(&mut options, until + OVERRUN_MAX);
        let (db, family) = (&database.inner.db, database.family(Family::Data));
        while let Some((stored_key, record)) = rows.current() {
            if Instant::now() >= until {
                self.rest.from = stored_key.to_vec();
                return StopReason::OutOfTime;
            }
            let (key, before) = (&stored_key[DATA_PREFIX_BYTES..], self.tally.stored);
            match record {
                Some(record) if record.len() < LARGE_BYTES_MIN => self.add_small(key, record),
                None if self.large.is_due() => {
                    match db.get_pinned_cf_opt(family, stored_key, &options) {
                        Ok(blob) => self.add_large(key, blob.as_deref()),
                        Err(_) => return StopReason::Failed,
                    }
                }
                Some(_) | None => self.add_large(key, record),
            }
            if record.is_none() {
                self.tally.in_blobs += self.tally.stored - before;
            }
            self.tally.keys += 1;
            rows.advance();
        }
        if rows.has_failed() {
            return StopReason::Failed;
        }
        self.end_block();
        // Filters use ten bits per key.
        self.tally.stored += self.tally.keys * 10 / 8;
        StopReason::Finished
    }

    fn add_small(&mut self, key: &[u8], record: &[u8]) {
        if self.blocks.is_due() {
            // Mimics a table file entry: three lengths, the key without its shared prefix, a
            // sequence number and the value.
            let shared = key.iter().zip(&self.last_key).take_while(|(new, old)| new == old).count();
            let lengths = [shared, key.len() - shared, record.len()].map(|it| it.to_le_bytes()[0]);
            for part in [&lengths[..], &key[shared..], &[0_u8; 8][..], record] {
                self.block.extend_from_slice(part);
            }
            key.clone_into(&mut self.last_key);
        }
        let bytes = (key.len() + record.len()) as u64;
        self.tally.bytes += bytes;
        self.block_bytes += bytes;
        if self.block_bytes >= BLOCK_BYTES {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        let bytes = std::mem::take(&mut self.block_bytes);
        if bytes == 0 {
            return;
        }
        if self.blocks.is_due() {
            self.blocks.sample(bytes, compressed_bytes(&self.block));
            self.block.clear();
            self.last_key.clear();
        }
        self.tally.stored += self.blocks.advance(bytes) + BLOCK_OVERHEAD_BYTES;
    }

    /// Adds a large record. A record that was not read is assumed to match the last sample.
    fn add_large(&mut self, key: &[u8], record: Option<&[u8]>) {
        if let Some(record) = record.filter(|_| self.large.is_due()) {
            self.large.sample(record.len() as u64, compressed_bytes(record));
        }
        let bytes = record.map_or(self.large.bytes, |record| record.len() as u64);
        self.tally.bytes += key.len() as u64 + bytes;
        self.tally.stored += key.len() as u64 + self.large.advance(bytes) + BLOCK_OVERHEAD_BYTES;
    }
}

impl Sampler {
    fn is_due(&self) -> bool {
        self.seen >= self.next
    }

    fn sample(&mut self, bytes: u64, stored: u64) {
        (self.bytes, self.stored) = (bytes, stored);
        self.next = self.seen + (1 + self.seen / 8).min(STRIDE_MAX);
    }

    /// Advances past an item of size `bytes`, and returns its estimated compressed size.
    fn advance(&mut self, bytes: u64) -> u64 {
        self.seen += 1;
        scale(bytes, self.stored, self.bytes)
    }
}

/// Returns the size of a block in a table file. RocksDB stores it uncompressed unless LZ4 saves an
/// eighth.
#[expect(unsafe_code, reason = "RocksDB links LZ4, but does not expose it")]
fn compressed_bytes(block: &[u8]) -> u64 {
    /// Four times the window of LZ4, so that the pieces compress nearly as well as the whole.
    const PIECE_BYTES: usize = 256 << 10;
    unsafe extern "C" {
        fn LZ4_compress_default(
            source: *const c_char,
            target: *mut c_char,
            source_bytes: c_int,
            target_bytes_max: c_int,
        ) -> c_int;
    }
    let mut target = vec![0_u8; block.len().min(PIECE_BYTES)];
    let compress = |piece: &[u8]| {
        let (length, limit) = (piece.len() as c_int, (piece.len() / 8 * 7) as c_int);
        // SAFETY: the target is at least as long as the piece. The result is 0 if the limit is too
        // low.
        let written = unsafe {
            LZ4_compress_default(piece.as_ptr().cast(), target.as_mut_ptr().cast(), length, limit)
        };
        if written > 0 { written as u64 } else { piece.len() as u64 }
    };
    block.chunks(PIECE_BYTES).map(compress).sum()
}
