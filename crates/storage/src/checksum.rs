//! CRC32C for RocksDB, with the instructions that the CPU has at run time.
//!
//! RocksDB chooses its implementation at compile time, and without CPU flags it gets tables that
//! are twenty times slower. `cargo install` and arm64 builds have no such flags. So the node is
//! linked with `--wrap`, which sends RocksDB's calls here.

#![expect(unsafe_code, reason = "RocksDB calls this through the C ABI")]

use std::sync::atomic::{AtomicBool, Ordering};

use crc_fast::{CrcAlgorithm, Digest};

/// Whether RocksDB has called [`extend`].
static IS_LINKED: AtomicBool = AtomicBool::new(false);

/// Returns why checksums may be slow, if they may be. Call this after a store has been opened.
#[must_use]
pub fn slow_checksum_cause() -> Option<&'static str> {
    if !IS_LINKED.load(Ordering::Relaxed) {
        return Some("this binary uses RocksDB's own CRC32C, which depends on compiler flags");
    }
    let target = crc_fast::get_calculator_target(CrcAlgorithm::Crc32Iscsi);
    target.starts_with("software").then_some("this CPU has no instructions for CRC32C")
}

/// Returns the checksum of the bytes that `checksum` covers, followed by these bytes.
///
/// # Safety
/// Unless `length` is 0, `bytes` must point to that many readable bytes.
#[unsafe(export_name = "__wrap__ZN7rocksdb6crc32c6ExtendEjPKcm")]
unsafe extern "C" fn extend(checksum: u32, bytes: *const u8, length: usize) -> u32 {
    if length == 0 {
        return checksum;
    }
    if !IS_LINKED.load(Ordering::Relaxed) {
        IS_LINKED.store(true, Ordering::Relaxed);
    }
    // SAFETY: the caller guarantees it.
    let bytes = unsafe { std::slice::from_raw_parts(bytes, length) };
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!checksum));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    unsafe extern "C" {
        #[link_name = "_ZN7rocksdb6crc32c6ExtendEjPKcm"]
        fn rocksdb_extend(checksum: u32, bytes: *const u8, length: usize) -> u32;
    }

    #[test]
    fn checksums_equal_those_of_rocksdb_at_any_length_and_alignment() {
        let data: Vec<u8> =
            (0..70_000_u32).map(|it| (it.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
        let mut checksum = 0;
        for length in (0..1100).chain([4096, 8191, 32_768, 65_537]) {
            let bytes = data[length % 67..][..length].as_ptr();
            // SAFETY: the slice has this length.
            let (ours, theirs) = unsafe {
                (extend(checksum, bytes, length), rocksdb_extend(checksum, bytes, length))
            };
            assert_eq!(ours, theirs, "{length} bytes");
            checksum = ours;
        }
    }
}
