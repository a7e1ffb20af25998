//! Space reclamation, measured on the file system as an operator would.

use std::path::Path;
use std::time::{Duration, Instant};

use kvcore::Generation;
use kvcore::storage::WriteOp;

use super::support::*;
use crate::Database;
use crate::keys::Family;

const TIMEOUT: Duration = Duration::from_secs(30);
const MEBIBYTE: u64 = 1 << 20;
/// The maximum size of an empty store: the WAL and RocksDB's own files.
const EMPTY_MAX: u64 = 4 * MEBIBYTE;

pub fn wait_until_small(directory: &Path, bytes_max: u64) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let bytes = disk_bytes(directory);
        if bytes <= bytes_max {
            return;
        }
        assert!(Instant::now() < deadline, "{} MiB are left", bytes / MEBIBYTE);
        std::thread::yield_now();
    }
}

/// Writes 24 MiB of incompressible data to a generation, in values that stay in table files.
fn fill(fixture: &mut Fixture, generation: u64) {
    for number in 0..12_288_u32 {
        let seed = u64::from(number) + (generation << 32);
        let value = varied_bytes(seed, 2 << 10);
        fixture.put(generation, &number.to_be_bytes(), record(1, &value));
    }
}

#[test]
fn obsolete_files_are_renamed_and_then_deleted_and_rocksdb_forgets_them() {
    let mut fixture = Fixture::with_replica(1);
    let deadline = Instant::now() + TIMEOUT;
    let mut was_renamed = false;
    while !was_renamed {
        fill(&mut fixture, 1);
        fixture.flush();
        loop {
            assert!(Instant::now() < deadline, "nothing waited to be deleted");
            let is_obsolete_log_gone = files(fixture.directory.path(), "log").len() == 1;
            was_renamed = !files(fixture.directory.path(), "trash").is_empty();
            if was_renamed || is_obsolete_log_gone {
                break;
            }
            std::thread::yield_now();
        }
    }
    let trash = &fixture.database.inner.trash;
    while trash.backlog() > 0 || !files(fixture.directory.path(), "trash").is_empty() {
        assert!(Instant::now() < deadline, "{} bytes are left", trash.backlog());
        std::thread::sleep(Duration::from_millis(20));
    }
    let key = bytes::Bytes::copy_from_slice(&7_u32.to_be_bytes());
    assert!(fixture.database.get(PARTITION, Generation(1), &key).unwrap().is_some());
}

#[test]
fn a_swept_generation_is_reclaimed_and_its_neighbors_are_kept() {
    let mut fixture = Fixture::with_replica(2);
    fill(&mut fixture, 1);
    fixture.put(2, b"stays", record(1, b"v"));
    fixture.flush();
    assert!(disk_bytes(fixture.directory.path()) > 20 * MEBIBYTE);
    sweep(&fixture.database, PARTITION, Generation(1)).unwrap();
    wait_until_small(fixture.directory.path(), EMPTY_MAX);
    assert!(fixture.database.get(PARTITION, Generation(2), b"stays").unwrap().is_some());
}

#[test]
fn data_that_is_still_in_memory_or_under_a_read_point_is_reclaimed_too() {
    let mut fixture = Fixture::with_replica(2);
    fill(&mut fixture, 1);
    let point = fixture.database.read_point();
    fixture.flush();
    sweep(&fixture.database, PARTITION, Generation(1)).unwrap();
    let state = progress(10).state;
    let seen = digest_at(&point, Generation(1), &state);
    let empty = digest_at(&fixture.database.read_point(), Generation(1), &state);
    assert_ne!(seen, empty, "the read point still sees the swept data");
    drop(point);
    // With the read point released, the next sweep or the next start reclaims the space.
    sweep(&fixture.database, PARTITION, Generation(1)).unwrap();
    wait_until_small(fixture.directory.path(), EMPTY_MAX);
}

#[test]
fn a_read_point_does_not_keep_what_was_deleted_before_it() {
    let mut fixture = Fixture::with_replica(2);
    fill(&mut fixture, 1);
    fixture.flush();
    let earlier = fixture.database.read_point();
    sweep(&fixture.database, PARTITION, Generation(1)).unwrap();
    let _later = fixture.database.read_point();
    drop(earlier);
    fixture.database.reclaim_deleted(|| true);
    assert!(!fixture.database.has_deleted());
    wait_until_small(fixture.directory.path(), EMPTY_MAX);
}

#[test]
fn a_sweep_that_a_crash_prevented_happens_at_the_next_start() {
    let mut fixture = Fixture::with_replica(2);
    fill(&mut fixture, 1);
    fill(&mut fixture, 3);
    fixture.flush();
    let directory = fixture.crash();
    let (database, boot): (Database, _) = open(directory.path());
    assert_eq!(boot.replicas[0].generation_max, Generation(3));
    database.reclaim_deleted(|| true);
    wait_until_small(directory.path(), EMPTY_MAX);
}

#[test]
fn data_between_swept_generations_survives_a_postponed_reclaim() {
    let mut fixture = Fixture::with_replica(2);
    fill(&mut fixture, 1);
    fixture.put(2, b"stays", record(1, b"v"));
    fill(&mut fixture, 3);
    fixture.flush();
    let point = fixture.database.read_point();
    for generation in [1, 3] {
        fixture.database.delete_generation(PARTITION, Generation(generation)).unwrap();
    }
    drop(point);
    for has_time in [false, true] {
        fixture.database.reclaim_deleted(|| has_time);
        let stays = fixture.database.get(PARTITION, Generation(2), b"stays").unwrap();
        assert!(stays.is_some(), "has time to reclaim: {has_time}");
    }
    wait_until_small(fixture.directory.path(), EMPTY_MAX);
}

#[test]
fn a_flush_requested_while_another_is_starting_completes() {
    let (done, ended) = std::sync::mpsc::channel();
    // Not joined, since it may hang.
    std::thread::spawn(move || {
        let mut fixture = Fixture::with_replica(1);
        let (mut indexes, value) = (11.., varied_bytes(1, 64 << 10));
        for _ in 0..5 {
            let mut is_flushing = false;
            while !is_flushing {
                is_flushing =
                    fixture.database.property(Family::Log, "rocksdb.num-running-flushes") > 0;
                fixture.write(vec![append(vec![entry(indexes.next().unwrap(), 1, &value)])]);
            }
            fixture.database.flush(&[Family::Log]);
        }
        drop(fixture);
        done.send(()).unwrap();
    });
    assert_eq!(ended.recv_timeout(TIMEOUT), Ok(()));
}

#[test]
fn the_log_of_a_destroyed_replica_is_reclaimed() {
    let mut fixture = Fixture::with_replica(1);
    for number in 11..400_u64 {
        fixture.write(vec![append(vec![entry(number, 1, &varied_bytes(number, 64 << 10))])]);
    }
    fixture.flush();
    fixture.flush();
    assert!(disk_bytes(fixture.directory.path()) > 20 * MEBIBYTE);
    let ended = WriteOp::Tombstone { group: group(), replica: replica_record(1).replica };
    fixture.write(vec![ended]);

    let directory = fixture.crash();
    fixture.database.reclaim_log(group());
    fixture.database.reclaim_deleted(|| true);
    wait_until_small(fixture.directory.path(), EMPTY_MAX);

    // The same holds if the process exited in between.
    let (database, _) = open(directory.path());
    database.reclaim_deleted(|| true);
    wait_until_small(directory.path(), EMPTY_MAX);
}
