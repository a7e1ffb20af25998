//! Space is reclaimed around a damaged file that waits for its repair.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::storage::WriteOp;
use kvcore::{Generation, GroupId, LogIndex};
use placement::PartitionId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::damaged_files::{flip, newest_file, restart_with};
use super::support::*;
use crate::internals::FileName;
use crate::keys::{self, Family};
use crate::{Compactor, DiskGuard, LogCompactor, ReadPoint};

const BEFORE: PartitionId = PartitionId::new(6);
const AFTER: PartitionId = PartitionId::new(8);
const KEYS: u32 = 200;
const SMALL: usize = 300;
/// The largest values that stay in table files, and values that go to blob files.
const MEDIUM: usize = 4000;
const LARGE: usize = 64 << 10;
const MIB: u64 = 1 << 20;

type Rows = BTreeMap<(PartitionId, u32), Option<Bytes>>;

/// A store with three partitions, and the rows that it should have. The middle partition is damaged.
struct Store {
    fixture: Fixture,
    rows: Rows,
    version: u64,
}

impl Store {
    fn new() -> Self {
        let mut fixture = Fixture::at_newest_level();
        for group in [BEFORE, AFTER].map(GroupId::of_partition) {
            fixture.write(vec![
                WriteOp::Replica { group, record: replica_record(1) },
                WriteOp::Progress { group, progress: progress(10) },
            ]);
        }
        Self { fixture, rows: Rows::new(), version: 0 }
    }

    /// Puts values of a size, or deletes the keys.
    fn write(
        &mut self,
        partition: PartitionId,
        keys: impl Iterator<Item = u32>,
        bytes: Option<usize>,
    ) {
        let generation = Generation(1);
        for number in keys {
            self.version += 1;
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let row =
                bytes.map(|bytes| record(self.version, &varied_bytes(2 * self.version, bytes)));
            self.rows.insert((partition, number), row.clone());
            self.fixture.write(vec![match row {
                Some(record) => WriteOp::PutRecord { partition, generation, key, record },
                None => WriteOp::DeleteRecord { partition, generation, key },
            }]);
        }
    }

    fn write_all(&mut self, bytes: usize) {
        for partition in [BEFORE, PARTITION, AFTER] {
            self.write(partition, 0..KEYS, Some(bytes));
        }
    }

    fn compact(&self) {
        self.fixture.database.compact(Family::Data, &keys::everything(), None);
    }

    /// Flushes a file that spans all partitions, and returns it.
    fn flush_level0(&mut self) -> PathBuf {
        self.write_all(SMALL);
        self.fixture.flush();
        newest_file(&self.fixture, Family::Data, "sst")
    }

    /// Returns the only table file of the middle partition, after a compaction.
    fn own_table(&self) -> PathBuf {
        let database = &self.fixture.database;
        let range = keys::data_range(PARTITION, Generation(1));
        let mut files = database.live_files();
        files.retain(|file| file.family == Family::Data && file.overlaps(&range));
        self.fixture.path_of(&files[0])
    }

    fn restart_with(self, damage: impl FnOnce()) -> Self {
        self.fixture.database.sync_and_mark();
        Self { fixture: restart_with(self.fixture, damage), ..self }
    }

    /// Flips a bit in the middle of a file, and lets the store find it.
    fn damage(self, file: &Path) -> Self {
        let store = self.restart_with(|| flip(file, 50));
        let database = &store.fixture.database;
        database.record_damaged_file(name_of(file));
        let reported = database.remove_damaged_files();
        assert!(!reported.is_empty() && reported.iter().all(|(it, _)| *it == PARTITION));
        store
    }

    fn disk(&self) -> Arc<DiskGuard> {
        Arc::new(DiskGuard::new(self.fixture.directory.path(), 0))
    }

    /// Runs the compactor through a minute without writes.
    fn idle(&self) {
        let mut compactor = Compactor::new(self.fixture.database.clone(), self.disk());
        for step in 1..=10 {
            compactor.step(Instant::now() + step * Duration::from_secs(6));
        }
    }

