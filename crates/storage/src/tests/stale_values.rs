//! A disk that returns an older block or file, whose own checksums are right.

use std::fs;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kvcore::partition::Need;
use kvcore::storage::WriteOp;
use kvcore::{Generation, Level};

use super::damaged_files::{newest_file, restart_with};
use super::support::*;
use crate::keys::{self, Family};
use crate::snapshot::Snapshots;
use crate::{Compactor, DiskGuard, StoppedStore, chain};

const KEY: &[u8] = b"key";
const CURRENT: Generation = Generation(1);
const LARGE: usize = 5000;

pub(super) fn store_at(level: Level) -> Fixture {
    let mut fixture = Fixture::with_replica(1);
    let mut state = view(1);
    Arc::make_mut(&mut state).level = level;
    fixture.write(vec![WriteOp::View { state }]);
    fixture
}

fn value(version: u64, bytes: usize) -> Bytes {
    record(version, &varied_bytes(2 * version, bytes))
}

/// Writes a version of the key to a blob file of its own, and returns the file's bytes.
fn flush_version(fixture: &mut Fixture, version: u64) -> Vec<u8> {
    fixture.put(1, KEY, value(version, LARGE));
    fixture.flush();
    fs::read(newest_file(fixture, Family::Data, "blob")).unwrap()
}

fn replace_newest_blob(fixture: Fixture, stale: &[u8]) -> (Fixture, PathBuf) {
    let file = newest_file(&fixture, Family::Data, "blob");
    assert_eq!(fs::read(&file).unwrap().len(), stale.len());
    fixture.database.sync_and_mark();
    (restart_with(fixture, || fs::write(&file, stale).unwrap()), file)
}

fn assert_get_fails(fixture: &Fixture) {
    let error = fixture.database.get(PARTITION, CURRENT, KEY).map(drop).unwrap_err();
    assert!(chain(&error).contains("stale or corrupt value"), "{}", chain(&error));
}

#[test]
fn no_reader_returns_a_stale_large_value() {
    let mut fixture = store_at(Level::BLOB_TAGS);
    let stale = flush_version(&mut fixture, 1);
    flush_version(&mut fixture, 2);
    let (fixture, file) = replace_newest_blob(fixture, &stale);
    let database = &fixture.database;

    assert_get_fails(&fixture);
    let point = database.read_point();
    assert!(point.get_part((PARTITION, CURRENT), KEY, Need::Whole, true).is_err());
    assert!(point.records(PARTITION, CURRENT, |_, _| ControlFlow::Continue(())).is_err());
    assert!(point.page(PARTITION, CURRENT, page_of(b"")).is_err());
    assert!(partition_digest(&point, CURRENT, &progress(10).state).is_err());

    let snapshots = Snapshots::new(database.clone());
    let offered = snapshots.open(group(), node_id(1)).unwrap();
    assert!(snapshots.chunk(offered.manifest.id, 0).is_err());

    let copy = fixture.crash();
    assert!(StoppedStore::open(copy.path()).unwrap().row(PARTITION, CURRENT, KEY).is_err());

    assert!(file.ends_with(&database.damaged_files()[0]));
    assert_eq!(database.remove_damaged_files()[0].0, PARTITION);
}

#[test]
fn a_value_stays_bound_when_it_is_relocated() {
    let mut fixture = store_at(Level::BLOB_TAGS);
    let stale = flush_version(&mut fixture, 1);
    flush_version(&mut fixture, 2);
    let before = newest_file(&fixture, Family::Data, "blob");
    fixture.database.compact(Family::Data, &keys::everything(), Some(1.0));
    assert_ne!(newest_file(&fixture, Family::Data, "blob"), before);
    assert!(fixture.database.get(PARTITION, CURRENT, KEY).unwrap() == Some(value(2, LARGE)));

    assert_get_fails(&replace_newest_blob(fixture, &stale).0);
}

