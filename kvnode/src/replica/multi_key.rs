//! Reads several keys with the same tag atomically, for Redis clients.

use std::time::Instant;

use bytes::Bytes;
use kvcore::Rejection;
use kvcore::partition::{
    Action, Command, Condition, Record, StoredResult, Write, WriteOutcome, WriteResult,
};
use kvcore::transaction::reads::{KeyRequest, SnapshotRequest, SnapshotResponse};
use kvcore::transaction::serve::SharedLimit;
use kvredis::Reply;
use kvredis::hash::is_hash;
use kvredis::multi_key::KeysRead;
use kvredis::reply::REPLY_BYTES_MAX;
use placement::PartitionId;

use super::store::LocalStore;

/// Whether a key exists, and its encoded record if that was read.
type Found = (bool, Option<Bytes>);

impl LocalStore {
    /// Reads keys of a partition that this node leads. Returns `None` if the values exceed the
    /// reply size limit.
    pub async fn read_keys(
        &self,
        partition: PartitionId,
        KeysRead { keys, with_values }: KeysRead,
        deadline: Instant,
    ) -> Result<Option<Vec<Reply>>, Rejection> {
        let key = |key: &Bytes| KeyRequest { key: key.clone(), with_value: with_values };
        let bytes_max = u32::try_from(REPLY_BYTES_MAX).unwrap_or(u32::MAX);
        let request = SnapshotRequest {
            keys: keys.iter().map(key).collect(),
            bytes_max,
            ..SnapshotRequest::default()
        };

        let limit = SharedLimit::of([&request]);
        let read = self
            .read_filtered((self.node, partition), (request, |it| !is_hash(it)), &limit, deadline)
            .await?;
        let found = match read {
            SnapshotResponse::Read(read) => {
                read.keys.into_iter().map(|it| (it.is_live, it.record)).collect()
            }
            SnapshotResponse::TooLarge | SnapshotResponse::TooLargeWith { .. } => return Ok(None),
            SnapshotResponse::Contended | SnapshotResponse::Unchanged => {
                self.read_through_log(partition, keys, deadline).await?
            }
        };

        let reply = |(is_live, row): Found| {
            Ok(match row.map(Record::decode).transpose()? {
                _ if !with_values => Reply::flag(is_live),
                Some(record) if !is_hash(&record) => Reply::Bulk(record.value),
                Some(_) | None => Reply::Null,
            })
        };
        let replies: Result<_, kvcore::partition::RecordError> =
            found.into_iter().map(reply).collect();
        replies.map(Some).map_err(|error| Rejection::Storage { reason: error.to_string() })
    }

    /// Reads keys with a command, which takes its turn among the transactions on them.
    async fn read_through_log(
        &self,
        partition: PartitionId,
        keys: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Vec<Found>, Rejection> {
        /// Makes the router try a snapshot again.
        const RETRY: Rejection = Rejection::Locked { is_overdue: false };
        let read = |key| Write {
            key,
            action: Action::Read,
            condition: Condition::Always,
            idempotency_key: None,
        };
        let batch = Command::Batch(keys.into_iter().map(read).collect());
        let WriteOutcome::Completed { stored_result: StoredResult::Batch(results), .. } =
            self.write(partition, batch, deadline).await?.outcome
        else {
            return Err(RETRY);
        };
        let found = |result| {
            let WriteResult::Read(row) = result else { return Err(RETRY) };
            Ok((row.is_some(), row))
        };
        results.into_iter().map(found).collect()
    }
}
