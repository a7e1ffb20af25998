//! Space usage and read cost after deletions, with and without blob files.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::Generation;
use kvcore::storage::WriteOp;
use placement::PartitionId;
use rocksdb::perf::PerfMetric;

use super::space::wait_until_small;
use super::support::*;
use crate::keys::Family;
use crate::{Compactor, DiskGuard};

const MIB: u64 = 1 << 20;
/// The number of large values, 64 KiB each: 40 MiB in total.
const LARGE: u32 = 640;

/// A store whose compactor is stepped manually, on a fake clock.
struct CompactedStore {
    fixture: Fixture,
    compactor: Compactor,
    clock_offset: Duration,
}

impl CompactedStore {
    fn new() -> Self {
        let mut store = Self::of(Fixture::with_replica(1));
        store.fixture.write(vec![WriteOp::View { state: view(1) }]);
        store.idle();
        store
    }

    fn of(fixture: Fixture) -> Self {
        let disk = Arc::new(DiskGuard::new(fixture.directory.path(), 0));
        let compactor = Compactor::new(fixture.database.clone(), disk);
        Self { fixture, compactor, clock_offset: Duration::ZERO }
    }

    /// Release 0.1.0 kept large values in table files.
    fn set_blob_files(&self, are_enabled: bool) {
        let database = &self.fixture.database;
        let value = are_enabled.to_string();
        let option = [("enable_blob_files", value.as_str())];
        database.inner.db.set_options_cf(database.family(Family::Data), &option).unwrap();
    }

    /// Runs the compactor through half a minute without writes. Returns the corruption that it
    /// reports.
    fn idle(&mut self) -> Vec<(PartitionId, String)> {
        let step = |_| {
            self.clock_offset += Duration::from_secs(6);
            self.compactor.step(Instant::now() + self.clock_offset)
        };
        (0..5).flat_map(step).collect()
    }

    /// Writes the large values round-robin to `generations`.
    fn fill(&mut self, generations: &[u64]) {
        for (number, generation) in (0..LARGE).zip(generations.iter().cycle()) {
            self.fixture.put(*generation, &number.to_be_bytes(), large(number));
        }
        self.fixture.flush();
    }

    fn delete(&mut self, numbers: impl Iterator<Item = u32>) {
        self.fixture.write(numbers.map(|number| delete(1, &number.to_be_bytes())).collect());
    }

    fn shrinks_to(&self, mib: u64) {
        wait_until_small(self.fixture.directory.path(), mib * MIB);
    }

    fn has(&self, generation: u64, number: u32) -> bool {
        let read =
            self.fixture.database.get(PARTITION, Generation(generation), &number.to_be_bytes());
        read.unwrap() == Some(large(number))
    }

    fn blob_files(&self) -> Vec<std::path::PathBuf> {
        files(self.fixture.directory.path(), "blob")
    }
}

fn large(number: u32) -> bytes::Bytes {
    record(1, &varied_bytes(2 * u64::from(number), 64 << 10))
}

#[test]
fn large_values_go_to_blob_files_and_count_as_data() {
    let mut store = CompactedStore::new();
    store.set_blob_files(false);
    store.fill(&[1]);
    assert!(store.blob_files().is_empty());
    store.set_blob_files(true);
    store.fill(&[1]);
    let written = store.blob_files().len();
    assert!(written > 0);

    let CompactedStore { fixture, compactor, .. } = store;
    drop(compactor);
    let mut store = CompactedStore::of(fixture.reopen().0);
    store.fixture.put(1, b"after a restart", large(0));
    store.fixture.flush();
    assert!(store.blob_files().len() > written);
    store.fixture.database.start_compaction();
    store.idle();
    assert_eq!(store.fixture.database.bytes_on_disk(PARTITION, Generation(1)) / MIB, 40);
    assert!((0..LARGE).all(|number| store.has(1, number)));
}

