//! Wraps fuzzed contents in valid checksums, which a fuzzer cannot guess, and provides valid contents to start from.

use backup_format::changes::{Base, Image, PartitionProgress, Point, RunBuffer};
use backup_format::layout::FileSizes;
use backup_format::{
    ChunkFile, ChunkId, Content, ContentDigest, Item, Layer, Manifest, Naming, Range, RangeEntry,
};

/// The length of the checksum at the start of a change file.
const CHECKSUM_DIGITS: usize = 64;
const UNDO_PLAN: &str = r#"{"undo":{"format":1,"cluster":null,"expired_values":"delete"}}
{"change":{"id":0,"key":"a","before":null,"after":{"value":{"b64":"_w"},"expires_at_ms":7}}}
{"change":{"id":2,"key":"b","before":{"version":1,"record":{"value":"v","content_type":"a/b"}},"after":null}}
{"conflict":"c"}
{"undecided":"d"}
{"end":true}
{"journal":[[0,"sent"],[2,{"applied":3}]]}
"#;

pub fn compress(contents: &[u8]) -> ChunkFile {
    let bytes = zstd::bulk::compress(contents, 1).expect("the buffer has the worst-case size");
    ChunkFile { id: ChunkId::of(&bytes, Naming::PLAIN), bytes: bytes.into() }
}

/// Returns the seeds, each with the name of its fuzz target.
pub fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let decompress = |file: &[u8]| zstd::decode_all(file).expect("the file is valid");
    let content = Content { value: b"value", content_type: Some("a/b"), expires_at_ms: Some(7) };
    let items = [Item::new(b"{tag}key", Some(content)), Item::new(b"deleted", None)];

    let chunk = ChunkFile::pack(&items, Naming::PLAIN);
    let mut seeds = vec![("chunks", decompress(&chunk.bytes)), ("chunks", chunk.bytes.to_vec())];

    let mut manifest = Manifest::new("cluster".to_owned(), 7);
    for index in 0..3 {
        let entry = RangeEntry {
            range: Range::part(index, 4),
            content: ContentDigest::default(),
            chunks: vec![Layer::of(&chunk)],
        };
        let page =
            manifest.push(entry, FileSizes { page_ranges: 2, ..FileSizes::DEFAULT }, Naming::PLAIN);
        seeds.extend(page.map(|page| ("chunks", decompress(&page.bytes))));
        seeds.push(("manifests", manifest.encode(Naming::PLAIN).1));
    }

    let runs = || {
        let mut runs = RunBuffer::default();
        runs.push(0, 5, &items);
        runs.push(1, 6, &items);
        runs
    };
    let (part, part_file) = runs().into_part(1, Naming::PLAIN);
    let point = Point {
        number: 1,
        base: Some(Base { name: "base".to_owned(), after: 0, records_total: 0 }),
        images: vec![Image { partition: 1, version: 4, since: 3, parts: vec![part] }],
        ..Point::default()
    };
    let (_, change_file) = runs().into_change_file(&point, &vec![PartitionProgress::default(); 2]);

    seeds.extend([
        ("change_files", decompress(&part_file)),
        ("change_files", decompress(&change_file[CHECKSUM_DIGITS..])),
        ("undo_plans", UNDO_PLAN.into()),
        ("undo_plans", UNDO_PLAN.encode_utf16().flat_map(u16::to_le_bytes).collect()),
    ]);
    seeds
}
