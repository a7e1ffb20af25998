//! Incoming snapshots resume after an interruption.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kvcore::Generation;
use kvcore::snapshot::SnapshotManifest;
use kvcore::storage::{Boot, PartialTransfer, WriteOp};
use tempfile::TempDir;

use super::snapshots::{FRESH, build, digest, small, small_chunks, source};
use super::support::*;
use crate::snapshot::SnapshotInstaller;
use crate::{Database, StorageSettings, StoreHandle};

fn open_small(path: &Path) -> (Database, Boot) {
    let (database, boot, _) = Database::open(path, small_chunks()).unwrap();
    (database, boot)
}

fn begin_in(database: &Database, manifest: &SnapshotManifest) -> SnapshotInstaller {
    SnapshotInstaller::begin(database, manifest.clone(), PARTITION, FRESH).unwrap()
}

/// Returns the data directory of a receiver that was killed after receiving `chunks`.
fn killed_after(manifest: &SnapshotManifest, chunks: &[Bytes]) -> TempDir {
    let target = small();
    let mut installer = begin_in(&target.database, manifest);
    for (number, chunk) in (0..).zip(chunks) {
        installer.add_chunk(number, chunk).unwrap();
    }
    target.crash()
}

fn incoming(directory: &Path) -> PathBuf {
    directory.join("incoming/7-2")
}

/// Adds chunks from the resume point until the installer has `until` of them.
fn add_until(installer: &mut SnapshotInstaller, chunks: &[Bytes], until: usize) {
    let first = installer.resume_point() as usize;
    for (number, chunk) in (0..).zip(chunks).take(until).skip(first) {
        installer.add_chunk(number, chunk).unwrap();
    }
}

fn finish(mut installer: SnapshotInstaller, chunks: &[Bytes]) {
    add_until(&mut installer, chunks, chunks.len());
    installer.finish().unwrap();
}

#[test]
fn a_killed_receiver_resumes_at_the_next_chunk() {
    let source = source(400);
    let built = build(&source);
    let all = built.chunks();
    assert!(all.len() > 24);
    for taken in [0, 1, 4, 5, 6, 17, all.len() - 1, all.len()] {
        let directory = killed_after(&built.manifest, &all[..taken]);
        let (database, boot) = open_small(directory.path());
        let expected =
            PartialTransfer { group: group(), generation: FRESH, manifest: built.manifest.clone() };
        assert_eq!(boot.partial_transfers, [expected], "after {taken} chunks");
        let installer = begin_in(&database, &built.manifest);
        assert_eq!(installer.resume_point() as usize, taken);
        let bytes: usize = all[..taken].iter().map(Bytes::len).sum();
        assert_eq!(installer.bytes(), bytes as u64);
        finish(installer, &all);
        assert_eq!(digest(&database, FRESH), digest(&source.database, Generation(1)));
        assert!(!incoming(directory.path()).exists());
    }
}

#[test]
fn an_abandoned_attempt_resumes_in_the_same_process() {
    let source = source(200);
    let built = build(&source);
    let all = built.chunks();
    let target = small();
    for until in [3, 9, all.len()] {
        let mut installer = begin_in(&target.database, &built.manifest);
        add_until(&mut installer, &all, until);
    }
    let installer = begin_in(&target.database, &built.manifest);
    assert_eq!(installer.resume_point() as usize, all.len());
    installer.finish().unwrap();
    assert_eq!(digest(&target.database, FRESH), digest(&source.database, Generation(1)));
}

#[test]
fn chunks_are_written_twice_only_until_the_transfer_is_fast_again() {
    let source = source(400);
    let built = build(&source);
    let all = built.chunks();
    let directory = TempDir::new().unwrap();
    let settings = StorageSettings { install_loss_max: Duration::from_secs(600), ..small_chunks() };
    let (database, ..) = Database::open(directory.path(), settings).unwrap();
    let mut installer = begin_in(&database, &built.manifest);

    installer.stall();
    let mut has_tail = Vec::new();
    for until in 1..=24 {
        add_until(&mut installer, &all, until);
        has_tail.push(fs::metadata(incoming(directory.path()).join("TAIL")).unwrap().len() > 0);
    }

    has_tail.dedup();
    assert_eq!(has_tail, [false, true, false]);
}

#[test]
fn only_chunks_damaged_by_a_power_failure_are_fetched_again() {
    let source = source(400);
    let built = build(&source);
    let all = built.chunks();
    let taken = 14;
    let whole = killed_after(&built.manifest, &all[..taken]);
    let tail = fs::read(incoming(whole.path()).join("TAIL")).unwrap();
    let in_tail = all[..taken].iter().rev().scan(0, |sum, chunk| {
        *sum += chunk.len();
        Some(*sum)
    });
    let in_tail = in_tail.take_while(|sum| *sum <= tail.len()).count();
    assert!((2..taken - 1).contains(&in_tail), "{in_tail} chunks in the tail");

    let resumed_at = |damage: &dyn Fn(&Path)| {
        let directory = killed_after(&built.manifest, &all[..taken]);
        damage(&incoming(directory.path()));
        let (database, _) = open_small(directory.path());
        let installer = begin_in(&database, &built.manifest);
        let at = installer.resume_point() as usize;
        finish(installer, &all);
        assert_eq!(digest(&database, FRESH), digest(&source.database, Generation(1)));
        at
    };
    let cut_tail = |path: &Path| fs::write(path.join("TAIL"), &tail[..tail.len() - 7]).unwrap();
    assert_eq!(resumed_at(&cut_tail), taken - 1);
    let flip_tail = |path: &Path| {
        let mut tail = tail.clone();
        tail[100] ^= 1;
        fs::write(path.join("TAIL"), tail).unwrap();
    };
    assert_eq!(resumed_at(&flip_tail), taken - in_tail);
    let no_tail = |path: &Path| fs::remove_file(path.join("TAIL")).unwrap();
    assert_eq!(resumed_at(&no_tail), taken - in_tail);
    // A file listed in the journal is truncated, so none of the progress can be trusted.
    let short_file = |path: &Path| {
        let file = path.join("000000.sst");
        let bytes = fs::read(&file).unwrap();
        fs::write(file, &bytes[..bytes.len() - 1]).unwrap();
    };
    assert_eq!(resumed_at(&short_file), 0);
    let cut_journal = |path: &Path| {
        let journal = path.join("NOTE");
        let bytes = fs::read(&journal).unwrap();
        fs::write(journal, &bytes[..bytes.len() - 1]).unwrap();
    };
    assert!(resumed_at(&cut_journal) < taken - in_tail);
}

