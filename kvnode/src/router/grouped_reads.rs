//! Reads the keys of a batch or a pipeline with one request to each leader.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::Record;
use kvcore::transaction::reads::{
    KeyRequest, LockPolicy, SnapshotRead, SnapshotRequest, SnapshotResponse,
};
use placement::PartitionId;

use super::Router;
use crate::runtime::clock::halfway_to;

/// Larger values are read one by one, so that each can wait for the response buffer.
const MEAN_VALUE_BYTES_MAX: u32 = 1280;

/// The results of linearizable reads. `None` means that the key does not exist.
pub type RecordsByKey = HashMap<Bytes, Option<Record>>;

/// The keys that one partition has served.
pub(super) struct PartitionRead {
    partition: PartitionId,
    request: SnapshotRequest,
    snapshot: SnapshotRead,
}

impl Router {
    /// Makes one attempt to read keys. Omits those of the partitions that have no leader, locked keys or
    /// large values, and leaves time to read them separately.
    pub async fn read_group(&self, keys: Vec<Bytes>, deadline: Instant) -> RecordsByKey {
        let keys = keys.into_iter().map(with_value).collect();
        records_of(self.read_unlocked(keys, deadline).await)
    }

    /// Like [`Router::read_group`], but all returned records were current at one instant: between two
    /// [passes](kvcore::transaction::reads). Also omits the partitions whose keys have changed meanwhile.
    pub async fn read_at_one_instant(&self, keys: Vec<Bytes>, deadline: Instant) -> RecordsByKey {
        let keys = keys.into_iter().map(with_value).collect();
        let mut reads = self.read_unlocked(keys, deadline).await;
        if reads.len() <= 1 {
            return records_of(reads);
        }

        let requests: Vec<_> = reads.iter().map(PartitionRead::confirmation).collect();
        let mut responses = self.read_on_leaders(&requests, halfway_to(deadline)).await.into_iter();
        reads.retain(|read| {
            responses.next().flatten().is_some_and(|later| read.is_confirmed_by(&later))
        });
        records_of(reads)
    }

    /// Makes one pass. Returns the partitions that were served and have none of the keys locked.
    pub(super) async fn read_unlocked(
        &self,
        keys: Vec<KeyRequest>,
        deadline: Instant,
    ) -> Vec<PartitionRead> {
        let requests = self.snapshot_requests(keys);
        let responses = self.read_on_leaders(&requests, halfway_to(deadline)).await;

        let mut reads = Vec::with_capacity(requests.len());
        for ((partition, request), response) in requests.into_iter().zip(responses) {
            if let Some(SnapshotResponse::Read(snapshot)) = response
                && snapshot.holders.is_empty()
            {
                reads.push(PartitionRead { partition, request, snapshot });
            }
        }
        reads
    }

    fn snapshot_requests(&self, keys: Vec<KeyRequest>) -> Vec<(PartitionId, SnapshotRequest)> {
        let Some(view) = self.view() else { return Vec::new() };
        let empty = || SnapshotRequest {
            locks: LockPolicy::Report { wait_for: Vec::new() },
            ..SnapshotRequest::default()
        };

        let mut requests = BTreeMap::new();
        for key in keys {
            let request = requests.entry(view.ring.partition_of(&key.key)).or_insert_with(empty);
            request.keys.push(key);
            request.bytes_max += MEAN_VALUE_BYTES_MAX;
        }
        requests.into_iter().collect()
    }
}

impl PartitionRead {
    /// Returns the request for the second pass.
    fn confirmation(&self) -> (PartitionId, SnapshotRequest) {
        let mut request = self.request.clone();
        request.known = Some(self.snapshot.known_state());
        request.keys.iter_mut().for_each(|key| key.with_value = false);
        (self.partition, request)
    }

    fn is_confirmed_by(&self, later: &SnapshotResponse) -> bool {
        match later {
            SnapshotResponse::Unchanged => true,
            SnapshotResponse::Read(later) => {
                later.holders.is_empty() && self.snapshot.is_unchanged_in(later)
            }
            SnapshotResponse::TooLarge
            | SnapshotResponse::TooLargeWith { .. }
            | SnapshotResponse::Contended => false,
        }
    }
}

fn with_value(key: Bytes) -> KeyRequest {
    KeyRequest { key, with_value: true }
}

/// Decodes the records. A key whose value was not requested appears as absent.
pub(super) fn records_of(reads: Vec<PartitionRead>) -> RecordsByKey {
    let count = reads.iter().map(|read| read.request.keys.len()).sum();
    let mut records = RecordsByKey::with_capacity(count);

    for PartitionRead { request, snapshot, .. } in reads {
        for (KeyRequest { key, .. }, read) in request.keys.into_iter().zip(snapshot.keys) {
            let row = read.record.map(|row| snapshot.offset.encoded_to_wall(row));
            if let Ok(record) = row.map(Record::decode).transpose() {
                records.insert(key, record);
            }
        }
    }
    records
}
