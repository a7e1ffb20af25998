//! The tail of RocksDB's manifest: only records that nothing depends on may be dropped.

use std::fs;
use std::path::{Path, PathBuf};

use kvcore::Generation;
use kvcore::storage::WriteOp;
use rocksdb::WaitForCompactOptions;
use tempfile::TempDir;

use super::snapshots::{FRESH, build};
use super::support::*;
use crate::OpenError;
use crate::snapshot::SnapshotInstaller;

/// Long enough that the manifest record of its table file spans several sectors.
const KEY: &[u8] = &[b'k'; 1000];

fn manifest(directory: &Path) -> PathBuf {
    let name = fs::read_to_string(directory.join("db/CURRENT")).unwrap();
    directory.join("db").join(name.trim_end())
}

/// Returns a store that has ingested a snapshot, and a copy of its files from just before the
/// ingestion.
fn ingested() -> (Fixture, TempDir) {
    let mut fixture = Fixture::with_replica(1);
    fixture.put(1, KEY, record(1, b"v"));
    ingested_into(fixture)
}

fn ingested_into(fixture: Fixture) -> (Fixture, TempDir) {
    let built = build(&fixture);
    let (chunks, manifest) = (built.chunks(), built.manifest.clone());
    drop(built);
    let mut installer =
        SnapshotInstaller::begin(&fixture.database, manifest, PARTITION, FRESH).unwrap();
    (0..).zip(&chunks).for_each(|(number, chunk)| installer.add_chunk(number, chunk).unwrap());
    // Dropping the snapshot starts a compaction. Wait for it, so that the later manifest lists no
    // file that was copied half-written.
    fixture.database.inner.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    let before = fixture.crash();
    installer.finish().unwrap();
    (fixture, before)
}

fn has_its_record(directory: &Path) -> bool {
    open(directory).0.get(PARTITION, Generation(1), KEY).unwrap().is_some()
}

fn is_rejected(directory: &Path) -> bool {
    matches!(try_open(directory), Err(OpenError::Damaged { .. }))
}

#[test]
fn a_record_that_a_power_cut_has_torn_is_dropped() {
    let (fixture, before) = ingested();
    let mut bytes = fs::read(manifest(fixture.directory.path())).unwrap();
    let sector = bytes.len() / 512 * 512 - 512;
    bytes[sector..sector + 512].fill(0);
    fs::write(manifest(before.path()), bytes).unwrap();
    assert!(has_its_record(before.path()));
}

#[test]
fn a_manifest_that_has_lost_the_files_of_an_active_snapshot_fails_the_open() {
    let (mut fixture, before) = ingested();
    fixture.write(vec![WriteOp::Replica { group: group(), record: replica_record(FRESH.get()) }]);
    let shortened = fs::read(manifest(before.path())).unwrap();
    let mut zeroed = shortened.clone();
    let mut overlong = fs::read(manifest(fixture.directory.path())).unwrap();
    zeroed.resize(overlong.len(), 0);
    overlong[shortened.len() + 5] ^= 0x40;
    for bytes in [shortened, zeroed, overlong] {
        let copy = fixture.crash();
        fs::write(manifest(copy.path()), bytes).unwrap();
        assert!(is_rejected(copy.path()));
    }
}

#[test]
fn an_ingestion_whose_sync_failed_is_rolled_back() {
    // The manifest has the record, and RocksDB has deleted the files.
    let (fixture, before) = ingested();
    fs::copy(manifest(fixture.directory.path()), manifest(before.path())).unwrap();
    assert!(has_its_record(before.path()));
}

#[test]
fn a_failed_ingestion_is_rolled_back_even_if_rocksdb_does_not_check_its_files() {
    let mut fixture = Fixture::with_replica(1);
    for version in 1..=3 {
        fixture.put(1, KEY, record(version, b"v"));
        fixture.flush();
    }
    let (fixture, before) = ingested_into(fixture);
    fs::copy(manifest(fixture.directory.path()), manifest(before.path())).unwrap();
    // With this limit, RocksDB checks only two files when it opens.
    let settings = crate::StorageSettings { open_files_max: 20, ..Default::default() };
    let (database, ..) = crate::Database::open(before.path(), settings).unwrap();
    assert!(database.get(PARTITION, Generation(1), KEY).unwrap().is_some());
    assert_eq!(database.get(PARTITION, FRESH, KEY).unwrap(), None);
}

#[test]
fn a_flush_whose_file_is_lost_during_a_transfer_is_not_rolled_back() {
    let mut fixture = Fixture::with_replica(1);
    fixture.put(1, KEY, record(1, b"v"));
    SnapshotInstaller::begin(&fixture.database, build(&fixture).manifest, PARTITION, FRESH)
        .unwrap();
    let log = files(fixture.directory.path(), "log").remove(0);
    fixture.flush();
    let copy = fixture.crash();
    // RocksDB may have already deleted the file in the background.
    let _ = fs::remove_file(copy.path().join("db").join(log.file_name().unwrap()));
    fs::remove_file(&files(copy.path(), "sst")[0]).unwrap();

    // A rollback would have forgotten the file, and reported the key as absent.
    let (database, _) = open(copy.path());
    assert_eq!(database.damaged_files().len(), 1);
    assert!(database.get(PARTITION, Generation(1), KEY).is_err());
}

#[test]
fn a_new_manifest_that_loses_its_end_before_it_is_marked_never_opens_without_the_writes() {
    let mut fixture = Fixture::with_replica(1).reopen().0;
    fixture.put(1, KEY, record(1, b"v"));
    fixture.database.sync_and_mark();
    let (killed, started) = (fixture.crash(), fixture.crash());
    // The next start flushes the WAL and creates a new manifest. It is killed before it advances
    // the marks.
    drop(open(started.path()));
    for mark in ["SYNCED", "SYNCED.copy", "SYNCED-MANIFEST", "SYNCED-MANIFEST.copy"] {
        fs::copy(killed.path().join(mark), started.path().join(mark)).unwrap();
    }
    let bytes = fs::read(manifest(started.path())).unwrap();
    for end in crate::wal::offsets(&bytes).into_iter().chain([bytes.len()]) {
        let copy = tempfile::tempdir().unwrap();
        copy_directory(started.path(), copy.path());
        fs::write(manifest(copy.path()), &bytes[..end]).unwrap();
        let has_key = |database: crate::Database| {
            database.get(PARTITION, Generation(1), KEY).unwrap().is_some()
        };
        let opened = try_open(copy.path()).ok().map(|(database, ..)| has_key(database));
        assert_ne!(opened, Some(false), "cut at {end} of {}", bytes.len());
        assert!(opened.is_some() || end < bytes.len(), "the whole manifest is rejected");
    }
}
