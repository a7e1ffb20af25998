//! The cost of reads, in blocks and bytes, when the data does not fit in the cache.

use std::fs;
use std::time::Instant;

use kvcore::Generation;
use kvcore::flow::Limit;
use kvcore::partition::{Need, Record};
use kvcore::storage::{ReadError, Store, WriteOp};
use rocksdb::perf::PerfMetric;
use rustix::fs::{Advice, fadvise};

use super::support::*;
use crate::keys::Family;
use crate::readahead::STEP_BYTES;
use crate::{Database, PageRequest, StorageSettings, StoreHandle};

fn key(number: u32) -> Vec<u8> {
    format!("key{number:010}").into_bytes()
}

fn with_settings(settings: StorageSettings) -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let (database, ..) = Database::open(directory.path(), settings).unwrap();
    Fixture { store: StoreHandle::new(database.clone()), database, directory }
}

fn with_small_cache() -> Fixture {
    with_settings(StorageSettings { block_cache_bytes: 64 << 10, open_files_max: 20, ..settings() })
}

#[test]
fn a_get_reads_a_few_small_blocks_although_the_filters_do_not_fit_into_the_cache() {
    const KEYS: u32 = 100_000;
    let mut fixture = with_small_cache();
    fixture.write((0..KEYS).map(|number| put(1, &key(number), record(1, b"value"))).collect());
    fixture.flush();
    let bytes = counted(PerfMetric::BlockReadByte, || {
        for number in (0..100).map(|it| it * 7919 % KEYS) {
            assert!(
                fixture.database.get(PARTITION, Generation(1), &key(number)).unwrap().is_some()
            );
        }
    });
    assert!(bytes / 100 < 16 << 10, "{} bytes for each get", bytes / 100);
}

/// Returns the bytes that this thread has made the kernel read from disks, including readahead.
fn disk_bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    let line = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
    line.unwrap().parse().unwrap()
}

#[test]
fn a_scan_of_many_blob_files_reads_only_a_little_ahead_in_each() {
    const FILES: u32 = 20;
    const VALUES_PER_FILE: u32 = 80;
    const VALUE_BYTES: usize = 16 << 10;
    const SCANNED: usize = 30 * FILES as usize;

    let mut fixture = with_settings(StorageSettings { block_cache_bytes: 2 << 20, ..settings() });
    fixture.write(vec![WriteOp::View { state: view(1) }]);
    let value = record(1, &varied_bytes(1, VALUE_BYTES));
    for file in 0..FILES {
        let keys = (0..VALUES_PER_FILE).map(|it| key(it * FILES + file));
        fixture.write(keys.map(|key| put(1, &key, value.clone())).collect());
        fixture.flush();
    }
    for path in files(fixture.directory.path(), "blob") {
        fadvise(fs::File::open(path).unwrap(), 0, None, Advice::DontNeed).unwrap();
    }

    let before = disk_bytes_read();
    let request = PageRequest { records_max: SCANNED, ..page_of(b"") };
    let page = fixture.database.read_point().page(PARTITION, Generation(1), request).unwrap();
    let read = disk_bytes_read() - before;

    assert_eq!(page.records.len(), SCANNED);
    let ahead = read.saturating_sub((SCANNED * VALUE_BYTES) as u64) / u64::from(FILES);
    assert!(ahead <= 3 * STEP_BYTES, "{ahead} bytes were read ahead in each file");
    // A file system in memory reads nothing.
    assert!(read == 0 || ahead >= STEP_BYTES, "only {ahead} bytes were read ahead in each file");
}

#[test]
fn the_core_reads_no_file_and_never_sees_a_cold_key_as_absent() {
    // More table and blob files than may be open.
    const GENERATIONS: u64 = 30;
    let mut fixture = with_small_cache();
    fixture.write(vec![WriteOp::View { state: view(1) }]);
    let value = |number: u32| {
        record(1, &varied_bytes(1, if number.is_multiple_of(50) { 5000 } else { 300 }))
    };
    for generation in 0..GENERATIONS {
        fixture.write((0..200).map(|it| put(generation, &key(it), value(it))).collect());
        fixture.flush();
    }
    assert!(fixture.database.has_blobs());
    let (mut hits, mut misses) = (0, 0);
    for step in 0..3000_u32 {
        let (generation, number) =
            (Generation(u64::from(step / 20) % GENERATIONS), step * 25 % 225);
        let stored = (number < 200).then(|| value(number));
        let mut read = None;
        let blocks = counted(PerfMetric::BlockReadCount, || {
            read = Some(fixture.store.row(PARTITION, generation, &key(number), Need::Whole));
        });
        assert_eq!(blocks, 0);
        match read.unwrap() {
            Ok(row) => hits += u32::from(row == stored),
            Err(ReadError::NotInMemory) => misses += 1,
            Err(ReadError::Unreadable(error)) => panic!("{error}"),
        }
        if step % 3 == 0 {
            assert_eq!(fixture.database.get(PARTITION, generation, &key(number)).unwrap(), stored);
        }
    }
    assert!(hits + misses == 3000 && hits > 100 && misses > 100, "{hits} hits, {misses} misses");
}