#[test]
fn a_tail_that_was_not_truncated_after_its_file_was_complete_is_skipped() {
    let source = source(400);
    let built = build(&source);
    let all = built.chunks();
    let target = small();
    let mut installer = begin_in(&target.database, &built.manifest);
    let tail = incoming(target.directory.path()).join("TAIL");
    let mut number = 0;
    let before = loop {
        let before = fs::read(&tail).unwrap();
        installer.add_chunk(number, &all[number as usize]).unwrap();
        number += 1;
        if fs::metadata(&tail).unwrap().len() == 0 {
            break before;
        }
    };
    let mut uncut = before;
    uncut.extend_from_slice(&all[number as usize - 1]);
    drop(installer);
    fs::write(&tail, uncut).unwrap();
    let installer = begin_in(&target.database, &built.manifest);
    assert_eq!(installer.resume_point(), number);
    finish(installer, &all);
    assert_eq!(digest(&target.database, FRESH), digest(&source.database, Generation(1)));
}

#[test]
fn another_manifest_starts_over_and_discards_the_old_snapshot() {
    let source = source(200);
    let (first, second) = (build(&source), build(&source));
    let all = second.chunks();
    let directory = killed_after(&first.manifest, &first.chunks()[..9]);
    let (database, _) = open_small(directory.path());
    let installer = begin_in(&database, &second.manifest);
    assert_eq!(installer.resume_point(), 0);
    drop(installer);

    // Install into another generation, as the core does.
    let manifest = second.manifest.clone();
    let next = SnapshotInstaller::begin(&database, manifest, PARTITION, Generation(3)).unwrap();
    assert!(!incoming(directory.path()).exists());
    finish(next, &all);
    assert_eq!(digest(&database, Generation(3)), digest(&source.database, Generation(1)));
    assert_eq!(fs::read_dir(directory.path().join("incoming")).unwrap().count(), 0);
}

#[test]
fn starting_a_transfer_keeps_the_transfers_of_other_partitions() {
    let source = source(20);
    let built = build(&source);
    let target = small();
    // Simulates a concurrent transfer that has not written its journal yet.
    let other = target.database.path().join("incoming/77-2");
    fs::create_dir_all(&other).unwrap();
    drop(begin_in(&target.database, &built.manifest));
    assert!(other.exists());
}

#[test]
fn a_snapshot_that_is_swept_during_its_transfer_is_never_ingested() {
    let source = source(200);
    let built = build(&source);
    let all = built.chunks();
    let target = small();
    let mut installer = begin_in(&target.database, &built.manifest);
    for (number, chunk) in (0..).zip(&all) {
        installer.add_chunk(number, chunk).unwrap();
    }
    sweep(&target.database, PARTITION, FRESH).unwrap();
    assert!(!incoming(target.directory.path()).exists());
    assert!(installer.finish().is_err());
    let empty = small();
    assert_eq!(digest(&target.database, FRESH), digest(&empty.database, FRESH));
}

#[test]
fn startup_discards_snapshots_that_cannot_be_resumed() {
    let source = source(100);
    let built = build(&source);
    let some = &built.chunks()[..5];
    // The replica was destroyed.
    let directory = killed_after(&built.manifest, some);
    let (database, _) = open_small(directory.path());
    let mut store = StoreHandle::new(database.clone());
    let tombstone = WriteOp::Tombstone { group: group(), replica: replica_record(1).replica };
    kvcore::storage::Store::write(&mut store, kvcore::storage::WriteBatch { ops: vec![tombstone] })
        .unwrap();
    drop((store, database));
    let (_, boot) = open_small(directory.path());
    assert_eq!(boot.partial_transfers, []);
    assert!(!incoming(directory.path()).exists());

    // The target generation is not newer than the current one.
    let directory = killed_after(&built.manifest, some);
    let (database, _) = open_small(directory.path());
    let mut store = StoreHandle::new(database.clone());
    let newer = WriteOp::Replica { group: group(), record: replica_record(3) };
    kvcore::storage::Store::write(&mut store, kvcore::storage::WriteBatch { ops: vec![newer] })
        .unwrap();
    drop((store, database));
    let (_, boot) = open_small(directory.path());
    assert_eq!(boot.partial_transfers, []);
    assert!(!incoming(directory.path()).exists());

    // The journal is unreadable.
    let directory = killed_after(&built.manifest, some);
    fs::write(incoming(directory.path()).join("NOTE"), "nothing").unwrap();
    let (_, boot) = open_small(directory.path());
    assert_eq!(boot.partial_transfers, []);
    assert!(!incoming(directory.path()).exists());
}
