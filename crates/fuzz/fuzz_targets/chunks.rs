//! Fuzzes the chunks of backups: records and pages, before and after compression.
#![no_main]

use backup_format::{ChunkFile, ChunkId, ContentDigest, Item, Layer, Naming, Page, Range};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = ChunkFile::unpack(ChunkId::of(input, Naming::PLAIN), input, Naming::PLAIN);

    let file = fuzz::backups::compress(input);
    for item in ChunkFile::unpack(file.id, &file.bytes, Naming::PLAIN).unwrap_or_default() {
        let copy = Item::new(item.key(), item.content());
        assert_eq!((copy.position(), copy.shared_value()), (item.position(), item.shared_value()));
    }

    let page = Page {
        first: Range::part(0, 4),
        last: Range::part(1, 4),
        count: 2,
        content: ContentDigest::default(),
        chunk: Layer::of(&file),
    };
    if let Ok(entries) = page.unpack(&file.bytes, Naming::PLAIN) {
        assert_eq!(entries.len(), page.count);
    }
});