#[test]
fn a_warmed_row_needs_no_lookup_and_is_invalidated_by_a_write() {
    let mut fixture = with_small_cache();
    let (old, new) = (record(1, &[1; 500]), record(2, b"new"));
    fixture.write((0..4).map(|number| put(1, &key(number), old.clone())).collect());
    fixture.flush();
    let [kept, replaced, deleted, head, created] = [0, 1, 2, 3, 4].map(key);
    for (key, need) in [&kept, &replaced, &deleted, &created]
        .map(|key| (key, Need::Whole))
        .into_iter()
        .chain([(&head, Need::Head)])
    {
        let read = fixture.store.warm(PARTITION, Generation(1), key.clone().into(), need);
        read.run(&fixture.database);
    }
    fixture.write(vec![
        put(1, &replaced, new.clone()),
        delete(1, &deleted),
        put(1, &created, new.clone()),
    ]);
    let row = |generation, key| {
        fixture.store.row(PARTITION, Generation(generation), key, Need::Whole).unwrap()
    };
    let lookups =
        counted(PerfMetric::BlockCacheHitCount, || assert_eq!(row(1, &kept), Some(old.clone())));
    assert_eq!(lookups, 0);
    assert_eq!(
        [row(1, &replaced), row(1, &deleted), row(1, &created)],
        [Some(new.clone()), None, Some(new)]
    );
    assert_eq!([row(1, &head), row(2, &kept)], [Some(old), None]);
}

#[test]
fn iterators_scan_no_tombstones_beyond_their_range() {
    let mut fixture = Fixture::new();
    let system = Generation(1).system().get();
    fixture.put(1, b"a", record(1, b"v"));
    for (generation, prefix) in [(1, &b"b"[..]), (2, b""), (system, b"\x02"), (system + 1, b"")] {
        let keys = (0..100).map(|number| [prefix, &key(number)].concat());
        fixture.write(keys.map(|key| delete(generation, &key)).collect());
    }
    let (database, point) = (&fixture.database, fixture.database.read_point());
    let skipped = |work: &dyn Fn()| counted(PerfMetric::InternalDeleteSkippedCount, work);
    let page =
        |prefix| point.page(PARTITION, Generation(1), page_of(prefix)).unwrap().records.len();
    assert_eq!(skipped(&|| assert_eq!(page(b"a"), 1)), 0);
    assert_eq!(skipped(&|| assert_eq!(page(b""), 1)), 100);
    let events = || point.events(PARTITION, Generation(1), kvcore::Version(0), 10).unwrap();
    assert_eq!(skipped(&|| assert_eq!(events(), [])), 0);
    let expired = || database.expired(PARTITION, Generation(1), (0, 5), 10).unwrap();
    assert_eq!(skipped(&|| assert_eq!(expired(), (Vec::new(), u64::MAX))), 0);
}

#[test]
fn a_page_in_either_direction_steps_only_over_the_tombstones_within_its_bounds() {
    let mut fixture = Fixture::new();
    let name = |prefix: &[u8], number| [prefix, &key(number)].concat();
    let generations = [(0, b"b"), (1, b"a"), (1, b"b"), (1, b"c"), (2, b"b")];
    for (generation, prefix) in generations {
        fixture.write((0..3000).map(|it| delete(generation, &name(prefix, it))).collect());
    }
    fixture.write((1000..2000).map(|it| put(1, &name(b"b", it), record(1, b"v"))).collect());
    let (after, before) = (name(b"b", 899), name(b"b", 2100));
    let point = fixture.database.read_point();
    // Unlike the counters of skipped keys, these mean the same in both directions.
    for (reverse, step) in
        [(false, PerfMetric::NextOnMemtableCount), (true, PerfMetric::PrevOnMemtableCount)]
    {
        let check = |request: PageRequest<'_>, records: usize, steps_max: u64| {
            let request = PageRequest { reverse, ..request };
            let page = || point.page(PARTITION, Generation(1), request).unwrap();
            let steps = counted(step, || assert_eq!(page().records.len(), records));
            println!("reverse={reverse}: {steps} steps for {records} records");
            assert!((records as u64..=steps_max + 5).contains(&steps), "{steps}: {request:?}");
        };
        let bounded = PageRequest { after: Some(&after), before: Some(&before), ..page_of(b"") };
        // Each record has a tombstone beneath it.
        check(PageRequest { records_max: 10, ..bounded }, 10, 100 + 2 * 10);
        check(bounded, 1000, 200 + 2 * 1000);
        check(page_of(b"b"), 1000, 2000 + 2 * 1000);
        check(page_of(b""), 1000, 8000 + 2 * 1000);
    }
}

