//! Counts of keys and bytes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kvcore::storage::WriteOp;
use kvcore::{Generation, GroupId, Level};
use placement::PartitionId;

use super::support::*;
use crate::{CountedReplica, ReplicaSize};

fn size(fixture: &Fixture, generation: u64) -> ReplicaSize {
    let replica = CountedReplica { partition: PARTITION, generation: Generation(generation) };
    fixture.database.replica_sizes(&[replica])[0]
}

#[test]
fn only_current_user_keys_are_counted() {
    let mut fixture = Fixture::new();
    let (keys, value) = (|| (0..100_u32).map(u32::to_be_bytes), record(1, &[0; 1000]));
    for generation in [1, 1, 1, 2, Generation(1).system().get()] {
        fixture.write(keys().map(|key| put(generation, &key, value.clone())).collect());
    }
    let ReplicaSize { keys: counted, bytes, .. } = size(&fixture, 1);
    assert_eq!((counted, bytes), (100, 100 * (4 + value.len() as u64)));
    fixture.flush();
    fixture.write(keys().take(70).map(|key| delete(1, &key)).collect());
    assert_eq!(size(&fixture, 1).keys, 30);
    assert_eq!(
        size(&fixture, 3),
        ReplicaSize { is_measured: true, ..ReplicaSize::default() },
        "a snapshot replaced the generation"
    );
}

#[test]
fn a_sample_finds_a_few_large_values_among_many_small_ones() {
    const KEYS: u32 = 200_000;
    const LARGE: std::ops::Range<u32> = 1 << 31..(1 << 31) + 200;

    for (small_keys, large_bytes) in
        [(0..KEYS, 100), (0..KEYS, 100_000), (LARGE.start - KEYS / 3..LARGE.end + KEYS, 100_000)]
    {
        let mut fixture = with_blob_files();
        let row = |key: u32, bytes| put_in(0, key, &varied_bytes(key.into(), bytes));
        fixture.write(small_keys.map(|key| row(key, 40)).collect());
        fixture.write(LARGE.map(|key| row(key, large_bytes)).collect());
        fixture.flush();

        // With so many replicas, each gets an allowance of 1 MiB.
        let fixture = fixture.reopen().0;
        await_live(&fixture, 1024, |live| {
            let on_disk = fixture.database.data_bytes_on_disk();
            live[0].abs_diff(on_disk) < on_disk / 10
        });
    }
}

#[test]
fn large_values_that_a_sample_has_missed_leave_the_size_unknown() {
    let mut fixture = with_blob_files();
    let bytes = |key| if (77_000..77_300).contains(&key) { 100_000 } else { 40 };
    fixture.write(
        (0..200_000).map(|key| put_in(0, key, &varied_bytes(key.into(), bytes(key)))).collect(),
    );
    fixture.flush();

    await_live(&fixture.reopen().0, 1024, |live| {
        assert!(live[0] > 30_000_000, "{} bytes count as measured", live[0]);
        true
    });
}

const MIB: u64 = 1 << 20;

/// Waits until the first `partitions` are measured, and their live bytes pass `check`.
fn await_live(fixture: &Fixture, partitions: u32, check: impl Fn(&[u64]) -> bool) {
    let replica =
        |number| CountedReplica { partition: PartitionId::new(number), generation: Generation(1) };
    let replicas: Vec<_> = (0..partitions).map(replica).collect();

    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        // The pause grows with the time that a count takes, so it is minutes long in a slow build.
        fixture.database.skip_census_pause();
        let sizes = fixture.database.replica_sizes(&replicas);
        let live: Vec<u64> = sizes.iter().map(|size| size.live_bytes).collect();
        if sizes.iter().all(|size| size.is_measured) && check(&live) {
            return;
        }
        assert!(Instant::now() < deadline, "{:?}", &sizes[..2]);
        std::thread::yield_now();
    }
}

fn put_in(partition: u32, key: u32, value: &[u8]) -> WriteOp {
    WriteOp::PutRecord {
        partition: PartitionId::new(partition),
        generation: Generation(1),
        key: key.to_be_bytes().to_vec().into(),
        record: record(1, value),
    }
}

/// Creates a store with blob files enabled, and replicas of partitions 0 and 1.
pub(super) fn with_blob_files() -> Fixture {
    let mut fixture = Fixture::new();
    for group in [0, 1].map(|it| GroupId::of_partition(PartitionId::new(it))) {
        fixture.write(vec![
            WriteOp::Replica { group, record: replica_record(1) },
            WriteOp::Progress { group, progress: progress(10) },
        ]);
    }
    fixture.database.raise_level(Level::NEWEST).unwrap();
    fixture
}

#[test]
fn live_bytes_are_compressed_before_and_after_a_flush() {
    let mut fixture = with_blob_files();
    // A tenth of each value is random.
    let value = |key: u32, length: usize| {
        [varied_bytes(key.into(), length / 10), vec![0; length / 10 * 9]].concat()
    };
    fixture.write((0..4000).map(|key| put_in(0, key, &value(key, 1000))).collect());
    fixture.write((0..40).map(|key| put_in(1, key, &value(key, 100_000))).collect());
    let is_right = |live: &[u64]| live.iter().all(|it| (350_000..700_000).contains(it));
    await_live(&fixture, 2, is_right);
    fixture.flush();
    await_live(&fixture.reopen().0, 2, is_right);
}

