//! Runs [read-only transactions](crate::transaction::reads) in two passes, without locks or log
//! entries. If their keys keep changing, they take locks like any other transaction.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::{BACKOFF_MIN, CallError, Cluster, commit};
use crate::partition::{Limits, Record, RecordHead, Write, WriteResult};
use crate::transaction::reads::{
    OPTIMISTIC_ATTEMPTS, Part, ReadOnlyTransaction, SnapshotRead, SnapshotResponse,
};
use crate::transaction::runtime::Observation;
use crate::transaction::{Outcome, Transaction};

/// Whether the caller needs the values that a transaction reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    Needed,
    /// A key that exists may be returned with an empty value.
    Optional,
}

/// Why a pass has no result.
enum PassError<E> {
    TooLarge,
    Contended,
    Call(E),
}

/// Executes a transaction that only reads and checks keys.
pub async fn read<C: Cluster>(
    cluster: &Arc<C>,
    writes: Vec<Write>,
    values: Values,
    deadline: Instant,
) -> Result<Outcome, C::Error> {
    let transaction = ReadOnlyTransaction::new(writes.clone(), cluster.partitioner()?);
    loop {
        for _ in 0..OPTIMISTIC_ATTEMPTS {
            match read_twice(&**cluster, &transaction, values, deadline).await {
                Ok(Some(outcome)) => return Ok(outcome),
                Ok(None) => {}
                Err(PassError::Contended) => break,
                Err(PassError::TooLarge) => return Ok(Outcome::ReadLimit),
                Err(PassError::Call(error)) => return Err(error),
            }
        }
        cluster.observe(Observation::LockingRead);
        let locking = Transaction { writes: writes.clone(), idempotency_key: None };
        // A transaction without writes is never in doubt, and is worthless without its values.
        match Box::pin(commit::coordinate(cluster, locking, None, deadline)).await {
            Ok(Outcome::Committed(results)) if results.contains(&WriteResult::ReadSkipped) => {
                return Err(C::Error::OVERLOADED);
            }
            Ok(Outcome::Unknown) => return Err(C::Error::OVERLOADED),
            // Locks need disk space, but reads must work without it.
            Err(error) if error.is_disk_full() && cluster.now() + BACKOFF_MIN < deadline => {}
            outcome => return outcome,
        }
        cluster.sleep_until(cluster.now() + BACKOFF_MIN).await;
    }
}

/// Makes both passes. Returns `None` if a key may have changed in between.
async fn read_twice<C: Cluster>(
    cluster: &C,
    transaction: &ReadOnlyTransaction,
    values: Values,
    deadline: Instant,
) -> Result<Option<Outcome>, PassError<C::Error>> {
    let parts = transaction.parts();
    let first = pass(cluster, parts, values, deadline).await?;
    let first = if values == Values::Optional { with_empty_values(first) } else { first };
    let outcome = transaction.evaluate(&first);
    let is_failed = matches!(outcome, Outcome::Failed(_));
    if parts.len() == 1 || is_failed || cluster.faults().reads_unvalidated() {
        return Ok(Some(outcome));
    }
    let second = pass(cluster, parts, Values::Optional, deadline).await?;
    let are_equal = first.iter().zip(&second).all(|(first, it)| first.is_unchanged_in(it));
    cluster.observe(Observation::PassesCompared { are_equal });
    Ok(are_equal.then_some(outcome))
}

/// Reads all parts in parallel, each within an equal share of the limit. The parts that need more
/// then share what is left.
async fn pass<C: Cluster>(
    cluster: &C,
    parts: &[Part],
    values: Values,
    deadline: Instant,
) -> Result<Vec<SnapshotRead>, PassError<C::Error>> {
    let (mut reads, mut missing) = (vec![None; parts.len()], Vec::from_iter(0..parts.len()));
    while !missing.is_empty() {
        let used = reads.iter().flatten().map(SnapshotRead::record_bytes).sum();
        let share = Limits::BATCH_READ_BYTES_MAX.saturating_sub(used) / missing.len();
        let request = |part: &Part| match values {
            Values::Needed => (part.partition, part.first_pass(share)),
            Values::Optional => (part.partition, part.second_pass()),
        };
        let requests = missing.iter().map(|index| request(&parts[*index])).collect();
        let responses =
            cluster.read_snapshots(requests, deadline).await.map_err(PassError::Call)?;
        for (&index, response) in missing.iter().zip(responses) {
            match response {
                SnapshotResponse::Read(read) if read.keys.len() == parts[index].writes.len() => {
                    reads[index] = Some(read);
                }
                SnapshotResponse::TooLarge => {}
                SnapshotResponse::Read(_) | SnapshotResponse::Contended => {
                    return Err(PassError::Contended);
                }
            }
        }
        if missing.extract_if(.., |index| reads[*index].is_some()).count() == 0 {
            return Err(PassError::TooLarge);
        }
    }
    Ok(reads.into_iter().flatten().collect())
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
