//! Fuzzes the change files of recovery points, and their parts.
#![no_main]

use std::collections::VecDeque;
use std::io;

use backup_format::Naming;
use backup_format::changes::{ChangeFile, Image, Overlay, PartRef, Run};
use libfuzzer_sys::fuzz_target;

const PARTITIONS: usize = 2;

fuzz_target!(|input: &[u8]| {
    let file = fuzz::backups::compress(input);

    let part = PartRef { number: 0, id: file.id, partitions: Vec::new(), records: 0, bytes: None };
    if let Ok(runs) = part.unpack(&file.bytes, Naming::PLAIN) {
        let _ = merge(&[], &runs);
    }

    let _ = ChangeFile::decode(input);
    if let Ok(decoded) = ChangeFile::decode(&[file.id.to_string().as_bytes(), &file.bytes].concat())
    {
        let _ = decoded.progress();
        let _ = merge(&decoded.point.images, &decoded.runs);
    }
});

/// Merges the runs as a restore does, and checks that each key is left once.
fn merge(images: &[Image], runs: &[Run]) -> io::Result<()> {
    let mut overlay = Overlay::new([0; PARTITIONS], PARTITIONS, 1 << 20, std::env::temp_dir());
    for image in images {
        if overlay.begin_image(image) {
            runs.iter().try_for_each(|run| overlay.add(run, true, |_| true))?;
        }
    }
    runs.iter().try_for_each(|run| overlay.add(run, false, |_| true))?;

    for partition in 0..PARTITIONS {
        let (records, is_last) =
            overlay.merge(partition)?.next(&mut VecDeque::new(), true, usize::MAX)?;
        assert!(is_last && records.is_sorted_by(|one, next| one.order(next).is_lt()));
    }
    Ok(())
}
