//! Garbage that no deletion signals: overwritten values, truncated logs, and leftovers after a
//! restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::storage::{ReplicaRecord, WriteOp};
use kvcore::{Generation, LogIndex, LogPosition, Term};
use rocksdb::WaitForCompactOptions;
use rocksdb::perf::PerfMetric;

use super::space::wait_until_small;
use super::support::*;
use crate::keys::{self, Family};
use crate::{Compactor, Database, DiskGuard, LogCompactor, StorageSettings, StoreHandle};

const MIB: u64 = 1 << 20;
/// The number of large values or entries, 64 KiB each: 24 MiB in total.
const LARGE: u32 = 384;

/// Both compactors of a store, on a fake clock.
struct Compactors {
    data: Compactor,
    logs: LogCompactor,
    clock_offset: Duration,
}

impl Compactors {
    fn of(fixture: &Fixture) -> Self {
        let disk = Arc::new(DiskGuard::new(fixture.directory.path(), 0));
        let data = Compactor::new(fixture.database.clone(), Arc::clone(&disk));
        let logs = LogCompactor::new(fixture.database.clone(), disk);
        Self { data, logs, clock_offset: Duration::ZERO }
    }

    /// Runs the compactors through a minute without writes.
    fn idle(&mut self) {
        for _ in 0..10 {
            self.clock_offset += Duration::from_secs(6);
            let now = Instant::now() + self.clock_offset;
            assert_eq!(self.data.step(now), []);
            self.logs.step(now);
        }
    }
}

/// A store with blob files, in which generation 1 is current.
fn store() -> Fixture {
    let mut fixture = Fixture::with_replica(1);
    fixture.write(vec![WriteOp::View { state: view(1) }]);
    fixture
}

fn fill(fixture: &mut Fixture, generation: u64, count: u32, bytes: usize) {
    for number in 0..count {
        let value = varied_bytes(2 * u64::from(number), bytes);
        fixture.put(generation, &number.to_be_bytes(), record(1, &value));
    }
}

fn table_files(fixture: &Fixture) -> Vec<String> {
    let files = fixture.database.inner.db.live_files().unwrap();
    files.into_iter().map(|file| file.name).collect()
}

#[test]
fn values_that_smaller_ones_replace_are_reclaimed_also_after_a_restart() {
    // In blob files, and in table files.
    for (count, bytes, restarts) in [(LARGE, 64 << 10, false), (8000, 3 << 10, true)] {
        let mut fixture = store();
        fill(&mut fixture, 1, count, bytes);
        fixture.database.compact(Family::Data, &keys::everything(), None);
        fill(&mut fixture, 1, count, 10);
        if restarts {
            fixture = fixture.reopen().0;
        }
        assert!(disk_bytes(fixture.directory.path()) > 20 * MIB);
        Compactors::of(&fixture).idle();
        wait_until_small(fixture.directory.path(), 3 * MIB);
        let read = fixture.database.get(PARTITION, Generation(1), &0_u32.to_be_bytes());
        assert_eq!(read.unwrap(), Some(record(1, &varied_bytes(0, 10))));
    }
}

#[test]
fn a_deleted_bucket_is_reclaimed() {
    let mut fixture = store();
    for number in 0..8000_u32 {
        let value = varied_bytes(2 * u64::from(number), 3 << 10);
        fixture.write(vec![put_in_bucket(PARTITION, &number.to_be_bytes(), record(1, &value))]);
    }
    fixture.database.compact(Family::Data, &keys::everything(), None);
    assert!(disk_bytes(fixture.directory.path()) > 20 * MIB);

    fixture.write(vec![delete_bucket(PARTITION)]);
    Compactors::of(&fixture).idle();

    wait_until_small(fixture.directory.path(), 3 * MIB);
}

#[test]
fn garbage_that_a_reader_sees_is_reclaimed_when_the_reader_ends() {
    let mut fixture = store();
    fill(&mut fixture, 1, LARGE, 64 << 10);
    fixture.flush();
    let reader = fixture.database.read_point();
    fill(&mut fixture, 1, LARGE, 10);
    let (mut compactors, before) = (Compactors::of(&fixture), table_files(&fixture));
    compactors.idle();
    assert_eq!(table_files(&fixture), before, "a compaction would free nothing");
    drop(reader);
    compactors.idle();
    wait_until_small(fixture.directory.path(), 3 * MIB);
}