#[test]
fn large_values_count_for_their_own_partition_after_a_start_until_they_are_overwritten() {
    let mut fixture = with_blob_files();
    for partition in 0..2 {
        let small = |key: u32| put_in(partition, key, &varied_bytes(key.into(), 100));
        fixture.write((1000..3000).map(small).collect());
    }
    for key in 0..64_u32 {
        fixture.write(vec![put_in(1, key, &varied_bytes(key.into(), 128 << 10))]);
    }
    fixture.flush();
    assert!(fixture.database.has_blobs());
    let mut fixture = fixture.reopen().0;
    await_live(&fixture, 2, |live| live[0] < MIB && (7 * MIB..9 * MIB).contains(&live[1]));
    // No compaction has seen the garbage.
    fixture.write((0..64).map(|key| put_in(1, key, b"small")).collect());
    await_live(&fixture, 2, |live| live[0] < MIB && live[1] < MIB);
}

/// Maps the number of a write to its key.
type KeyOrder = fn(u32) -> u32;

const ORDERS: [(&str, KeyOrder); 5] = [
    ("ascending", |number| number),
    ("descending", |number| u32::MAX - number),
    ("interleaved", |number| ((number % 5) << 29) + number / 5),
    ("random", |number| number.wrapping_mul(0x9e37_79b1)),
    ("overwrites", |number| number % 5000),
];
const LOADED: CountedReplica =
    CountedReplica { partition: PartitionId::new(0), generation: Generation(1) };
const UNSAMPLED: u64 = 1 << 40;

/// Writes keys to one replica, and compares its reported size with the true size.
struct Load {
    fixture: Fixture,
    order: KeyOrder,
    /// The number of the next write.
    next: u32,
    keys: BTreeSet<u32>,
}

impl Load {
    const VALUE_BYTES: usize = 200;

    fn new(order: KeyOrder) -> Self {
        Self { fixture: with_blob_files(), order, next: 0, keys: BTreeSet::new() }
    }

    fn write(&mut self, count: u32) {
        let keys: Vec<u32> = (self.next..self.next + count).map(self.order).collect();
        let row = |key: &u32| put_in(0, *key, &varied_bytes((*key).into(), Self::VALUE_BYTES));
        self.fixture.write(keys.iter().map(row).collect());

        self.next += count;
        self.keys.extend(keys);
    }

    /// Runs one count, and calls `pause` in each of its pauses.
    fn count(&mut self, allowance: u64, mut pause: impl FnMut(&mut Self)) {
        while !self.fixture.database.count_briefly(LOADED, allowance) {
            pause(self);
        }
    }

    #[track_caller]
    fn assert_size(&self, percent: u64, case: &str) {
        let size = self.fixture.database.replica_sizes(&[LOADED])[0];
        let keys = self.keys.len() as u64;
        let bytes = keys * (size_of::<u32>() + record(1, &[0; Self::VALUE_BYTES]).len()) as u64;

        for (reported, actual) in [(size.keys, keys), (size.bytes, bytes)] {
            let is_close = reported.abs_diff(actual) <= actual * percent / 100;
            assert!(is_close, "{case}: {size:?} for {keys} keys and {bytes} bytes");
        }
    }
}

#[test]
fn writes_during_a_count_are_counted_once_in_any_order() {
    for (name, order) in ORDERS {
        let mut load = Load::new(order);
        load.write(5000);

        for round in 0..3 {
            let before = load.next;
            load.count(UNSAMPLED, |load| load.write(80));
            assert!(load.next - before >= 2000, "{name}: the count has hardly paused");
            load.assert_size(1, &format!("{name}, after count {round}"));

            load.write(3000);
            load.assert_size(1, &format!("{name}, following the trend of count {round}"));
        }
    }
}

#[test]
fn writes_during_a_sampled_count_are_counted_once_in_any_order() {
    // The versions of an overwritten key are not spread evenly over the files.
    for (name, order) in &ORDERS[..4] {
        let mut load = Load::new(*order);
        load.write(30_000);
        load.fixture.flush();

        let mut pauses = 0;
        load.count(2 * MIB, |load| {
            pauses += 1;
            if pauses % 8 == 0 {
                load.write(4000);
                load.fixture.flush();
            }
        });

        assert!(load.next >= 50_000, "{name}: the count has hardly paused");
        load.assert_size(10, name);
    }
}

#[test]
fn a_repeated_load_does_not_change_the_size_even_after_a_restart() {
    for (name, order) in ORDERS {
        let mut load = Load::new(order);
        for _ in 0..3 {
            load.count(UNSAMPLED, |_| {});
            load.write(10_000);
        }

        load.next = 0;
        load.write(30_000);
        load.assert_size(5, name);

        load.fixture = load.fixture.reopen().0;
        load.count(UNSAMPLED, |_| {});
        load.next = 0;
        load.write(30_000);
        load.assert_size(1, &format!("{name}, after a restart"));
    }
}