    fn bytes(&self, family: Family) -> u64 {
        let files = self.fixture.database.live_files();
        files.iter().filter(|file| file.family == family).map(|file| file.bytes).sum()
    }

    /// Checks the current rows, and returns the keys that are unreadable.
    fn check(&self) -> Vec<u32> {
        check_at(&self.fixture.database.read_point(), &self.rows)
    }
}

fn name_of(file: &Path) -> FileName {
    FileName::parse(file.file_name().unwrap().to_str().unwrap()).unwrap()
}

fn check_at(point: &ReadPoint, rows: &Rows) -> Vec<u32> {
    let mut unreadable = Vec::new();
    for (&(partition, number), row) in rows {
        match point.get(partition, Generation(1), &number.to_be_bytes()) {
            Ok(found) => assert!(found == *row, "key {number} of partition {partition}"),
            Err(_) if partition == PARTITION => unreadable.push(number),
            Err(error) => panic!("key {number} of partition {partition}: {error}"),
        }
    }
    unreadable
}

#[test]
fn deleted_rows_are_reclaimed_beside_and_below_a_damaged_table_file() {
    for (is_level0, bytes, count) in
        [(true, MEDIUM, 2000), (false, MEDIUM, 2000), (true, LARGE, 150), (false, LARGE, 150)]
    {
        let mut store = Store::new();
        store.write_all(SMALL);
        for partition in [BEFORE, AFTER] {
            store.write(partition, KEYS..KEYS + count, Some(bytes));
        }
        store.compact();
        let file = if is_level0 { store.flush_level0() } else { store.own_table() };
        let mut store = store.damage(&file);
        let unreadable = store.check();
        assert!(!unreadable.is_empty() && store.bytes(Family::Data) > 15 * MIB);

        for partition in [BEFORE, AFTER] {
            store.write(partition, KEYS + 1..KEYS + count, None);
        }
        // Only the survey finds the garbage after a restart.
        let store = store.restart_with(|| ());
        store.idle();
        assert!(store.bytes(Family::Data) < 2 * MIB, "{is_level0} {bytes}");
        assert_eq!(store.check(), unreadable);

        let store = store.restart_with(|| flip(&file, 50));
        assert_eq!(store.check(), [0; 0], "the error has passed");
        store.idle();
        assert_eq!(store.fixture.database.damaged_files(), [""; 0]);
        assert_eq!(store.check(), [0; 0]);
    }
}

#[test]
fn values_that_are_deleted_just_after_a_round_stay_until_their_garbage_is_worth_another() {
    let mut store = Store::new();
    store.write_all(SMALL);
    store.write(AFTER, KEYS..KEYS + 240, Some(LARGE));
    store.compact();
    let file = store.flush_level0();
    let mut store = store.damage(&file);
    let blob_mib = |store: &Store| store.fixture.database.blob_bytes().total / MIB;

    store.write(AFTER, KEYS + 44..KEYS + 240, None);
    store.idle();
    store.write(AFTER, KEYS + 4..KEYS + 44, None);
    store.idle();
    assert_eq!(blob_mib(&store), 2, "the round has relocated 44 values");

    store.write(BEFORE, KEYS..KEYS + 140, Some(LARGE));
    store.fixture.flush();
    store.write(BEFORE, KEYS + 1..KEYS + 140, None);
    store.idle();
    assert_eq!(blob_mib(&store), 0);
    store.check();
}

#[test]
fn garbage_that_was_compacted_under_a_read_point_is_reclaimed_beside_a_damaged_file() {
    let mut store = Store::new();
    store.write_all(SMALL);
    store.write(AFTER, KEYS..KEYS + 150, Some(LARGE));
    store.compact();
    let file = store.own_table();
    let mut store = store.damage(&file);

    let point = store.fixture.database.read_point();
    store.write(AFTER, KEYS + 1..KEYS + 150, None);
    store.idle();
    let tables = store.fixture.database.live_files().into_iter();
    let mut tables =
        tables.filter(|it| it.family == Family::Data && matches!(it.name, FileName::Table(_)));
    assert!(tables.all(|table| table.level == 6), "there are several sorted runs");
    assert!(store.bytes(Family::Data) > 9 * MIB);

    drop(point);
    store.idle();
    assert!(store.bytes(Family::Data) < MIB, "{}", store.bytes(Family::Data));
    store.check();
}

