//! Reads [several keys of a partition](serve::read_snapshot) from memory, or else on a blocking
//! thread.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use kvcore::list::List;
use kvcore::partition::transaction::Lock;
use kvcore::partition::{Limits, Need};
use kvcore::transaction::reads::{
    KeyRead, KeyRequest, ReaderId, SnapshotRequest, SnapshotResponse,
};
use kvcore::transaction::serve::{
    self, Filter, Found, Query, QueryError, Replica, Rows, SharedLimit, Store,
};
use kvcore::write_delay::WriteDelay;
use kvcore::{Generation, GroupId, Overload, Rejection};
use kvredis::hash::is_hash;
use placement::{NodeId, PartitionId};
use storage::{CacheLookup, ReadPoint, StorageError, decode_system_row};
use tokio::time::timeout_at;

use super::sizes::check_key;
use super::store::LocalStore;
use crate::core_handle::groups::{LocalReplica, ReadKind};
use crate::runtime::clock;

/// A larger read runs on a blocking thread, and takes enough permits for the largest response.
const SMALL_BYTES_MAX: usize = 1 << 20;

impl LocalStore {
    /// Reads snapshots of partitions that this node leads concurrently, and pools their limits.
    pub async fn read_snapshots(
        &self,
        from: NodeId,
        requests: List<(PartitionId, SnapshotRequest)>,
        deadline: Instant,
    ) -> Result<Vec<Result<SnapshotResponse, Rejection>>, Rejection> {
        if requests.len() > Limits::BATCH_MAX {
            return Err(Rejection::Malformed);
        }
        let limit = SharedLimit::of(requests.iter().map(|(_, request)| request));
        let read =
            |(partition, request)| self.read_snapshot((from, partition), request, &limit, deadline);
        Ok(match requests.into_inner() {
            // Most batches of a small transaction have one request, which needs no allocated future.
            Ok([only]) => vec![read(only).await],
            Err(requests) => join_all(requests.into_iter().map(read)).await,
        })
    }

    pub fn resume_writes(&self, reader: ReaderId, partitions: &[PartitionId]) {
        partitions.iter().for_each(|it| self.delay_writes(*it, WriteDelay::end(reader)));
    }

    async fn read_snapshot(
        &self,
        (from, partition): (NodeId, PartitionId),
        request: SnapshotRequest,
        limit: &SharedLimit,
        deadline: Instant,
    ) -> Result<SnapshotResponse, Rejection> {
        self.check_keys(partition, &request.keys)?;
        let replica = self.replica_to_read(partition, &request.keys[0].key)?;
        let ticket = request
            .confirmation
            .and_then(|it| serve::begin_forwarded_read(self, partition, from, Some(it)));
        let filter: Filter = if request.omits_hashes { |it| !is_hash(it) } else { |_| true };
        let request = Arc::new(request);
        let response =
            serve::read_snapshot(self, (partition, ticket), (&request, filter), limit, deadline)
                .await?;
        if let SnapshotResponse::Read(read) = &response {
            self.count_reads(&replica, &request.keys, &read.keys);
        }
        Ok(response)
    }

    fn count_reads(&self, replica: &LocalReplica, requests: &[KeyRequest], reads: &[KeyRead]) {
        for (request, read) in requests.iter().zip(reads) {
            replica.note_read(ReadKind::Leader);
            self.core.pacer().note_request();
            self.hot_keys.note_read(&request.key, read.record.as_ref().map_or(0, |it| it.len()));
        }
    }

    fn check_keys(&self, partition: PartitionId, keys: &[KeyRequest]) -> Result<(), Rejection> {
        let is_valid = self.view.with(|view| {
            let ring = &view?.ring;
            let is_valid = |it: &KeyRequest| {
                check_key(&it.key).is_ok() && ring.partition_of(&it.key) == partition
            };
            Some((1..=Limits::ATOMIC_KEYS_MAX).contains(&keys.len()) && keys.iter().all(is_valid))
        });
        if is_valid.ok_or(Rejection::NotInitialised)? { Ok(()) } else { Err(Rejection::Malformed) }
    }