#[test]
fn a_generation_that_was_deleted_just_before_a_restart_is_reclaimed() {
    let mut fixture = store();
    fill(&mut fixture, 2, LARGE, 64 << 10);
    fixture.put(1, b"stays", record(1, b"v"));
    fixture.flush();
    fixture.database.delete_generation(PARTITION, Generation(2)).unwrap();
    let (fixture, _) = fixture.reopen();
    Compactors::of(&fixture).idle();
    wait_until_small(fixture.directory.path(), 3 * MIB);
    assert!(fixture.database.get(PARTITION, Generation(1), b"stays").unwrap().is_some());
}

#[test]
fn a_store_without_garbage_is_not_rewritten_and_is_read_only_once() {
    let mut fixture = store();
    fill(&mut fixture, 1, LARGE, 64 << 10);
    fixture.flush();
    fixture.put(1, b"another", record(1, b"v"));
    let (mut compactors, before) = (Compactors::of(&fixture), table_files(&fixture));
    compactors.idle();
    let blocks_read = counted(PerfMetric::BlockReadCount, || compactors.idle());
    assert_eq!((blocks_read, table_files(&fixture)), (0, before));
}

#[test]
fn looking_for_garbage_after_a_start_makes_rocksdb_rewrite_no_file() {
    let mut fixture = store();
    fill(&mut fixture, 1, 100, 1 << 10);
    let mut fixture = fixture.reopen().0;
    fixture.put(1, b"another", record(1, b"v"));
    let settled_files = || {
        fixture.database.inner.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
        table_files(&fixture)
    };
    let before = settled_files();
    Compactors::of(&fixture).idle();
    assert_eq!(settled_files(), before);
    drop(fixture.database.read_point());
    assert_ne!(
        settled_files(),
        before,
        "RocksDB has nothing to rewrite, so the test shows nothing"
    );
}

#[test]
fn a_stopping_store_flushes_without_the_rate_limit() {
    let directory = tempfile::tempdir().unwrap();
    // At this rate, the flush would take a quarter of an hour.
    let settings = StorageSettings { compaction_bytes_per_second: 1 << 10, ..settings() };
    let (database, _, _) = Database::open(directory.path(), settings).unwrap();
    let mut fixture = Fixture { store: StoreHandle::new(database.clone()), database, directory };
    fill(&mut fixture, 1, 16, 64 << 10);
    fixture.database.stop_compactions();
    let (flushed, has_flushed) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        fixture.flush();
        drop(fixture);
        flushed.send(())
    });
    has_flushed.recv_timeout(Duration::from_secs(60)).expect("the flush ends");
}

#[test]
fn the_files_of_a_log_shrink_with_its_truncations() {
    const FIRST: u64 = 11;
    let end = FIRST + u64::from(LARGE);
    let mut fixture = store();
    for index in FIRST..end {
        fixture.write(vec![append(vec![entry(index, 1, &varied_bytes(index, 64 << 10))])]);
    }
    fixture.flush();
    let (mut compactors, before) = (Compactors::of(&fixture), table_files(&fixture));
    compactors.idle();
    assert_eq!(table_files(&fixture), before, "all entries are live");

    let (from, to) = (LogIndex(FIRST), LogIndex(end - 16));
    let truncated = LogPosition { index: LogIndex(to.get() - 1), term: Term(1) };
    let record = ReplicaRecord { truncated, ..replica_record(1) };
    fixture.write(vec![
        WriteOp::DropEntries { group: group(), from, to },
        WriteOp::Replica { group: group(), record },
    ]);
    compactors.idle();
    wait_until_small(fixture.directory.path(), 3 * MIB);
    let kept = fixture.database.fetch_entries(group(), to, LogIndex(end), u64::MAX).unwrap();
    assert_eq!(kept.len(), 16);
}
