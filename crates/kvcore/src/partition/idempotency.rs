//! Idempotent writes: a write with an idempotency key takes effect at most once, however often it
//! is sent.
//!
//! The partition stores the write's result in an idempotency record for the duration of the retry
//! window. A retry changes nothing and returns the stored result, even after a leader change.

use bytes::Bytes;
use placement::key_tag;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::condition::Condition;
use super::execute::execute_batch_write;
use super::limits::Limits;
use super::outcome::WriteOutcome;
use super::packed::{self, KEPT_BYTES_MAX, PackedResults};
use super::rows::Records;
use super::state::PartitionState;
use super::system::{
    Expiration, ExpiryTarget, IdempotencyRecord, idempotency_row, idempotency_rows,
};
use super::write::{Action, IdempotencyError, IdempotencyKey, StoredResult, Write, WriteResult};
use crate::codec;

/// The maximum [weight](IdempotencyRecord::weight) of a partition's records, which are never evicted
/// early.
pub(super) const IDEMPOTENCY_RECORDS_MAX: u64 = 1_000_000;
/// Batches and transactions are rejected from this weight, which leaves a share for single writes.
const BATCHES_MAX: u64 = IDEMPOTENCY_RECORDS_MAX / 10 * 9;
/// From this weight, new records keep only the versions that were read, so that values never cause
/// rejections on their own.
const VALUES_MAX: u64 = IDEMPOTENCY_RECORDS_MAX / 2;

impl PartitionState {
    /// Returns the weight of the idempotency records, relative to the weight at which rejections begin.
    #[must_use]
    pub fn idempotency_usage(&self) -> f64 {
        self.idempotency_records as f64 / BATCHES_MAX as f64
    }
}

/// Identifies the idempotency record that a request has stored, if an earlier attempt was executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordLocation {
    /// The key of a single write, or the tag of a batch or a transaction.
    scope: Bytes,
    key: IdempotencyKey,
}

impl RecordLocation {
    /// Locates the record of a single write, also within a series.
    #[must_use]
    pub fn of_write(write: &Write) -> Option<Self> {
        Some(Self { scope: write.key.clone(), key: write.idempotency_key.clone()? })
    }

    /// Locates the record of an atomic batch by its first key, or of a transaction by the lowest key in
    /// its home.
    #[must_use]
    pub fn of_batch(key: &Bytes, idempotency_key: IdempotencyKey) -> Self {
        Self { scope: key.slice_ref(key_tag(key).unwrap_or(key)), key: idempotency_key }
    }

    /// Returns the system rows that can hold the record.
    pub fn rows(&self) -> impl Iterator<Item = Bytes> + use<> {
        let (own, others) = possible_rows(&self.scope, &self.key);
        std::iter::once(own).chain(others)
    }
}

/// Executes the writes with `execute`, unless they are a retry. `row` is the key of their
/// idempotency record.
pub(super) fn apply<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    (row, writes): (Option<Bytes>, Vec<Write>),
    execute: impl FnOnce(&mut PartitionState, &mut R, Vec<Write>) -> Result<StoredResult, R::Error>,
) -> Result<WriteOutcome, R::Error> {
    let idempotency_key = writes.first().and_then(|first| first.idempotency_key.as_ref());
    let (Some(row), Some(idempotency_key)) = (row, idempotency_key) else {
        let stored_result = execute(state, records, writes)?;
        return Ok(WriteOutcome::Completed { stored_result, is_replay: false });
    };
    let fingerprint = fingerprint(&writes);
    let until_ms = idempotency_key.record_until_ms(state.clock_ms);
    let is_packed = idempotency_key.is_packed;
    match look_up(state, records, &row, idempotency_key, fingerprint)? {
        Err(error) => Ok(WriteOutcome::Rejected(error)),
        Ok(Some(stored_result)) => {
            let stored_result = read_again(state, records, stored_result, &writes)?;
            Ok(WriteOutcome::Completed { stored_result, is_replay: true })
        }
        Ok(None) => {
            let stored_result = execute(state, records, writes)?;
            store(state, records, row, (fingerprint, until_ms, is_packed), &stored_result);
            Ok(WriteOutcome::Completed { stored_result, is_replay: false })
        }
    }
}

