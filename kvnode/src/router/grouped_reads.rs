//! Reads the keys of a batch with one request to each leader.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::Record;
use kvcore::transaction::reads::{KeyRequest, LockPolicy, SnapshotRequest, SnapshotResponse};
use placement::PartitionId;

use super::Router;
use crate::runtime::clock::halfway_to;

/// Larger values are read one by one, so that each can wait for the response buffer.
const MEAN_VALUE_BYTES_MAX: u32 = 1280;

/// The results of linearizable reads. `None` means that the key does not exist.
pub type RecordsByKey = HashMap<Bytes, Option<Record>>;

impl Router {
    /// Makes one attempt to read keys. Omits those of the partitions that have no leader, locked keys or
    /// large values, and leaves time to read them separately.
    pub async fn read_group(&self, keys: Vec<Bytes>, deadline: Instant) -> RecordsByKey {
        let mut records = RecordsByKey::with_capacity(keys.len());
        let requests = self.snapshot_requests(keys);
        let responses = self.read_on_leaders(&requests, halfway_to(deadline)).await;

        for ((_, request), response) in requests.into_iter().zip(responses) {
            let Some(SnapshotResponse::Read(snapshot)) = response else { continue };
            if !snapshot.holders.is_empty() {
                continue;
            }

            for (KeyRequest { key, .. }, read) in request.keys.into_iter().zip(snapshot.keys) {
                let row = read.record.map(|row| snapshot.offset.encoded_to_wall(row));
                if let Ok(record) = row.map(Record::decode).transpose() {
                    records.insert(key, record);
                }
            }
        }
        records
    }

    fn snapshot_requests(&self, keys: Vec<Bytes>) -> Vec<(PartitionId, SnapshotRequest)> {
        let Some(view) = self.view() else { return Vec::new() };
        let empty = || SnapshotRequest {
            locks: LockPolicy::Report { wait_for: Vec::new() },
            ..SnapshotRequest::default()
        };

        let mut requests = BTreeMap::new();
        for key in keys {
            let request = requests.entry(view.ring.partition_of(&key)).or_insert_with(empty);
            request.keys.push(KeyRequest { key, with_value: true });
            request.bytes_max += MEAN_VALUE_BYTES_MAX;
        }
        requests.into_iter().collect()
    }
}
