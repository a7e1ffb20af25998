use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::FutureExt;
use proptest::collection::btree_set;
use proptest::prelude::*;

use super::*;
use crate::Version;
use crate::partition::Record;

const LEADERS: u32 = 3;

/// Three leaders, each of which returns at most `share` keys at a time.
#[derive(Default)]
struct Fake {
    partitions: u32,
    keys: BTreeSet<u32>,
    share: usize,
    /// The rounds of requests, and the keys that they have returned.
    fetches: AtomicUsize,
    fetched_keys: AtomicUsize,
}

fn number_of(key: &[u8]) -> u32 {
    u32::from_be_bytes(key.try_into().unwrap())
}

impl Fake {
    fn with_1024_partitions(keys: impl Iterator<Item = u32>) -> Self {
        Self { partitions: 1024, keys: keys.collect(), share: usize::MAX, ..Self::default() }
    }

    fn partition(&self, key: u32) -> PartitionId {
        PartitionId::new(key % self.partitions)
    }

    fn scan(&self, partitions: &BTreeSet<PartitionId>, range: &KeyRange) -> ScanResult {
        let own = self.keys.iter().filter(|key| partitions.contains(&self.partition(**key)));
        let mut keys: Vec<Bytes> = own.map(|key| key.to_be_bytes().to_vec().into()).collect();
        keys.retain(|key| range.after.as_ref().is_none_or(|after| key > after));
        keys.retain(|key| range.before.as_ref().is_none_or(|before| key < before));
        if range.reverse {
            keys.reverse();
        }

        let count = self.share.min(range.keys_max as usize);
        let more = keys.len() > count;
        self.fetched_keys.fetch_add(count.min(keys.len()), Ordering::Relaxed);

        let value = Bytes::from_static(b"value");
        let record = Record { version: Version(1), expires_at_ms: None, content_type: None, value };
        let records = keys.into_iter().take(count).map(|key| (key, record.encode())).collect();
        ScanResult { records, more, ..ScanResult::default() }
    }

    /// Reads all pages, and checks that they have each key once and in order.
    fn check_pages(&self, mut range: KeyRange, is_by_key: bool) {
        let mut listed = Vec::new();
        loop {
            let partitions = (0..self.partitions).map(PartitionId::new).collect();
            let page = match is_by_key {
                true => by_key(self, partitions, range.clone()).now_or_never(),
                false => by_partition(self, partitions, range.clone()).now_or_never(),
            };
            let page = page.unwrap().unwrap();
            assert!(page.records.len() <= range.keys_max as usize);
            listed.extend(page.records.iter().map(|(key, _)| number_of(key)));
            if !page.more {
                break;
            }
            range = range.with_start(Some(page.records.last().unwrap().0.clone()));
        }

        let mut expected: Vec<u32> = self.keys.iter().copied().collect();
        if !is_by_key {
            expected.sort_by_key(|key| self.partition(*key));
        }
        if range.reverse {
            expected.reverse();
        }
        assert_eq!(listed, expected);
    }

    /// Lists all keys in partition order. Returns the rounds of requests and the keys fetched.
    fn cost(self, keys_max: u32) -> (usize, usize) {
        self.check_pages(KeyRange { keys_max, bytes_max: 4 << 20, ..KeyRange::default() }, false);
        (self.fetches.into_inner(), self.fetched_keys.into_inner())
    }
}

impl Leaders for Fake {
    type Error = RecordError;

    fn undecodable(error: RecordError) -> RecordError {
        error
    }

    fn partition_of(&self, key: &[u8]) -> Result<PartitionId, RecordError> {
        Ok(self.partition(number_of(key)))
    }

    async fn fetch(
        &self,
        partitions: Vec<PartitionId>,
        range: &KeyRange,
    ) -> Result<Vec<NodeResult>, RecordError> {
        self.fetches.fetch_add(1, Ordering::Relaxed);

        let mut led: BTreeMap<u32, BTreeSet<PartitionId>> = BTreeMap::new();
        for partition in partitions {
            led.entry(partition.get() % LEADERS).or_default().insert(partition);
        }
        Ok(led.values().map(|it| (it.iter().copied().collect(), self.scan(it, range))).collect())
    }
}

#[test]
fn empty_partitions_cost_no_requests_of_their_own() {
    let sparse = || Fake::with_1024_partitions((1..=20).map(|number| number * 47));
    assert_eq!(sparse().cost(1000), (2, 20));

    let (fetches, _) = sparse().cost(10);
    assert!(fetches <= 8, "{fetches}");
}

#[test]
fn a_dense_scan_fetches_few_keys_twice() {
    for count in [2000, 20_000] {
        let (fetches, keys) = Fake::with_1024_partitions(0..count).cost(1000);
        assert!(fetches <= 4 * count as usize / 1000, "{fetches} fetches for {count} keys");
        assert!(keys <= count as usize * 3 / 2, "{keys} keys for {count}");
    }
}

#[test]
fn a_large_partition_among_empty_ones_is_found_in_a_few_requests() {
    let large = (0..5000).map(|number| number * 1024 + 700);
    let (fetches, _) = Fake::with_1024_partitions(large).cost(1000);
    assert!(fetches <= 14, "{fetches}");
}

proptest! {
    #[test]
    fn the_pages_of_a_scan_have_each_key_once_and_in_order(
        keys in btree_set(0_u32..1000, 0..200),
        (share, keys_max, bytes_max) in (1_usize..6, 1_u32..20, 1_u32..300),
        (reverse, is_by_key) in any::<(bool, bool)>(),
        (partitions, bytes_factor) in (1_u32..100, prop::sample::select(vec![1, 100])),
    ) {
        let leaders = Fake { partitions, keys, share, ..Fake::default() };
        let bytes_max = bytes_max * bytes_factor;
        let range = KeyRange { reverse, keys_max, bytes_max, ..KeyRange::default() };
        leaders.check_pages(range, is_by_key);
    }
}
