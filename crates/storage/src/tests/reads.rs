//! Reads of records and logs.

use bytes::Bytes;
use kvcore::Generation;
use kvcore::LogIndex;
use kvcore::storage::WriteOp;
use placement::PartitionBits;

use super::support::*;
use kvcore::message::FreeSpace;

use crate::{CacheLookup, DiskGuard, PageRequest};

#[test]
fn a_cached_read_never_touches_the_disk() {
    let mut fixture = Fixture::with_replica(1);
    fixture.put(1, b"k", record(1, b"value"));
    let cached = |fixture: &Fixture, key: &[u8]| {
        fixture.database.get_cached(PARTITION, Generation(1), key).unwrap()
    };
    let hit = CacheLookup::Hit(Some(record(1, b"value")));
    assert_eq!(cached(&fixture, b"k"), hit, "in a memtable");
    assert_eq!(cached(&fixture, b"absent"), CacheLookup::Hit(None), "nothing is on disk yet");
    fixture.flush();
    let (fixture, _) = fixture.reopen();
    assert_eq!(cached(&fixture, b"k"), CacheLookup::NotInMemory);
    let get = fixture.database.get(PARTITION, Generation(1), b"k").unwrap();
    assert_eq!(get, Some(record(1, b"value")));
    assert_eq!(cached(&fixture, b"k"), hit, "the blocking read filled the cache");
    assert_eq!(cached(&fixture, b"absent"), CacheLookup::Hit(None), "the filter rules it out");
}

#[test]
fn a_deleted_record_is_absent() {
    let mut fixture = Fixture::with_replica(1);
    fixture.put(1, b"k", record(1, b"value"));
    fixture.write(vec![WriteOp::DeleteRecord {
        partition: PARTITION,
        generation: Generation(1),
        key: "k".into(),
    }]);
    assert_eq!(fixture.database.get(PARTITION, Generation(1), b"k").unwrap(), None);
}

