//! Fuzzes the manifests of backups.
#![no_main]

use backup_format::{ChunkId, Manifest, Naming, Range};
use libfuzzer_sys::fuzz_target;

const NAME_DIGITS: usize = 12;

fuzz_target!(|input: &[u8]| {
    let checksum = ChunkId::of(input, Naming::PLAIN).to_string();
    let Ok(manifest) = Manifest::decode(&checksum[..NAME_DIGITS], input, Naming::PLAIN) else {
        return;
    };

    assert!(manifest.range_count() >= manifest.ranges.len());
    let _ = manifest.page_for(Range::of_key(b"key"));

    let (name, bytes) = manifest.encode(Naming::PLAIN);
    assert_eq!(Manifest::decode(&name, &bytes, Naming::PLAIN).ok(), Some(manifest));
});