#[test]
fn blob_garbage_is_reclaimed_beside_a_damaged_blob_file() {
    let mut store = Store::new();
    store.write(PARTITION, 0..9, Some(LARGE));
    store.fixture.flush();
    let file = newest_file(&store.fixture, Family::Data, "blob");
    let mut store = store.damage(&file);

    for round in 0..3 {
        store.write(AFTER, round..KEYS, Some(LARGE));
        store.fixture.flush();
    }
    store.idle();
    assert!(store.bytes(Family::Data) < 16 * MIB, "{}", store.bytes(Family::Data));
    assert_eq!(store.check(), [4]);
}

#[test]
fn the_raft_logs_are_compacted_beside_a_damaged_data_file() {
    let mut store = Store::new();
    let file = store.flush_level0();
    let mut store = store.damage(&file);

    let group = GroupId::from_raw(999);
    let entries = (1..=100).map(|index| entry(index, 1, &varied_bytes(index, LARGE))).collect();
    store.fixture.write(vec![WriteOp::Append { group, entries }]);
    store.fixture.flush();
    store.fixture.write(vec![WriteOp::DropEntries { group, from: LogIndex(1), to: LogIndex(101) }]);

    let mut compactor = LogCompactor::new(store.fixture.database.clone(), store.disk());
    for step in 1..=4 {
        compactor.step(Instant::now() + step * Duration::from_secs(20));
    }
    assert!(store.bytes(Family::Log) < MIB);
}

#[test]
fn a_read_point_from_before_the_damage_keeps_its_rows() {
    let mut store = Store::new();
    store.write_all(SMALL);
    store.compact();
    let file = store.flush_level0();
    let database = store.fixture.database.clone();
    let point = database.read_point();

    flip(&file, 50);
    database.record_damaged_file(name_of(&file));
    assert_eq!(database.remove_damaged_files().len(), 1);
    store.compact();
    assert!(!check_at(&point, &store.rows).is_empty());
}

#[test]
fn random_writes_and_compactions_around_several_damaged_files_uncover_no_older_row() {
    for seed in 0..4 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut store = Store::new();
        store.write_all(SMALL);
        store.compact();
        if seed % 2 == 0 {
            let file = store.own_table();
            store = store.damage(&file);
        }

        for round in 0..40 {
            if round % 15 == 0 {
                let file = store.flush_level0();
                store = store.damage(&file);
            }
            let partition = [BEFORE, PARTITION, AFTER][rng.random_range(0..3)];
            let keys = (rng.random_range(0..KEYS)..KEYS).step_by(rng.random_range(3..20));
            let bytes = [None, Some(SMALL), Some(2 * MEDIUM)][rng.random_range(0..3)];
            store.write(partition, keys, bytes);
            store.fixture.flush();

            let unreadable = store.check();
            match rng.random_range(0..5) {
                0 => store.compact(),
                1 => store = store.restart_with(|| ()),
                _ => store.idle(),
            }
            assert_eq!(store.check(), unreadable, "seed {seed}, round {round}");
        }
    }
}

#[test]
fn level_0_stays_short_while_one_of_its_files_is_damaged() {
    let mut store = Store::new();
    let file = store.flush_level0();
    let mut store = store.damage(&file);

    for _ in 0..12 {
        store.flush_level0();
        store.idle();
        assert!(store.fixture.database.property(Family::Data, "rocksdb.num-files-at-level0") < 4);
    }
    assert_eq!(store.check(), [0; 0], "all keys have been overwritten");
}
