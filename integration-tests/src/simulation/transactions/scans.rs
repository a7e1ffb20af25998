//! Scans the keys of the single-key clients, page by page, with the [merge of a node](kvcore::listing).
//!
//! A scan counts as a linearizable read of each key, so I2 detects a key that it skips. A leader reads its
//! keys one by one, where a node would use a cursor of its store.

use std::time::Instant;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kvcore::Rejection;
use kvcore::listing::{self, KeyRange, Leaders, NodeResult, ScanResult};
use kvcore::partition::{Record, RecordError};
use kvcore::transaction::serve;
use placement::PartitionId;

use super::cluster::Error;
use super::router::{Call, Served};
use super::tasks::Task;
use crate::simulation::fixtures::partition_of;
use crate::simulation::report::Violation;

const PREFIX: &[u8] = b"key-";

struct Scan<'a> {
    task: &'a Task,
    deadline: Instant,
}

impl Leaders for Scan<'_> {
    type Error = Error;

    fn undecodable(error: RecordError) -> Error {
        panic!("a stored record does not decode: {error}")
    }

    fn partition_of(&self, key: &[u8]) -> Result<PartitionId, Error> {
        Ok(partition_of(&self.task.initial_state, key))
    }

    async fn fetch(
        &self,
        partitions: Vec<PartitionId>,
        range: &KeyRange,
    ) -> Result<Vec<NodeResult>, Error> {
        // With several leaders, each gets only a share of the page.
        let keys_max = if partitions.len() > 1 { range.keys_max.min(1) } else { range.keys_max };
        let share = KeyRange { keys_max, ..range.clone() };

        let fetch = async |partition| match self
            .task
            .route(partition, Call::Scan(share.clone()), self.deadline)
            .await?
        {
            Served::Scan(result) => Ok((vec![partition], result)),
            other => unreachable!("a scan has returned {other:?}"),
        };
        try_join_all(partitions.into_iter().map(fetch)).await
    }
}

impl Task {
    /// Reads a key by scanning these partitions in a random order, direction and page size.
    pub(super) async fn read_by_scan(
        &self,
        key: &Bytes,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Error> {
        let is_by_key = self.frame(|frame| frame.rng.chance(500));
        let first_page = self.frame(|frame| KeyRange {
            prefix: Bytes::from_static(PREFIX),
            reverse: frame.rng.chance(500),
            keys_max: frame.rng.within(&(1..5)) as u32,
            bytes_max: frame.rng.within(&(50..500)) as u32,
            ..KeyRange::default()
        });

        let scan = Scan { task: self, deadline };
        let mut found: Vec<(Bytes, Record)> = Vec::new();
        loop {
            let range = first_page.clone().with_start(found.last().map(|(key, _)| key.clone()));
            let page = match is_by_key {
                true => listing::by_key(&scan, partitions.clone(), range).await?,
                false => listing::by_partition(&scan, partitions.clone(), range).await?,
            };

            found.extend(page.records);
            self.check_order(&found, is_by_key, first_page.reverse);
            if !page.more {
                break;
            }
        }

        self.update(|world| world.counters.scans += 1);
        Ok(found.into_iter().find(|(other, _)| other == key).map(|(_, record)| record.encode()))
    }

    fn check_order(&self, found: &[(Bytes, Record)], is_by_key: bool, is_reverse: bool) {
        let position = |key: &Bytes| {
            let partition = (!is_by_key).then(|| partition_of(&self.initial_state, key));
            (partition, key.clone())
        };
        let mut positions: Vec<_> = found.iter().map(|(key, _)| position(key)).collect();
        if is_reverse {
            positions.reverse();
        }

        if !positions.is_sorted_by(|earlier, later| earlier < later) {
            let details = format!("keys are repeated or out of order: {positions:?}");
            self.check(move |_| Err(Violation::new("scan", details)));
        }
    }

    pub(super) async fn serve_scan(
        &self,
        partition: PartitionId,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<ScanResult, Rejection> {
        let is_in_range = |key: &Bytes| {
            key.starts_with(&range.prefix)
                && range.after.as_ref().is_none_or(|after| key > after)
                && range.before.as_ref().is_none_or(|before| key < before)
        };
        let list = async |replica: serve::Replica| {
            // A key that is missing from a disputed range could have any name.
            if !replica.gate.disputed().is_empty() {
                return Err(Rejection::Disputed { partition });
            }
            Ok(self.read_rows(&replica, |rows| Vec::from_iter(rows.records.keys().cloned())).await)
        };
        let ticket = serve::begin_read(self, partition, deadline).await?;
        let mut keys = serve::as_leader(self, (partition, Some(ticket)), 0, deadline, list).await?;
        keys.retain(is_in_range);
        if range.reverse {
            keys.reverse();
        }

        let mut result = ScanResult::default();
        for key in keys {
            if result.records.len() >= range.keys_max as usize {
                result.more = true;
                break;
            }
            let record = self.serve_get((partition, Some(ticket)), &key, deadline).await?;
            result.records.extend(record.map(|record| (key, record)));
        }
        Ok(result)
    }
}