#[test]
fn a_compaction_that_writes_a_blob_file_may_end_with_a_deleted_generation() {
    let mut store = CompactedStore::new();
    store.set_blob_files(false);
    let database = store.fixture.database.clone();
    let merge_level0 = |level| {
        database.flush(&[Family::Data]);
        let files = database.live_files().into_iter();
        let level0 = files.filter(|it| it.family == Family::Data && it.level == 0);
        let numbers: Vec<_> = level0.map(|it| it.name.number()).collect();
        database.merge_tables(Family::Data, &numbers, level).unwrap();
    };
    // Above the last level, a range deletion starts a table file even if it is then dropped.
    store.fixture.put(1, &0_u32.to_be_bytes(), record(1, b"old"));
    merge_level0(6);
    store.fixture.put(1, &0_u32.to_be_bytes(), large(0));
    store.fixture.flush();
    store.set_blob_files(true);

    store.fixture.put(2, b"key", record(1, b"value"));
    database.delete_generation(PARTITION, Generation(2)).unwrap();
    merge_level0(5);

    store.fixture.put(1, b"later", record(2, b"value"));
    assert_eq!(store.blob_files().len(), 1);
    assert!(store.has(1, 0));
}

#[test]
fn an_idle_node_reclaims_the_space_of_a_few_large_values_among_many_small_ones() {
    for has_blob_files in [false, true] {
        let mut store = CompactedStore::new();
        store.set_blob_files(has_blob_files);
        let small =
            (0..20_000_u32).map(|it| put(1, &(u64::from(it) << 27).to_be_bytes(), record(1, b"v")));
        store.fixture.write(small.collect());
        store.fill(&[1]);
        // Each blob file keeps a live value.
        store.delete((0..LARGE).filter(|number| number % 16 != 0));
        assert!(disk_bytes(store.fixture.directory.path()) > 40 * MIB);
        store.idle();
        store.shrinks_to(5);
        assert!((0..LARGE).all(|number| store.has(1, number) == (number % 16 == 0)));
    }
}

#[test]
fn a_listing_scans_no_tombstones_once_the_deletions_have_ended() {
    let mut store = CompactedStore::new();
    let keys = (0..5000_u32).map(|it| put(1, &it.to_be_bytes(), record(1, b"v")));
    store.fixture.write(keys.collect());
    store.delete(0..5000);
    let database = store.fixture.database.clone();
    let skipped = || {
        counted(PerfMetric::InternalDeleteSkippedCount, || {
            let page = database.read_point().page(PARTITION, Generation(1), page_of(b""));
            assert_eq!(page.unwrap().records, []);
        })
    };
    assert_eq!(skipped(), 5000);
    store.idle();
    assert_eq!(skipped(), 0);
}

#[test]
fn a_replica_that_has_moved_away_leaves_nothing_in_the_blob_files_that_it_shared() {
    for has_damage in [false, true] {
        let mut store = CompactedStore::new();
        store.fill(&[1, 2]);
        let database = store.fixture.database.clone();
        database.compact(crate::keys::Family::Data, &crate::keys::everything(), None);
        if has_damage {
            // The table files are then dropped unread, so RocksDB never records which blobs they
            // referenced.
            database.record_damage("Corruption: in /db/999999.sst offset 1");
        }
        sweep(&database, PARTITION, Generation(2)).unwrap();
        store.idle();
        assert_eq!(database.damaged_files(), [""; 0]);
        store.shrinks_to(22);
        assert!((0..LARGE).step_by(2).all(|number| store.has(1, number)));
    }
}

#[test]
fn garbage_collection_reports_a_damaged_blob_and_continues_when_the_replica_is_replaced() {
    let mut store = CompactedStore::new();
    store.fill(&[1]);
    let file = File::options().write(true).open(&store.blob_files()[0]).unwrap();
    // Within the first value.
    file.write_all_at(b"rot", 1000).unwrap();
    store.delete((0..LARGE).filter(|number| number % 16 != 0));
    let reported = store.idle();
    assert_eq!(reported.first().map(|(partition, _)| *partition), Some(PARTITION));
    assert!(reported[0].1.contains(".blob is damaged"), "{reported:?}");

    // The store still accepts writes.
    store.fixture.put(2, &0_u32.to_be_bytes(), large(0));
    store.fixture.write(vec![WriteOp::Replica { group: group(), record: replica_record(2) }]);
    sweep(&store.fixture.database, PARTITION, Generation(1)).unwrap();
    assert_eq!(store.idle(), []);
    store.shrinks_to(2);
    assert!(store.has(2, 0));
}

