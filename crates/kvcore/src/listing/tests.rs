use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::FutureExt;
use proptest::collection::btree_set;
use proptest::prelude::*;

use super::*;
use crate::Version;
use crate::partition::Record;

const PARTITIONS: u8 = 8;

/// Three leaders, each of which returns at most `share` keys at a time.
struct Fake {
    keys: BTreeSet<u8>,
    share: usize,
}

fn partition_of(key: u8) -> PartitionId {
    PartitionId::new((key % PARTITIONS).into())
}

impl Fake {
    fn scan(&self, partitions: &[PartitionId], range: &KeyRange) -> ScanResult {
        let mut keys: Vec<Bytes> = self.keys.iter().map(|key| vec![*key].into()).collect();
        keys.retain(|key| partitions.contains(&partition_of(key[0])));
        keys.retain(|key| range.after.as_ref().is_none_or(|after| key > after));
        keys.retain(|key| range.before.as_ref().is_none_or(|before| key < before));
        if range.reverse {
            keys.reverse();
        }

        let count = self.share.min(range.keys_max as usize);
        let more = keys.len() > count;
        let value = Bytes::from_static(b"value");
        let record = Record { version: Version(1), expires_at_ms: None, content_type: None, value };
        let records = keys.into_iter().take(count).map(|key| (key, record.encode())).collect();
        ScanResult { records, more, ..ScanResult::default() }
    }
}

impl Leaders for Fake {
    type Error = RecordError;

    fn undecodable(error: RecordError) -> RecordError {
        error
    }

    fn partition_of(&self, key: &[u8]) -> Result<PartitionId, RecordError> {
        Ok(partition_of(key[0]))
    }

    fn concurrency_max(&self, _: &KeyRange) -> usize {
        usize::MAX
    }

    async fn fetch(
        &self,
        partitions: Vec<PartitionId>,
        range: &KeyRange,
    ) -> Result<Vec<NodeResult>, RecordError> {
        let mut led: BTreeMap<u32, Vec<PartitionId>> = BTreeMap::new();
        for partition in partitions {
            led.entry(partition.get() % 3).or_default().push(partition);
        }
        Ok(led.into_values().map(|it| (it.clone(), self.scan(&it, range))).collect())
    }
}

proptest! {
    #[test]
    fn the_pages_of_a_scan_have_each_key_once_and_in_order(
        keys in btree_set(any::<u8>(), 0..80),
        (share, keys_max, bytes_max) in (1_usize..6, 1_u32..20, 1_u32..300),
        (reverse, is_by_key) in any::<(bool, bool)>(),
    ) {
        let leaders = Fake { keys, share };
        let mut range = KeyRange { reverse, keys_max, bytes_max, ..KeyRange::default() };
        let mut listed = Vec::new();

        loop {
            let partitions = (0..PARTITIONS).map(partition_of).collect();
            let page = match is_by_key {
                true => by_key(&leaders, partitions, range.clone()).now_or_never(),
                false => by_partition(&leaders, partitions, range.clone()).now_or_never(),
            };
            let page = page.unwrap().unwrap();
            prop_assert!(page.records.len() <= keys_max as usize);
            listed.extend(page.records.iter().map(|(key, _)| key[0]));
            if !page.more {
                break;
            }
            range = range.with_start(Some(page.records.last().unwrap().0.clone()));
        }

        let mut expected: Vec<u8> = leaders.keys.iter().copied().collect();
        if !is_by_key {
            expected.sort_by_key(|key| partition_of(*key));
        }
        if reverse {
            expected.reverse();
        }
        prop_assert_eq!(listed, expected);
    }
}