#[test]
fn a_reverse_page_skips_thousands_of_expired_records_and_returns_a_resume_key() {
    let mut fixture = Fixture::new();
    let expiring = |at_ms| {
        let record = Record::decode(record(1, b"v")).unwrap();
        Record { expires_at_ms: Some(at_ms), ..record }.encode()
    };
    fixture.write(
        (0..5000).map(|it| put(1, &key(it), expiring(if it == 0 { 11 } else { 10 }))).collect(),
    );
    let point = fixture.database.read_point();
    let page = |before: Option<&[u8]>| {
        let request = PageRequest { before, reverse: true, clock_ms: 10, ..page_of(b"") };
        point.page(PARTITION, Generation(1), request).unwrap()
    };
    let first = page(None);
    assert_eq!((first.records.len(), first.more), (0, true));
    let second = page(first.last.as_deref());
    let keys: Vec<_> = second.records.iter().map(|it| it.key.to_vec()).collect();
    assert_eq!((keys, second.more), (vec![key(0)], false));
}

#[test]
fn a_page_skips_thousands_of_expired_records_and_returns_a_resume_key() {
    let mut fixture = Fixture::new();
    let expiring = |at_ms| {
        let record = Record::decode(record(1, b"v")).unwrap();
        Record { expires_at_ms: Some(at_ms), ..record }.encode()
    };
    fixture.write(
        (0..5000).map(|it| put(1, &key(it), expiring(if it == 4999 { 11 } else { 10 }))).collect(),
    );
    let point = fixture.database.read_point();
    let page = |after: Option<&[u8]>| {
        let request = PageRequest { after, records_max: 2, clock_ms: 10, ..page_of(b"") };
        point.page(PARTITION, Generation(1), request).unwrap()
    };
    let first = page(None);
    assert_eq!((first.records.len(), first.more), (0, true));
    let second = page(first.last.as_deref());
    let keys: Vec<_> = second.records.iter().map(|it| it.key.to_vec()).collect();
    assert_eq!((keys, second.more), (vec![key(4999)], false));
}

#[test]
fn a_page_that_needs_the_disk_after_its_deadline_times_out_without_recording_damage() {
    let mut fixture = with_small_cache();
    fixture.write((0..5000).map(|it| put(1, &key(it), record(1, &varied_bytes(1, 100)))).collect());
    fixture.flush();
    let late = PageRequest { deadline: Instant::now(), ..page_of(b"") };
    let error = fixture.database.read_point().page(PARTITION, Generation(1), late).unwrap_err();
    assert!(error.is_timeout(), "{error:?}");
    assert_eq!(fixture.database.damaged_files(), [""; 0]);
}

#[test]
fn pressure_rises_with_the_files_in_level_0_and_reaches_the_limit_before_a_stall() {
    let mut fixture = Fixture::new();
    let database = fixture.database.clone();
    let paused = [("disable_auto_compactions", "true")];
    database.inner.db.set_options_cf(database.family(Family::Data), &paused).unwrap();
    assert_eq!(database.pressure().if_significant().per_mille, 0);
    for files in 1..=40 {
        fixture.put(1, b"k", record(1, b"v"));
        database.flush(&[Family::Data]);
        let pressure = database.pressure();
        assert_eq!((pressure.limit, pressure.per_mille), (Limit::Level0, files * 25));
    }
}

#[test]
fn pressure_rises_with_the_memtables_while_flushes_are_behind() {
    let mut fixture =
        with_settings(StorageSettings { compaction_bytes_per_second: 64 << 20, ..settings() });
    let (value, mut number) = (record(1, &varied_bytes(1, 1 << 20)), 0_u32);
    while fixture.database.pressure().per_mille < 1000 {
        assert!(number < 2000, "{:?}", fixture.database.pressure());
        fixture.put(1, &key(number), value.clone());
        number += 1;
    }
    assert_eq!(fixture.database.pressure().limit, Limit::Memtables);
}
