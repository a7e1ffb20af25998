//! Damaged table and blob files: which replicas need a snapshot, and how the file goes away.

use std::assert_matches;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvcore::storage::WriteOp;
use kvcore::{Generation, GroupId};
use placement::PartitionId;

use super::snapshots::{build, small};
use super::support::*;
use crate::keys::{self, Family};
use crate::snapshot::SnapshotInstaller;
use crate::{Database, OpenError, StoreHandle};

const BEFORE: PartitionId = PartitionId::new(6);
const AFTER: PartitionId = PartitionId::new(8);
const PARTITIONS: [PartitionId; 3] = [BEFORE, PARTITION, AFTER];
const KEYS: u32 = 200;
const SMALL: usize = 300;
const LARGE: usize = 5000;

/// The value of a key in a round of writes. The second round deletes every tenth key.
fn value(round: u64, number: u32, bytes: usize) -> Option<Bytes> {
    let value = record(round, &varied_bytes(round << 32 | u64::from(2 * number), bytes));
    (round == 1 || !number.is_multiple_of(10)).then_some(value)
}

fn write_round(fixture: &mut Fixture, partition: PartitionId, round: u64, bytes: usize) {
    let generation = Generation(1);
    let op = |number: u32| {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        match value(round, number, bytes) {
            Some(record) => WriteOp::PutRecord { partition, generation, key, record },
            None => WriteOp::DeleteRecord { partition, generation, key },
        }
    };
    fixture.write((0..KEYS).map(op).collect());
}

/// Returns a store with three partitions. Their first values are in the bottommost level, and the
/// current ones in one level 0 file.
fn store(bytes: usize) -> Fixture {
    store_with(bytes, Vec::new(), Vec::new())
}

/// Like [`store`], with further writes in the bottommost level and in level 0.
fn store_with(bytes: usize, first: Vec<WriteOp>, current: Vec<WriteOp>) -> Fixture {
    let mut fixture = Fixture::at_newest_level();
    for partition in PARTITIONS {
        let group = GroupId::of_partition(partition);
        fixture.write(vec![
            WriteOp::Replica { group, record: replica_record(1) },
            WriteOp::Progress { group, progress: progress(10) },
        ]);
        write_round(&mut fixture, partition, 1, bytes);
    }
    fixture.write(first);
    fixture.database.compact(Family::Data, &keys::everything(), None);

    for partition in PARTITIONS {
        write_round(&mut fixture, partition, 2, bytes);
    }
    fixture.write(current);
    fixture.flush();
    fixture.database.sync_and_mark();
    fixture
}

pub(super) fn newest_file(fixture: &Fixture, family: Family, extension: &str) -> PathBuf {
    let mut files = fixture.database.live_files();
    files.retain(|file| file.family == family && file.name.to_string().ends_with(extension));
    fixture.path_of(files.iter().max_by_key(|file| file.name).unwrap())
}

/// Damages a file of a stopped store, and starts the store.
pub(super) fn restart_with(fixture: Fixture, damage: impl FnOnce()) -> Fixture {
    let Fixture { store, database, directory } = fixture;
    drop((store, database));
    damage();
    let (database, _) = open(directory.path());
    Fixture { store: StoreHandle::new(database.clone()), database, directory }
}

