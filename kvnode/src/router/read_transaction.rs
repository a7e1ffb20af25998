//! Runs [read-only transactions](kvcore::transaction::reads) in two passes, without locks or log
//! entries. If their keys keep changing, they take locks like any other transaction.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kvcore::partition::{Limits, Record, RecordHead, Write, WriteResult};
use kvcore::transaction::reads::{
    OPTIMISTIC_ATTEMPTS, Part, ReadOnlyTransaction, SnapshotRead, SnapshotRequest, SnapshotResponse,
};
use kvcore::transaction::{Outcome, Transaction};
use kvcore::{GroupId, Rejection};
use metrics::counter;
use placement::PartitionId;
use tokio::time::sleep;

use super::request::Request;
use super::route::BACKOFF_MIN;
use super::{RequestOptions, Router};
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};

#[derive(Clone, Debug)]
struct ReadSnapshot {
    partition: PartitionId,
    request: SnapshotRequest,
}

impl Request for ReadSnapshot {
    type Response = SnapshotResponse;
    const IS_READ: bool = true;

    fn bytes(&self) -> usize {
        self.request.size()
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<SnapshotResponse, Rejection> {
        store.read_snapshot(self.partition, self.request, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, request } = self;
        PeerRequest::ReadSnapshot { partition, request }
    }

    fn from_peer(response: PeerResponse) -> Result<SnapshotResponse, Rejection> {
        match response {
            PeerResponse::Snapshot(response) => Ok(response),
            other => Err(other.into_rejection()),
        }
    }
}

/// Whether the caller needs the values that a transaction reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Values {
    Needed,
    /// A key that exists may be returned with an empty value.
    Optional,
}

/// Why a pass has no result.
enum PassError {
    TooLarge,
    Contended,
    Request(RequestError),
}

impl Router {
    /// Executes a transaction that only reads and checks keys.
    pub(super) async fn read_transaction(
        self: &Arc<Self>,
        writes: Vec<Write>,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        self.read_atomically(writes, Values::Needed, deadline).await
    }

    /// Like [`Router::read_transaction`], but may omit the values.
    pub(super) async fn read_atomically(
        self: &Arc<Self>,
        writes: Vec<Write>,
        values: Values,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let transaction =
            ReadOnlyTransaction::new(writes.clone(), |key| view.ring.partition_of(key));
        loop {
            if let Some(outcome) = self.read_without_locks(&transaction, values, deadline).await? {
                return Ok(outcome);
            }
            let locking = Transaction { writes: writes.clone(), idempotency_key: None };
            // A transaction without writes is never in doubt, and is worthless without its values.
            return match Box::pin(self.coordinate(locking, None, deadline)).await {
                Ok(Outcome::Committed(results)) if results.contains(&WriteResult::ReadSkipped) => {
                    Err(RequestError::Overloaded)
                }
                Ok(Outcome::Unknown) => Err(RequestError::Overloaded),
                // Locks need disk space, but reads must work without it.
                Err(RequestError::DiskFull) if Instant::now() + BACKOFF_MIN < deadline => {
                    Box::pin(sleep(BACKOFF_MIN)).await;
                    continue;
                }
                outcome => outcome,
            };
        }
    }

    /// Returns `None` if the keys keep changing.
    async fn read_without_locks(
        &self,
        transaction: &ReadOnlyTransaction,
        values: Values,
        deadline: Instant,
    ) -> Result<Option<Outcome>, RequestError> {
        for _ in 0..OPTIMISTIC_ATTEMPTS {
            let is_contended = match self.read_twice(transaction, values, deadline).await {
                Ok(Some(outcome)) => return Ok(Some(outcome)),
                Ok(None) => false,
                Err(PassError::Contended) => true,
                Err(PassError::TooLarge) => return Ok(Some(Outcome::ReadLimit)),
                Err(PassError::Request(error)) => return Err(error),
            };
            counter!("ringkv_transaction_retries_total", "cause" => "changed").increment(1);
            if is_contended {
                break;
            }
        }
        Ok(None)
    }

    /// Makes both passes. Returns `None` if a key may have changed in between.
    async fn read_twice(
        &self,
        transaction: &ReadOnlyTransaction,
        values: Values,
        deadline: Instant,
    ) -> Result<Option<Outcome>, PassError> {
        let parts = transaction.parts();
        let first = match values {
            Values::Needed => self.first_pass(parts, deadline).await?,
            Values::Optional => with_empty_values(self.read_heads(parts, deadline).await?),
        };
        let outcome = transaction.evaluate(&first);
        if parts.len() == 1
            || matches!(outcome, Outcome::Failed(_))
            || self.store.faults.reads_unvalidated()
        {
            return Ok(Some(outcome));
        }
        let second = self.read_heads(parts, deadline).await?;
        let is_unchanged = first.iter().zip(&second).all(|(first, it)| first.is_unchanged_in(it));
        Ok(is_unchanged.then_some(outcome))
    }

    async fn read_heads(
        &self,
        parts: &[Part],
        deadline: Instant,
    ) -> Result<Vec<SnapshotRead>, PassError> {
        try_join_all(parts.iter().map(|it| self.read_part(it, it.second_pass(), deadline))).await
    }

    /// Reads all parts in parallel, each within an equal share of the limit. Then reads the parts that
    /// need more, one by one.
    async fn first_pass(
        &self,
        parts: &[Part],
        deadline: Instant,
    ) -> Result<Vec<SnapshotRead>, PassError> {
        let share = Limits::BATCH_READ_BYTES_MAX / parts.len();
        let within_share = async |part: &Part| match self
            .read_part(part, part.first_pass(share), deadline)
            .await
        {
            Err(PassError::TooLarge) if parts.len() > 1 => Ok(None),
            read => read.map(Some),
        };
        let small = try_join_all(parts.iter().map(within_share)).await?;
        let mut used: usize = small.iter().flatten().map(SnapshotRead::record_bytes).sum();
        let mut reads = Vec::with_capacity(parts.len());
        for (part, read) in parts.iter().zip(small) {
            reads.push(match read {
                Some(read) => read,
                None => {
                    let rest = Limits::BATCH_READ_BYTES_MAX.saturating_sub(used);
                    let read = self.read_part(part, part.first_pass(rest), deadline).await?;
                    used += read.record_bytes();
                    read
                }
            });
        }
        Ok(reads)
    }

    async fn read_part(
        &self,
        part: &Part,
        request: SnapshotRequest,
        deadline: Instant,
    ) -> Result<SnapshotRead, PassError> {
        let (partition, options) = (part.partition, RequestOptions { direct: false, deadline });
        let group = GroupId::of_partition(partition);
        let response =
            Box::pin(self.route(group, ReadSnapshot { partition, request }, options)).await;
        match response.map_err(PassError::Request)?.0 {
            SnapshotResponse::Read(read) if read.keys.len() == part.writes.len() => Ok(read),
            SnapshotResponse::TooLarge => Err(PassError::TooLarge),
            SnapshotResponse::Read(_) | SnapshotResponse::Contended => Err(PassError::Contended),
        }
    }
}

/// Gives each live key a record without a value.
fn with_empty_values(mut reads: Vec<SnapshotRead>) -> Vec<SnapshotRead> {
    let empty = |RecordHead { version, expires_at_ms }| {
        Record { version, expires_at_ms, content_type: None, value: Bytes::new() }.encode()
    };
    for key in reads.iter_mut().flat_map(|read| &mut read.keys) {
        key.record = key.head.filter(|_| key.is_live).map(empty);
    }
    reads
}
