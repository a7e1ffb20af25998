//! Idempotent writes: a write with an idempotency key takes effect at most once, however often it is sent.
//!
//! The partition stores the write's result in an idempotency record for the duration of the retry window. A retry changes nothing and returns the stored result, even after a leader change.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::apply::{PartitionState, Records, WriteOutcome, perform_within};
use super::command::{Condition, Limits};
use super::system::{Due, Ending, Memory, memory_row};
use super::write::{Action, Once, OnceRefusal, Settled, Write, WriteResult};
use crate::codec;

/// The maximum number of writes with an idempotency record per partition. Each takes about 100 bytes on disk. Records are never evicted early.
pub(super) const REMEMBERED_MAX: u64 = 1_000_000;

/// Executes the writes with `perform`, unless they are a retry. `row` is the key of their idempotency record.
pub(super) fn apply<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    (row, writes): (Option<Bytes>, Vec<Write>),
    perform: impl FnOnce(&mut PartitionState, &mut R, Vec<Write>) -> Result<Settled, R::Error>,
) -> Result<WriteOutcome, R::Error> {
    let once = writes.first().and_then(|first| first.once.as_ref());
    let (Some(row), Some(once)) = (row, once) else {
        let settled = perform(state, records, writes)?;
        return Ok(WriteOutcome::Settled { settled, is_repeat: false });
    };
    let until_ms = state.clock_ms.saturating_add(once.window_ms);
    if once.taken_ms.saturating_add(once.window_ms) <= state.clock_ms {
        return Ok(WriteOutcome::NotTaken(OnceRefusal::TooLate));
    }
    let write = fingerprint(&writes);
    if let Some(memory) = records.memory(&row)? {
        if memory.until_ms <= state.clock_ms {
            forget(state, records, row.clone(), &memory);
        } else if memory.write == write {
            let settled = read_again(state, records, memory.settled, &writes)?;
            return Ok(WriteOutcome::Settled { settled, is_repeat: true });
        } else {
            return Ok(WriteOutcome::NotTaken(OnceRefusal::OtherWrite));
        }
    }
    if state.remembered >= REMEMBERED_MAX {
        return Ok(WriteOutcome::NotTaken(OnceRefusal::Full));
    }
    let settled = perform(state, records, writes)?;
    let memory = Memory { write, until_ms, settled: without_values(&settled) };
    state.remembered += memory.weight();
    let due = Due { at_ms: until_ms, what: Ending::Memory(row.clone()) };
    records.put_system(due.row(), Bytes::new());
    records.put_system(row, memory.encode());
    Ok(WriteOutcome::Settled { settled, is_repeat: false })
}

/// Returns the row key of a write's idempotency record, whether or not the record exists.
pub(super) fn row<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
    once: &Once,
) -> Result<Bytes, R::Error> {
    let is_remembered = |row: &Bytes| {
        Ok(records.memory(row)?.is_some_and(|memory| memory.until_ms > state.clock_ms))
    };
    let own = memory_row(key, once);
    match once.respelled().map(|other| memory_row(key, &other)) {
        // Prefer the key as it was sent, because below level 12 the two spellings may have recorded different writes.
        Some(other) if is_remembered(&other)? && !is_remembered(&own)? => Ok(other),
        Some(_) | None => Ok(own),
    }
}

/// Returns the row key of an atomic batch's idempotency record, whether or not the record exists.
///
/// Nodes below feature level 4 use position 0 for a batch, so it shares a row with a single write to the key that equals its tag. A retry may arrive through a node that uses the other position, so both rows are checked.
pub(super) fn row_of_batch<R: Records>(
    state: &PartitionState,
    records: &R,
    tag: &[u8],
    once: &Once,
) -> Result<Bytes, R::Error> {
    let elsewhere = other_row_of_batch(tag, once);
    let is_there = records.memory(&elsewhere)?.is_some_and(|memory| {
        memory.until_ms > state.clock_ms && !matches!(memory.settled, Settled::One(_))
    });
    if is_there { Ok(elsewhere) } else { row(state, records, tag, once) }
}

/// Returns the batch's row key under the other position: 0 instead of `WHOLE_BATCH`, or the reverse.
pub(super) fn other_row_of_batch(tag: &[u8], once: &Once) -> Bytes {
    let place = if once.place == Once::WHOLE_BATCH { 0 } else { Once::WHOLE_BATCH };
    memory_row(tag, &Once { place, ..once.clone() })
}

/// Removes an idempotency record and its expiry index row.
pub(super) fn forget<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: Bytes,
    memory: &Memory,
) {
    state.remembered = state.remembered.saturating_sub(memory.weight());
    let due = Due { at_ms: memory.until_ms, what: Ending::Memory(row.clone()) };
    records.delete_system(due.row());
    records.delete_system(row);
}

/// Hashes the keys, actions and conditions of the writes, to detect an idempotency key that is reused for a different request.
fn fingerprint(writes: &[Write]) -> u64 {
    let parts: Vec<_> = writes.iter().map(|it| (&it.key, &it.action, &it.condition)).collect();
    xxh3_64(&codec::encode(&parts))
}

/// Strips the values that were read, which idempotency records do not store.
fn without_values(settled: &Settled) -> Settled {
    let without = |result: &WriteResult| match result {
        WriteResult::Read(_) => WriteResult::Read(None),
        other => other.clone(),
    };
    match settled {
        Settled::One(result) => Settled::One(without(result)),
        Settled::All(results) => Settled::All(results.iter().map(without).collect()),
        refused @ Settled::None { .. } => refused.clone(),
    }
}

/// Executes the reads of a retried batch again, so they return the current values.
fn read_again<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    settled: Settled,
    writes: &[Write],
) -> Result<Settled, R::Error> {
    let Settled::All(mut results) = settled else { return Ok(settled) };
    let mut room = Limits::BATCH_READ_BYTES_MAX;
    for (result, write) in results.iter_mut().zip(writes) {
        if write.action == Action::Read {
            let read = Write { once: None, condition: Condition::Always, ..write.clone() };
            *result = perform_within(state, records, read, &mut room)?;
        }
    }
    Ok(Settled::All(results))
}
