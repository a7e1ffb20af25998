//! The file `DAMAGED`, which carries the damaged files across a restart, and how RocksDB's errors
//! name such files.
//!
//! Each line has a file's name. A `:` and the generations that still need the
//! file may follow, as in `000012.sst: 7/2 9/1`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use kvcore::Generation;
use placement::PartitionId;

use super::{GenerationId, is_damage};
use crate::held_paths::{data_directory_of_store, without_store_paths};
use crate::identity::remove_if_present;
use crate::internals::FileName;
use crate::small_files::replace;

const LIST: &str = "DAMAGED";

/// The texts of failed writes. Their files are new, and never come into use.
const WRITE_TEXTS: [&str; 8] = [
    "While open a file for appending",
    "While appending to file",
    "While fallocate",
    "While ftruncate",
    "While sync_file_range",
    "While fdatasync",
    "While fsync",
    "While closing file after writing",
];

/// The damaged files, each with the generations that need it if those are known.
pub(super) type List = BTreeMap<FileName, Option<BTreeSet<GenerationId>>>;

/// Reads the list. It skips what it cannot parse, because the next read finds the damage again.
pub(super) fn load(directory: &Path) -> List {
    let bytes = fs::read(directory.join(LIST)).unwrap_or_default();
    let mut list = List::new();
    for line in String::from_utf8_lossy(&bytes).lines() {
        let (name, dependents) = match line.split_once(':') {
            Some((name, text)) => (name, text.split_whitespace().map(parse_generation).collect()),
            None => (line, None),
        };
        if let Some(name) = FileName::parse(name) {
            list.entry(name).or_insert(dependents);
        }
    }
    list
}

fn parse_generation(text: &str) -> Option<GenerationId> {
    let (partition, generation) = text.split_once('/')?;
    Some((PartitionId::new(partition.parse().ok()?), Generation(generation.parse().ok()?)))
}

/// Replaces the list.
pub(super) fn save(directory: &Path, list: &List) -> io::Result<()> {
    let mut text = String::new();
    for (name, dependents) in list {
        text.push_str(&name.to_string());
        if let Some(dependents) = dependents {
            text.push(':');
            for (partition, generation) in dependents {
                write!(text, " {partition}/{generation}").expect("writing to a string cannot fail");
            }
        }
        text.push('\n');
    }

    match text.is_empty() {
        true => remove_if_present(&directory.join(LIST)),
        false => replace(directory, LIST, text.as_bytes()),
    }
}

/// Adds the damaged table file that a fatal error names, if any.
pub(crate) fn persist_for_next_start(message: &str) {
    let Some((name @ FileName::Table(_), store)) = damaged_file_in(message) else { return };
    let Some(directory) = data_directory_of_store(store) else { return };

    let append = || -> io::Result<()> {
        let mut list = File::options().create(true).append(true).open(directory.join(LIST))?;
        writeln!(list, "{name}")?;
        list.sync_all()
    };
    if let Err(error) = append() {
        tracing::warn!(%error, %name, "cannot record the damaged file");
    }
}

/// Returns the file that an error reports as damaged, and the text that ends with the file's directory.
pub(crate) fn damaged_file_in(message: &str) -> Option<(FileName, &str)> {
    let without_paths = without_store_paths(message);
    if !is_damage(message) || WRITE_TEXTS.iter().any(|text| without_paths.contains(text)) {
        return None;
    }

    // Another table is in the file's place. This error has the file's number instead of its path.
    if let Some((_, rest)) = without_paths.split_once("Mismatch in unique ID on table file ") {
        let number = rest.split('.').next()?.parse().ok()?;
        let directory = message.rsplit_once("/MANIFEST-").map_or("", |(before, _)| before);
        return Some((FileName::Table(number), directory));
    }

    message.match_indices('/').find_map(|(at, _)| {
        let name = message[at + 1..].split([' ', ':', ',', ';', ')']).next()?;
        Some((FileName::parse(name.trim_end_matches('.'))?, &message[..at]))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_parsed_from_rocksdb_error_messages() {
        for (message, expected) in [
            (
                "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in \
                 /data/db/000008.sst offset 390220 size 15604, block_type = Data",
                Some((FileName::Table(8), "/data/db")),
            ),
            (
                "Corruption: truncated block read from /my data/db/000012.sst offset 7",
                Some((FileName::Table(12), "/my data/db")),
            ),
            (
                "IO error: While pread offset 0 len 8005: data/db/000013.sst: Input/output error",
                Some((FileName::Table(13), "data/db")),
            ),
            (
                "IO error: No such file or directory: while stat a file for size: \
                 /data/db/000014.blob: No such file or directory",
                Some((FileName::Blob(14), "/data/db")),
            ),
            (
                "IO error: While open a file for random read: /db/000015.sst: Too many open files",
                None,
            ),
            ("IO error: While appending to file: /db/000016.sst: Input/output error", None),
            ("IO error: Input/output error", None),
        ] {
            let found = damaged_file_in(message);
            assert_eq!(found.map(|it| it.0), expected.map(|it| it.0), "{message}");
            if let Some(((_, text), (_, directory))) = found.zip(expected) {
                assert!(text.ends_with(directory), "{message}");
            }
        }
    }

    #[test]
    fn the_list_round_trips() {
        let directory = tempfile::tempdir().unwrap();
        let dependents = BTreeSet::from([(PartitionId::new(7), Generation(2))]);
        let list = List::from([
            (FileName::Table(3), None),
            (FileName::Table(4), Some(BTreeSet::new())),
            (FileName::Table(12), Some(dependents)),
            (FileName::Blob(5), None),
        ]);
        save(directory.path(), &list).unwrap();

        let detailed = "000003.sst\n000004.sst:\n000012.sst: 7/2\n000005.blob\n";
        assert_eq!(fs::read_to_string(directory.path().join(LIST)).unwrap(), detailed);
        assert_eq!(load(directory.path()), list);
    }
}