#[test]
fn damage_to_a_deleted_value_does_not_block_garbage_collection() {
    let mut store = CompactedStore::new();
    store.fill(&[1]);
    File::options()
        .write(true)
        .open(&store.blob_files()[0])
        .unwrap()
        .write_all_at(b"rot", 1000)
        .unwrap();
    store.delete((0..LARGE).filter(|number| number % 16 != 1));
    assert_eq!(store.idle(), []);
    store.shrinks_to(5);
}

#[test]
fn reclaiming_follows_its_pace_unless_an_operator_requested_it() {
    let mut store = CompactedStore::new();
    let database = store.fixture.database.clone();
    store.fill(&[1]);
    store.delete((0..LARGE).step_by(2));
    store.fixture.flush();
    // At this pace, the 20 MiB of live values would take minutes.
    database.pace_reclaiming(Some(64 << 10));
    std::thread::scope(|scope| {
        let reclaiming = scope.spawn(|| store.idle());
        let (mut paced, mut slow_polls) = (0, 0);
        while slow_polls < 10 {
            assert!(!reclaiming.is_finished(), "it ended after {paced} paced bytes");
            std::thread::sleep(Duration::from_millis(20));
            let bytes = database.pace_reclaiming(Some(64 << 10));
            slow_polls += u32::from((1..64 << 10).contains(&bytes));
            paced += bytes;
        }
        database.start_compaction();
        database.pace_reclaiming(Some(64 << 10));
    });
    store.shrinks_to(25);
}

#[test]
fn a_requested_compaction_reports_its_progress_and_the_space_that_it_freed() {
    let mut store = CompactedStore::new();
    let database = store.fixture.database.clone();
    store.fill(&[1]);
    store.fill(&[1]);
    database.start_compaction();
    assert!(database.compaction_progress().running);
    store.idle();
    let done = database.compaction_progress();
    assert_eq!((done.running, &done.error, done.bytes_done), (false, &None, done.bytes_total));
    assert!(done.bytes_total > 40 * MIB && done.disk_bytes_before > 40 * MIB, "{done:?}");
    assert_eq!(done.disk_bytes_after / MIB, 40);

    database.record_damage("Corruption: in /db/999999.sst offset 1");
    database.start_compaction();
    store.idle();
    assert!(database.compaction_progress().error.is_some_and(|it| it.contains("damaged")));
}

#[test]
fn a_truncated_blob_file_is_deleted_only_once_it_is_unreferenced() {
    let mut store = CompactedStore::new();
    store.fill(&[1]);
    let truncated = store.blob_files()[0].clone();
    File::options().write(true).open(&truncated).unwrap().set_len(4 * MIB).unwrap();
    // Simulates the output of a flush that hit a full disk.
    let abandoned = truncated.with_file_name("000001.blob");
    std::fs::write(&abandoned, [0; 1000]).unwrap();
    store.idle();
    assert!(truncated.exists() && !abandoned.exists());
    store.fixture.write(vec![WriteOp::Replica { group: group(), record: replica_record(2) }]);
    sweep(&store.fixture.database, PARTITION, Generation(1)).unwrap();
    store.idle();
    store.shrinks_to(2);
}

#[test]
fn a_trickle_of_deletions_is_flushed_only_if_listings_skip_its_tombstones() {
    let mut store = CompactedStore::new();
    let database = store.fixture.database.clone();
    let table_files = |store: &CompactedStore| files(store.fixture.directory.path(), "sst");
    let before = table_files(&store);

    let start = Instant::now();
    let trickle = |store: &mut CompactedStore, seconds: std::ops::Range<u32>| {
        for second in seconds {
            let now = start + Duration::from_secs(second.into());
            let keys = (second * 150..(second + 1) * 150).map(|it| delete(1, &it.to_be_bytes()));
            store.fixture.write(keys.collect());
            // The deletions must not pause on the compactor's clock.
            database
                .record_written(&kvcore::storage::WriteBatch { ops: vec![delete(1, b"k")] }, now);
            store.compactor.step(now);
        }
    };
    trickle(&mut store, 0..130);
    assert_eq!(table_files(&store), before);

    database.read_point().page(PARTITION, Generation(1), page_of(b"")).unwrap();
    trickle(&mut store, 130..141);
    assert_ne!(table_files(&store), before);
}