#[test]
fn pages_follow_each_other_in_key_order() {
    let mut fixture = Fixture::with_replica(1);
    let keys: [&[u8]; 6] = [b"", b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b"];
    for key in keys {
        fixture.put(1, key, record(1, key));
        fixture.put(2, key, record(2, b"another generation"));
    }
    let page = |prefix: &[u8], after: Option<&[u8]>, records_max, bytes_max| {
        let request = PageRequest { after, records_max, bytes_max, ..page_of(prefix) };
        let page = fixture.database.read_point().page(PARTITION, Generation(1), request).unwrap();
        let found: Vec<Bytes> = page.records.into_iter().map(|it| it.key).collect();
        (found, page.more)
    };
    assert_eq!(page(b"", None, 100, 1 << 20), (keys.map(Bytes::from_static).to_vec(), false));
    let with_a: Vec<Bytes> = keys[1..5].iter().map(|key| Bytes::from_static(key)).collect();
    assert_eq!(page(b"a", None, 100, 1 << 20), (with_a.clone(), false));
    assert_eq!(page(b"a\xff", None, 100, 1 << 20), (with_a[2..].to_vec(), false));
    assert_eq!(page(b"a", None, 2, 1 << 20), (with_a[..2].to_vec(), true));
    assert_eq!(page(b"a", Some(b"a\0"), 2, 1 << 20), (with_a[2..].to_vec(), false));
    assert_eq!(page(b"", None, 100, 1), (vec![Bytes::new()], true));
    assert_eq!(page(b"a", Some(b"c"), 100, 1 << 20), (vec![], false));
    assert_eq!(page(b"\xff\xff", None, 100, 1 << 20), (vec![], false));
}

#[test]
fn a_reader_keeps_to_the_range_of_each_page() {
    let mut fixture = Fixture::with_replica(1);
    for generation in [1, 2, 4] {
        for key in [b"a1", b"a2", b"a3", b"b1"] {
            fixture.put(generation, key, record(generation, key));
        }
    }

    for source in ["memtable", "file"] {
        let point = fixture.database.read_point();
        let mut reader = point.cached_pages();
        for (prefix, reverse) in [(b"a", false), (b"b", true), (b"b", false), (b"a", true)] {
            for generation in [1, 2, 3, 4, 2].map(Generation) {
                // This read fills the cache.
                let request = PageRequest { reverse, records_max: 2, ..page_of(prefix) };
                let expected = point.page(PARTITION, generation, request).unwrap();

                let request = PageRequest { record_bytes_max: 1024, ..request };
                let found = reader.page(PARTITION, generation, request);
                assert_eq!(found, Some(expected), "{source}: {generation:?} {request:?}");
            }
        }
        fixture.flush();
    }
}

#[test]
fn a_reader_continues_after_a_page_that_is_not_cached() {
    let mut fixture = Fixture::with_replica(1);
    fixture.put(1, b"k", record(1, b"value"));
    fixture.flush();
    let (fixture, _) = fixture.reopen();

    let point = fixture.database.read_point();
    let mut reader = point.cached_pages();
    let request = PageRequest { record_bytes_max: 1024, ..page_of(b"") };
    assert_eq!(reader.page(PARTITION, Generation(1), request), None);

    let expected = point.page(PARTITION, Generation(1), request).unwrap();
    assert_eq!(reader.page(PARTITION, Generation(1), request), Some(expected));
}

#[test]
fn both_bounds_are_exclusive_in_both_directions() {
    let mut fixture = Fixture::with_replica(1);
    let keys: [&[u8]; 8] = [b"", b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b", b"\xff", b"\xff\xff"];
    for key in keys {
        fixture.put(1, key, record(1, key));
        fixture.put(0, key, record(2, b"the previous generation"));
        fixture.put(2, key, record(2, b"the next generation"));
    }
    let bounds: Vec<Option<&[u8]>> =
        keys.into_iter().chain([&b"am"[..]]).map(Some).chain([None]).collect();
    let ranges: Vec<_> =
        bounds.iter().flat_map(|after| bounds.iter().map(|before| (*after, *before))).collect();
    for source in ["memtable", "file"] {
        let point = fixture.database.read_point();
        for prefix in keys {
            for &(after, before) in &ranges {
                let mut expected = keys.to_vec();
                expected.retain(|key| {
                    key.starts_with(prefix)
                        && after.is_none_or(|after| *key > after)
                        && before.is_none_or(|before| *key < before)
                });
                for reverse in [false, true] {
                    let request =
                        PageRequest { after, before, reverse, records_max: 3, ..page_of(prefix) };
                    let page = point.page(PARTITION, Generation(1), request).unwrap();
                    let found: Vec<&[u8]> = page.records.iter().map(|it| &it.key[..]).collect();
                    assert_eq!(found, expected[..expected.len().min(3)], "{source}: {request:?}");
                    assert_eq!(page.more, expected.len() > 3, "{source}: {request:?}");
                    expected.reverse();
                }
            }
        }
        fixture.flush();
    }
}

#[test]
fn a_read_point_does_not_see_later_writes() {
    let mut fixture = Fixture::with_replica(1);
    fixture.put(1, b"k", record(1, b"before"));
    let state = progress(10).state;
    let point = fixture.database.read_point();
    fixture.put(1, b"k", record(2, b"after"));
    fixture.write(vec![WriteOp::Progress { group: group(), progress: progress(11) }]);
    let bits = PartitionBits::new(4).unwrap();
    let mut expected = kvcore::partition::PartitionDigestBuilder::new(PARTITION, bits);
    expected.add(b"k", &record(1, b"before"));
    assert_eq!(digest_at(&point, Generation(1), &state), expected.finish(&state).whole);
    let (record, progress_then) = point.replica(group()).unwrap().unwrap();
    assert_eq!(record, replica_record(1));
    assert_eq!(progress_then, progress(10));
}

#[test]
fn a_fetch_respects_its_byte_limit_but_returns_at_least_one_entry() {
    let mut fixture = Fixture::with_replica(1);
    fixture.write(vec![append((11..=30).map(|index| entry(index, 1, &[7; 100])).collect())]);
    let fetch = |low, high, bytes_max| {
        fixture
            .database
            .fetch_entries(group(), LogIndex(low), LogIndex(high), bytes_max)
            .unwrap()
            .iter()
            .map(raft::eraftpb::Entry::get_index)
            .collect::<Vec<_>>()
    };
    assert_eq!(fetch(11, 14, 1 << 20), vec![11, 12, 13]);
    assert_eq!(fetch(12, 31, 0), vec![12]);
    assert_eq!(fetch(12, 31, 230), vec![12, 13]);
    assert_eq!(fetch(29, 100, 1 << 20), vec![29, 30]);
    assert_eq!(fetch(5, 20, 1 << 20), Vec::<u64>::new(), "the log starts after this index");
    assert_eq!(fetch(20, 20, 1 << 20), Vec::<u64>::new());
}

#[test]
fn a_gap_in_the_log_is_an_error() {
    let mut fixture = Fixture::with_replica(1);
    fixture.write(vec![append(vec![entry(11, 1, b"a"), entry(13, 1, b"b")])]);
    let fetched = fixture.database.fetch_entries(group(), LogIndex(11), LogIndex(14), 1 << 20);
    let error = crate::chain(&fetched.unwrap_err());
    assert!(error.contains("the log has a gap at index 12"), "{error}");
}

#[test]
fn the_disk_guard_reports_a_full_disk_below_its_reserve() {
    let directory = tempfile::tempdir().unwrap();
    let spacious = DiskGuard::new(directory.path(), 2);
    assert_eq!(spacious.check(0).unwrap(), FreeSpace::Enough);
    assert_eq!(spacious.check(u64::MAX).unwrap(), FreeSpace::Full, "unflushed bytes count as used");
    let space = spacious.space().unwrap();
    assert!(space.available > 0 && space.available <= space.total);
    let tight = DiskGuard::new(directory.path(), u64::MAX);
    assert_eq!(tight.free_space(), FreeSpace::Enough, "not checked yet");
    assert_eq!(tight.check(0).unwrap(), FreeSpace::Full);
    assert_eq!(tight.free_space(), FreeSpace::Full);
    let missing = DiskGuard::new(&directory.path().join("missing"), 1);
    assert!(missing.check(0).is_err());
}

#[test]
fn rocksdb_supports_every_published_property() {
    let fixture = Fixture::new();
    assert_eq!(fixture.database.unsupported_properties(), Vec::<&str>::new());
    fixture.database.publish_stats();
}