pub(super) fn flip(path: &Path, percent: usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.len() * percent / 100;
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn scrub(database: &Database) {
    for partition in PARTITIONS {
        database.verify_files(partition, &PARTITIONS, &mut |_| ControlFlow::Continue(())).unwrap();
    }
}

/// Runs the removal until it waits, and returns the partitions that need a snapshot.
fn unreadable(database: &Database) -> Vec<PartitionId> {
    (0..3).flat_map(|_| database.remove_damaged_files()).map(|(partition, _)| partition).collect()
}

/// Replaces a partition's data with a snapshot of its current values, as the core would.
fn repair(fixture: &mut Fixture, partition: PartitionId, bytes: usize) {
    let mut source = small();
    write_round(&mut source, PARTITION, 2, bytes);
    let built = build(&source);

    let manifest = built.manifest.clone();
    let mut installer =
        SnapshotInstaller::begin(&fixture.database, manifest, partition, Generation(2)).unwrap();
    for (number, chunk) in (0..).zip(built.chunks()) {
        installer.add_chunk(number, &chunk).unwrap();
    }
    installer.finish().unwrap();

    let group = GroupId::of_partition(partition);
    fixture.write(vec![WriteOp::Replica { group, record: replica_record(2) }]);
    fixture.database.delete_generation(partition, Generation(1)).unwrap();
}

fn assert_current(database: &Database, bytes: usize) {
    for (partition, generation) in database.generations() {
        for number in 0..KEYS {
            let found = database.get(partition, generation, &number.to_be_bytes()).unwrap();
            assert!(found == value(2, number, bytes), "key {number} of partition {partition}");
        }
        let old = keys::data_range(partition, Generation(1));
        assert_eq!(database.has_records(&old), generation == Generation(1));
    }
}

fn assert_healed(fixture: Fixture, file: &Path, bytes: usize) {
    assert_eq!(unreadable(&fixture.database), []);
    assert_eq!(fixture.database.damaged_files(), [""; 0]);
    assert_current(&fixture.database, bytes);

    // A compaction would stop the store if it met the file.
    fixture.database.compact(Family::Data, &keys::everything(), Some(1.0));
    let (mut fixture, _) = fixture.reopen();
    fixture.put(9, b"key", record(1, b"v"));
    assert!(fixture.database.live_files().iter().all(|it| fixture.path_of(it) != file));
    assert_current(&fixture.database, bytes);
}

#[test]
fn a_bad_block_in_level_0_costs_one_snapshot_and_uncovers_no_older_value() {
    let fixture = store(SMALL);
    let file = newest_file(&fixture, Family::Data, "sst");
    let mut fixture = restart_with(fixture, || flip(&file, 50));

    scrub(&fixture.database);
    assert_eq!(unreadable(&fixture.database), [PARTITION]);
    repair(&mut fixture, PARTITION, SMALL);
    assert_healed(fixture, &file, SMALL);
}

#[test]
fn a_bucket_that_a_damaged_file_deletes_costs_no_snapshot_and_stays_deleted() {
    let stored = put_in_bucket(AFTER, b"key", record(1, b"v"));
    let fixture = store_with(SMALL, vec![stored], vec![delete_bucket(AFTER)]);
    let file = newest_file(&fixture, Family::Data, "sst");
    let mut fixture = restart_with(fixture, || flip(&file, 50));

    scrub(&fixture.database);
    assert_eq!(unreadable(&fixture.database), [PARTITION]);
    repair(&mut fixture, PARTITION, SMALL);
    assert_eq!(unreadable(&fixture.database), []);

    assert_eq!(fixture.database.damaged_files(), [""; 0]);
    assert!(!fixture.database.has_records(&keys::data_range(AFTER, Generation(1).system())));
}

#[test]
fn a_bad_block_at_the_end_of_a_partition_does_not_block_its_snapshot() {
    let mut shared_blocks = 0;
    for percent in (28..38).step_by(2) {
        let fixture = store(SMALL);
        let file = newest_file(&fixture, Family::Data, "sst");
        let mut fixture = restart_with(fixture, || flip(&file, percent));

        scrub(&fixture.database);
        let partitions = unreadable(&fixture.database);
        shared_blocks += usize::from(partitions == [BEFORE, PARTITION]);
        for partition in partitions {
            repair(&mut fixture, partition, SMALL);
        }
        assert_healed(fixture, &file, SMALL);
    }
    assert!(shared_blocks > 0, "no flip has hit the block that two partitions share");
}

#[test]
fn a_store_opens_without_a_data_file_and_keeps_finished_repairs_across_a_restart() {
    let damages: [fn(&Path, &Path); 3] = [
        |file, _| fs::remove_file(file).unwrap(),
        |file, _| fs::write(file, &fs::read(file).unwrap()[..5000]).unwrap(),
        |file, other| fs::write(file, fs::read(other).unwrap()).unwrap(),
    ];
    for damage in damages {
        let fixture = store(SMALL);
        let file = newest_file(&fixture, Family::Data, "sst");
        let tables = fixture.database.live_files();
        let other = fixture.path_of(
            tables
                .iter()
                .find(|it| it.family == Family::Data && fixture.path_of(it) != file)
                .unwrap(),
        );
        let mut fixture = restart_with(fixture, || damage(&file, &other));

        assert!(fixture.database.get(BEFORE, Generation(1), &1_u32.to_be_bytes()).is_err());
        assert_eq!(unreadable(&fixture.database), PARTITIONS);
        repair(&mut fixture, PARTITION, SMALL);

        let (mut fixture, _) = fixture.reopen();
        assert_eq!(unreadable(&fixture.database), [BEFORE, AFTER]);
        repair(&mut fixture, BEFORE, SMALL);
        repair(&mut fixture, AFTER, SMALL);
        assert_healed(fixture, &file, SMALL);
    }
}

#[test]
fn a_file_stays_while_an_older_read_point_needs_it() {
    let fixture = store(SMALL);
    let file = newest_file(&fixture, Family::Data, "sst");
    let point = fixture.database.read_point();
    let failure = format!("IO error: While pread offset 0: {}: Input/output error", file.display());
    fixture.database.record_damage(&failure);

    assert_eq!(unreadable(&fixture.database), [], "the file is readable again");
    assert_eq!(point.get(AFTER, Generation(1), &1_u32.to_be_bytes()).unwrap(), value(2, 1, SMALL));
    assert!(fixture.database.has_damage());
    drop(point);
    assert_healed(fixture, &file, SMALL);
}

#[test]
fn writing_rows_again_never_undoes_a_concurrent_write() {
    let mut fixture = store(SMALL);
    let database = fixture.database.clone();
    let rows: Vec<_> =
        (0..KEYS).map(|it| keys::data(PARTITION, Generation(1), &it.to_be_bytes())).collect();

    std::thread::scope(|scope| {
        let rewriting = scope.spawn(|| (0..100).try_for_each(|_| database.rewrite_rows(&rows)));
        let mut version = 2;
        while !rewriting.is_finished() {
            version += 1;
            // Each key is written once, so that a write stays undone until it is checked.
            (0..KEYS).for_each(|key| fixture.put(1, &key.to_be_bytes(), record(version, b"v")));
            for key in 0..KEYS {
                let found = database.get(PARTITION, Generation(1), &key.to_be_bytes()).unwrap();
                assert_eq!(found, Some(record(version, b"v")));
            }
        }
        rewriting.join().unwrap().unwrap();
    });
}

#[test]
fn a_scrub_finds_damage_that_the_cache_hides() {
    for (bytes, extension) in [(SMALL, "sst"), (LARGE, "blob")] {
        let mut fixture = store(bytes);
        let file = newest_file(&fixture, Family::Data, extension);
        assert_current(&fixture.database, bytes);
        scrub(&fixture.database);
        assert_eq!(fixture.database.damaged_files(), [""; 0]);

        flip(&file, 50);
        assert_current(&fixture.database, bytes);
        scrub(&fixture.database);
        assert_eq!(unreadable(&fixture.database), [PARTITION], "{extension}");
        repair(&mut fixture, PARTITION, bytes);
        assert_healed(fixture, &file, bytes);
    }
}

#[test]
fn a_scrub_finds_a_stale_value_in_a_file_without_tags() {
    /// The file's header, and the first record.
    const FIRST_BYTES: usize = 30 + 32 + 16 + LARGE + 22;

    let mut fixture = super::stale_values::store_at(kvcore::Level::FLOOR);
    let mut files = Vec::new();
    for version in [1, 2] {
        fixture.put(1, b"key1", record(version, &varied_bytes(2 * version, LARGE)));
        fixture.flush();
        files.push(newest_file(&fixture, Family::Data, "blob"));
    }
    let fixture = restart_with(fixture, || {
        let stale = fs::read(&files[0]).unwrap();
        assert!(stale.len() >= FIRST_BYTES && stale.len() == fs::read(&files[1]).unwrap().len());
        fs::write(&files[1], stale).unwrap();
    });

    let found = fixture.database.get(PARTITION, Generation(1), b"key1").unwrap();
    assert!(found == Some(record(1, &varied_bytes(2, LARGE))), "a read notices the stale value");
    scrub(&fixture.database);
    assert_eq!(unreadable(&fixture.database), [PARTITION]);
}

#[test]
fn a_damaged_file_with_votes_is_never_removed() {
    let fixture = store(SMALL);
    let file = newest_file(&fixture, Family::Meta, "sst");
    assert_eq!(fixture.database.generations().len(), 3);
    flip(&file, 1);

    scrub(&fixture.database);
    assert_eq!(unreadable(&fixture.database), []);
    assert!(fixture.database.irreplaceable_file().is_some_and(|name| file.ends_with(name)));
    fixture.database.sync_and_mark();
    assert_matches!(try_open(fixture.crash().path()), Err(OpenError::Damaged { .. }));
}

#[test]
fn a_start_beside_a_damaged_file_keeps_the_system_rows_of_the_partition_before_it() {
    let mut fixture = store(SMALL);
    fixture.database.compact(Family::Data, &keys::everything(), None);
    let (generation, key) = (Generation(1).system(), Bytes::from_static(b"row"));
    let record = Bytes::from_static(b"value");
    fixture.write(vec![WriteOp::PutRecord { partition: BEFORE, generation, key, record }]);
    fixture.database.sync_and_mark();

    let range = keys::data_range(PARTITION, Generation(1));
    let files = fixture.database.live_files();
    let table = files.iter().find(|it| it.family == Family::Data && it.overlaps(&range)).unwrap();
    let file = fixture.path_of(table);
    let fixture = restart_with(fixture, || fs::remove_file(file).unwrap());

    let row = fixture.database.get(BEFORE, generation, b"row").unwrap();
    assert_eq!(row, Some(Bytes::from_static(b"value")));
}

#[test]
fn a_store_starts_although_its_first_compaction_meets_a_bad_block() {
    let mut fixture = store(SMALL);
    let file = newest_file(&fixture, Family::Data, "sst");
    let data = fixture.database.family(Family::Data);
    let paused = [("disable_auto_compactions", "true")];
    fixture.database.inner.db.set_options_cf(data, &paused).unwrap();
    for _ in 0..8 {
        write_round(&mut fixture, PARTITION, 2, SMALL);
        fixture.flush();
    }
    // The start has to write, and reading these rows takes long enough for the compaction to fail.
    let stale = |number: u64| WriteOp::PutRecord {
        partition: PartitionId::new(9),
        generation: Generation(number),
        key: Bytes::new(),
        record: record(1, b"v"),
    };
    fixture.write((1..2000).map(stale).collect());
    fixture.database.sync_and_mark();

    let fixture = restart_with(fixture, || flip(&file, 5));
    assert_eq!(fixture.database.damaged_files().len(), 1);
    assert_eq!(unreadable(&fixture.database), [BEFORE]);
}