    /// Returns `None` if the values exceed the query's limit.
    pub(super) async fn query_memory_or_disk(
        &self,
        point: ReadPoint,
        query: Query,
    ) -> Result<Option<Found>, Rejection> {
        let rows = SnapshotRows { store: self, point: &point, query: &query, may_wait: false };
        let mut found = query.run(&rows, SMALL_BYTES_MAX);
        if found.is_err() {
            let snapshot = Arc::new((point, query));
            let partition = snapshot.1.replica.partition;
            let from_disk = |bytes_max| {
                Box::pin(self.unless_reads_hang(partition, self.query_disk(&snapshot, bytes_max)))
            };

            // Try the small limit first. Most reads are small, and must not wait for the permits of
            // a large read.
            if matches!(found, Err(QueryError::NotInMemory)) {
                found = from_disk(SMALL_BYTES_MAX).await?;
            }
            let bytes_max = snapshot.1.bytes_max();
            if matches!(found, Err(QueryError::TooLarge)) && bytes_max > SMALL_BYTES_MAX {
                found = from_disk(bytes_max).await?;
            }
        }

        match found {
            Ok(found) => Ok(Some(found)),
            Err(QueryError::TooLarge) => Ok(None),
            Err(QueryError::NotInMemory) => Err(Rejection::NotNow),
            Err(QueryError::Rejected(rejection)) => Err(rejection),
        }
    }

    async fn query_disk(
        &self,
        snapshot: &Arc<(ReadPoint, Query)>,
        bytes_max: usize,
    ) -> Result<Found, QueryError> {
        self.counters.disk.increment(1);
        let permit = self.disk_read_permit(bytes_max + self.value_bytes_max);
        let permit = timeout_at(clock::cutoff(snapshot.1.deadline).into(), permit).await;
        let permit = permit
            .map_err(|_elapsed| QueryError::Rejected(Rejection::Overloaded(Overload::DiskReads)))?;
        let store = self.clone();
        let snapshot = Arc::clone(snapshot);
        let work = move || {
            let (point, query) = &*snapshot;
            let rows = SnapshotRows { store: &store, point, query, may_wait: true };
            (query.run(&rows, bytes_max), permit)
        };
        match tokio::task::spawn_blocking(work).await {
            Ok((found, _permit)) => found,
            Err(error) => {
                Err(QueryError::Rejected(Rejection::Storage { reason: error.to_string() }))
            }
        }
    }
}

struct SnapshotRows<'a> {
    store: &'a LocalStore,
    point: &'a ReadPoint,
    query: &'a Query,
    /// Whether the thread may wait for the disk.
    may_wait: bool,
}

impl SnapshotRows<'_> {
    fn get(
        &self,
        generation: Generation,
        key: &[u8],
        need: Need,
    ) -> Result<Option<Bytes>, QueryError> {
        if self.may_wait && Instant::now() >= self.query.deadline {
            return Err(QueryError::Rejected(Rejection::DeadlineExceeded));
        }
        let data = (self.query.replica.partition, generation);
        match self.point.get_part(data, key, need, self.may_wait).map_err(|it| self.failed(&it))? {
            CacheLookup::Hit(row) => Ok(row),
            CacheLookup::NotInMemory => Err(QueryError::NotInMemory),
        }
    }

    fn failed(&self, error: &StorageError) -> QueryError {
        let replica = &self.query.replica;
        let generation = Some(replica.generation);
        QueryError::Rejected(self.store.read_failed(replica.partition, generation, error))
    }
}

impl Rows for SnapshotRows<'_> {
    fn record(&self, key: &[u8], need: Need) -> Result<Option<Bytes>, QueryError> {
        self.get(self.query.replica.generation, key, need)
    }

    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, QueryError> {
        let &Replica { partition, generation, .. } = &self.query.replica;
        let row = Lock::row(key);
        let value = self.get(generation.system(), &row, Need::Whole)?;
        decode_system_row((partition, generation), &row, value).map_err(|it| self.failed(&it))
    }

    fn logged_ms(&self) -> Result<u64, QueryError> {
        if !self.may_wait {
            return Err(QueryError::NotInMemory);
        }
        let group = GroupId::of_partition(self.query.replica.partition);
        let stored = self.point.replica(group).map_err(|it| self.failed(&it))?;
        let (_, progress) = stored.ok_or(QueryError::Rejected(Rejection::NotNow))?;
        Ok(progress.state.clock_ms)
    }
}