/// Returns the result of an earlier attempt, or `None` if the request may be executed.
pub(super) fn look_up<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: &Bytes,
    idempotency_key: &IdempotencyKey,
    fingerprint: u64,
) -> Result<Result<Option<StoredResult>, IdempotencyError>, R::Error> {
    let IdempotencyKey { received_ms, window_ms, valid_until_ms, .. } = *idempotency_key;
    if valid_until_ms.is_none() && received_ms.saturating_add(window_ms) <= state.clock_ms {
        return Ok(Err(IdempotencyError::WindowExpired));
    }
    if let Some(record) = records.idempotency_record(row)? {
        if record.until_ms <= state.clock_ms {
            remove(state, records, row.clone(), &record);
        } else if record.fingerprint == fingerprint {
            let record = extend(records, row, record, valid_until_ms.unwrap_or(0));
            return Ok(Ok(Some(record.into_replay())));
        } else {
            return Ok(Err(IdempotencyError::KeyReused));
        }
    }
    if valid_until_ms.is_some_and(|until_ms| until_ms <= state.clock_ms) {
        return Ok(Err(IdempotencyError::WindowExpired));
    }
    let weight_max = if idempotency_key.is_packed { BATCHES_MAX } else { IDEMPOTENCY_RECORDS_MAX };
    let is_full = state.idempotency_records >= weight_max;
    Ok(if is_full { Err(IdempotencyError::Full) } else { Ok(None) })
}

/// Keeps a record until at least `until_ms`. A caller can repeat a write with a later stamp, whose other
/// attempts may still be in flight after the replay.
fn extend<R: Records>(
    records: &mut R,
    row: &Bytes,
    record: IdempotencyRecord,
    until_ms: u64,
) -> IdempotencyRecord {
    if until_ms <= record.until_ms {
        return record;
    }
    let index_row =
        |at_ms| Expiration { at_ms, target: ExpiryTarget::IdempotencyRecord(row.clone()) }.row();
    records.delete_system(index_row(record.until_ms));
    records.put_system(index_row(until_ms), Bytes::new());

    let record = IdempotencyRecord { until_ms, ..record };
    records.put_system(row.clone(), record.encode());
    record
}

/// Stores an idempotency record and its expiry index row.
pub(super) fn store<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: Bytes,
    (fingerprint, until_ms, is_packed): (u64, u64, bool),
    stored_result: &StoredResult,
) {
    let (stored_result, packed) = if is_packed && let StoredResult::Batch(results) = stored_result {
        let mut results = results.clone();
        let keeps_values = state.idempotency_records < VALUES_MAX;
        packed::omit_values(&mut results, if keeps_values { KEPT_BYTES_MAX } else { 0 });
        (StoredResult::Batch(Vec::new()), Some(PackedResults::new(results)))
    } else {
        (without_values(stored_result), None)
    };
    let record = IdempotencyRecord { fingerprint, until_ms, stored_result, packed };
    state.idempotency_records += record.weight();
    let expiration =
        Expiration { at_ms: until_ms, target: ExpiryTarget::IdempotencyRecord(row.clone()) };
    records.put_system(expiration.row(), Bytes::new());
    records.put_system(row, record.encode());
}

/// Returns the row key of a write's idempotency record, whether or not the record exists.
pub(super) fn row<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
    idempotency_key: &IdempotencyKey,
) -> Result<Bytes, R::Error> {
    let has_record = |row: &Bytes| {
        Ok(records.idempotency_record(row)?.is_some_and(|record| record.until_ms > state.clock_ms))
    };

    let (own, others) = possible_rows(key, idempotency_key);
    for other in others {
        if has_record(&other)? && !has_record(&own)? {
            return Ok(other);
        }
    }
    Ok(own)
}

