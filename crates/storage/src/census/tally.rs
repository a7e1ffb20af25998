//! Adds up rows: their number, their bytes, and the size of the table files that a snapshot of them
//! would produce.
//!
//! Only samples are compressed or read from blob files. Each sample represents the rows up to the next.

use std::ffi::{c_char, c_int};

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

impl Tally {
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    pub fn scaled(self, part: u64, whole: u64) -> Self {
        self.combine(self, |amount, _| scale(amount, part, whole))
    }

    fn combine(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            keys: combine(self.keys, other.keys),
            bytes: combine(self.bytes, other.bytes),
            stored: combine(self.stored, other.stored),
            in_blobs: combine(self.in_blobs, other.in_blobs),
        }
    }
}

/// The tally of consecutive rows.
#[derive(Debug, Default)]
pub(super) struct Tallier {
    tally: Tally,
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

impl Tallier {
    /// Adds a row whose record is in a table file or a memtable.
    pub fn add(&mut self, key: &[u8], record: &[u8]) {
        self.tally.keys += 1;
        if record.len() < LARGE_BYTES_MIN {
            return self.add_small(key, record);
        }

        let bytes = record.len() as u64;
        if self.large.is_due() {
            self.large.sample(bytes, compressed_bytes(record));
        }
        self.tally.bytes += key.len() as u64 + bytes;
        self.tally.stored += key.len() as u64 + self.large.advance(bytes) + BLOCK_OVERHEAD_BYTES;
    }

    /// Adds a row whose record of `bytes` takes `stored` bytes in a blob file.
    pub fn add_blob(&mut self, key: &[u8], bytes: u64, stored: u64) {
        let stored = key.len() as u64 + stored + BLOCK_OVERHEAD_BYTES;
        let row = Tally { keys: 1, bytes: key.len() as u64 + bytes, stored, in_blobs: stored };
        self.tally = self.tally.plus(row);
    }

    pub fn finish(mut self) -> Tally {
        self.end_block();
        // Filters use ten bits per key.
        self.tally.stored += self.tally.keys * 10 / 8;
        self.tally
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
}

impl Sampler {
    fn is_due(&self) -> bool {
        self.seen >= self.next
    }

    fn sample(&mut self, bytes: u64, stored: u64) {
        self.bytes = bytes;
        self.stored = stored;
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
        let length = piece.len() as c_int;
        let limit = (piece.len() / 8 * 7) as c_int;
        // SAFETY: the target is at least as long as the piece. The result is 0 if the limit is too
        // low.
        let written = unsafe {
            LZ4_compress_default(piece.as_ptr().cast(), target.as_mut_ptr().cast(), length, limit)
        };
        if written > 0 { written as u64 } else { piece.len() as u64 }
    };
    block.chunks(PIECE_BYTES).map(compress).sum()
}