#[test]
fn a_value_from_before_the_upgrade_is_readable_only_in_its_own_file() {
    let mut fixture = store_at(Level::FLOOR);
    let stale = flush_version(&mut fixture, 1);
    assert_eq!(stale[46..54], [0; 8], "a tag was written below its level");

    fixture.raise_to_newest_level();
    let (mut fixture, _) = fixture.reopen();
    assert!(fixture.database.get(PARTITION, CURRENT, KEY).unwrap() == Some(value(1, LARGE)));

    flush_version(&mut fixture, 2);
    let (fixture, _) = replace_newest_blob(fixture, &stale);
    assert_get_fails(&fixture);
    let copy = fixture.crash();
    assert!(StoppedStore::open(copy.path()).unwrap().row(PARTITION, CURRENT, KEY).is_err());
}

#[test]
fn a_stale_value_behind_the_right_tag_is_not_returned() {
    /// The file's header, and the record's up to the checksum of the value.
    const CURRENT_BYTES: usize = 30 + 28;

    let mut fixture = store_at(Level::BLOB_TAGS);
    let mut stale = flush_version(&mut fixture, 1);
    let current = flush_version(&mut fixture, 2);
    stale[..CURRENT_BYTES].copy_from_slice(&current[..CURRENT_BYTES]);

    assert_get_fails(&replace_newest_blob(fixture, &stale).0);
}

#[test]
fn garbage_collection_relocates_no_stale_value() {
    for level in [Level::FLOOR, Level::BLOB_TAGS] {
        let mut fixture = store_at(level);
        let stale = flush_version(&mut fixture, 1);
        flush_version(&mut fixture, 2);
        let (fixture, file) = replace_newest_blob(fixture, &stale);

        let disk = Arc::new(DiskGuard::new(fixture.directory.path(), 0));
        let mut compactor = Compactor::new(fixture.database.clone(), disk);
        fixture.database.rewrite_blobs_later();
        let reported = compactor.step(std::time::Instant::now());
        assert_eq!(reported.first().map(|(partition, _)| *partition), Some(PARTITION), "{level}");
        assert!(file.exists());
    }
}

#[test]
fn tags_keep_the_checksums_valid_also_if_a_header_is_written_in_two_parts() {
    /// RocksDB's buffer for a file.
    const WRITE_BYTES: usize = 1 << 20;
    const FOOTER_BYTES: usize = 32;

    let mut fixture = store_at(Level::BLOB_TAGS);
    let mut bytes = WRITE_BYTES - 4300;
    fixture.put(1, b"a", value(1, bytes));
    fixture.flush();
    let first = newest_file(&fixture, Family::Data, "blob").metadata().unwrap().len() as usize;
    bytes += WRITE_BYTES - 20 - (first - FOOTER_BYTES);

    fixture.put(1, b"a", value(1, bytes));
    fixture.put(1, b"b", value(2, LARGE));
    fixture.flush();
    let written = fs::read(newest_file(&fixture, Family::Data, "blob")).unwrap();
    let second_key = keys::data(PARTITION, CURRENT, b"b");
    let header_end = written.windows(second_key.len()).position(|it| it == second_key).unwrap();
    assert!((1..32).contains(&(header_end - WRITE_BYTES)), "{header_end}");

    assert!(fixture.database.get(PARTITION, CURRENT, b"b").unwrap() == Some(value(2, LARGE)));
    for file in fixture.database.live_files() {
        assert!(fixture.database.find_fault(&file).unwrap().is_none(), "{}", file.name);
    }
}

#[test]
fn a_stale_table_block_or_table_file_is_not_returned() {
    const SMALL: usize = 3000;

    for is_whole_file in [false, true] {
        let mut fixture = store_at(Level::FLOOR);
        let mut files = Vec::new();
        for version in [1, 2] {
            fixture.put(1, KEY, value(version, SMALL));
            fixture.flush();
            files.push(newest_file(&fixture, Family::Data, "sst"));
        }
        fixture.database.sync_and_mark();

        let stale = fs::read(&files[0]).unwrap();
        let mut bytes = fs::read(&files[1]).unwrap();
        // The only data block, and its trailer.
        let replaced = if is_whole_file { stale.len() } else { SMALL + 100 };
        bytes.splice(..replaced.min(bytes.len()), stale[..replaced].iter().copied());
        let fixture = restart_with(fixture, || fs::write(&files[1], bytes).unwrap());
        assert!(fixture.database.get(PARTITION, CURRENT, KEY).is_err());
    }
}