/// Returns the row key for a new record, and the others under which an earlier attempt may have
/// stored its record. The idempotency key as it was sent comes first, because below level 12 the two
/// spellings may have recorded different writes.
pub(super) fn possible_rows(
    key: &[u8],
    idempotency_key: &IdempotencyKey,
) -> (Bytes, impl Iterator<Item = Bytes> + use<>) {
    let (own, other_form) = idempotency_rows(key, idempotency_key);

    let respelled = idempotency_key.other_spelling().map(|other| idempotency_rows(key, &other));
    let (respelled, respelled_other_form) = respelled.unzip();

    (own, [other_form, respelled, respelled_other_form.flatten()].into_iter().flatten())
}

/// Returns the row key of an atomic batch's idempotency record, whether or not the record exists.
///
/// Nodes below feature level 4 use position 0 for a batch, so it shares a row with a single write
/// to the key that equals its tag. A retry may arrive through a node that uses the other position,
/// so both rows are checked.
pub(super) fn row_of_batch<R: Records>(
    state: &PartitionState,
    records: &R,
    tag: &[u8],
    idempotency_key: &IdempotencyKey,
) -> Result<Bytes, R::Error> {
    let other_row = other_row_of_batch(tag, idempotency_key);
    let has_other_record = records.idempotency_record(&other_row)?.is_some_and(|record| {
        record.until_ms > state.clock_ms && !matches!(record.stored_result, StoredResult::Single(_))
    });
    if has_other_record { Ok(other_row) } else { row(state, records, tag, idempotency_key) }
}

/// Returns the batch's row key under the other position: 0 instead of `WHOLE_BATCH`, or the
/// reverse.
pub(super) fn other_row_of_batch(tag: &[u8], idempotency_key: &IdempotencyKey) -> Bytes {
    let position = if idempotency_key.position == IdempotencyKey::WHOLE_BATCH {
        0
    } else {
        IdempotencyKey::WHOLE_BATCH
    };
    idempotency_row(tag, &IdempotencyKey { position, ..idempotency_key.clone() })
}

/// Removes an idempotency record and its expiry index row.
pub(super) fn remove<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: Bytes,
    record: &IdempotencyRecord,
) {
    state.idempotency_records = state.idempotency_records.saturating_sub(record.weight());
    let expiration =
        Expiration { at_ms: record.until_ms, target: ExpiryTarget::IdempotencyRecord(row.clone()) };
    records.delete_system(expiration.row());
    records.delete_system(row);
}

/// Hashes the keys, actions and conditions of the writes, to detect an idempotency key that is
/// reused for a different request.
pub(crate) fn fingerprint(writes: &[Write]) -> u64 {
    let parts: Vec<_> = writes.iter().map(|it| (&it.key, &it.action, &it.condition)).collect();
    xxh3_64(&codec::encode(&parts))
}

/// Strips the values that were read, which only packed results keep.
fn without_values(stored_result: &StoredResult) -> StoredResult {
    let without = |result: &WriteResult| match result {
        WriteResult::Read(_) => WriteResult::Read(None),
        other => other.clone(),
    };
    match stored_result {
        StoredResult::Single(result) => StoredResult::Single(without(result)),
        StoredResult::Batch(results) => StoredResult::Batch(results.iter().map(without).collect()),
        aborted @ StoredResult::BatchAborted { .. } => aborted.clone(),
    }
}

/// Reads the values that the record of a retried batch omits, as far as they are unchanged.
fn read_again<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    stored_result: StoredResult,
    writes: &[Write],
) -> Result<StoredResult, R::Error> {
    let StoredResult::Batch(mut results) = stored_result else { return Ok(stored_result) };
    let mut read_budget = Limits::BATCH_READ_BYTES_MAX;
    for (result, write) in results.iter_mut().zip(writes) {
        if write.action == Action::Read && matches!(result, WriteResult::ReadOmitted(_)) {
            let read =
                Write { idempotency_key: None, condition: Condition::Always, ..write.clone() };
            packed::restore_value(
                result,
                execute_batch_write(state, records, read, &mut read_budget)?,
            );
        }
    }
    Ok(StoredResult::Batch(results))
}
