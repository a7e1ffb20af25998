//! A home's steps: commit, abort and forget.
//!
//! A transaction gets at most one decision. Once that is forgotten, the floor prevents another.

use super::command::{Commit, Failure, TransactionOutcome};
use super::rows::{Decision, TransactionId, Verdict};
use super::{Stop, execute_all, set_expiry_times};
use crate::codec;
use crate::partition::idempotency_rows::RecordName;
use crate::partition::staged::Staged;
use crate::partition::{PartitionState, Records, StoredResult, WriteResult, idempotency};

/// The size of the read records that a decision keeps. Every commit pays for them, but they are
/// needed only if its response is lost.
const KEPT_READ_BYTES_MAX: usize = 4 << 10;

/// Returns the outcome of a commit or abort for a transaction that cannot get a new decision.
pub(super) fn earlier_decision<R: Records>(
    state: &PartitionState,
    records: &R,
    id: TransactionId,
) -> Result<Option<TransactionOutcome>, R::Error> {
    if let Some(decision) = decision_of(state, records, id)? {
        return Ok(Some(TransactionOutcome::Decided(decision.verdict)));
    }
    let floor_ms = state.transactions.floor_ms;
    let is_below = id.timestamp_ms <= floor_ms && !records.faults().floor_ignored();
    Ok(is_below.then_some(TransactionOutcome::BelowFloor { floor_ms }))
}

pub(super) fn commit<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    mut commit: Commit,
) -> Result<TransactionOutcome, R::Error> {
    let id = commit.id;
    let needs_decision = commit.needs_decision();
    if commit.valid_until_ms.is_some_and(|until_ms| until_ms <= state.wall_ms()) {
        return Ok(abort(state, records, id));
    }
    let is_writing = commit.writes.iter().any(|write| write.action.changes_key());
    let tickets = std::mem::take(&mut commit.tickets);
    let outcome = execute_once(state, records, commit)?;
    if !needs_decision {
        return Ok(outcome);
    }
    let verdict = if let TransactionOutcome::Committed(results, committed_ms) = &outcome {
        state.transactions.needs_cut |= is_writing;
        Verdict::Committed {
            tickets,
            results: without_large_values(results),
            committed_ms: *committed_ms,
        }
    } else {
        Verdict::Aborted
    };
    decide(state, records, id, verdict);
    Ok(outcome)
}

pub(super) fn abort<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    id: TransactionId,
) -> TransactionOutcome {
    decide(state, records, id, Verdict::Aborted);
    TransactionOutcome::Decided(Verdict::Aborted)
}

pub(super) fn forget<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    ids: &[TransactionId],
) -> Result<TransactionOutcome, R::Error> {
    for &id in ids {
        if decision_of(state, records, id)?.is_some() {
            records.delete_system(Decision::row(id));
            state.transactions.decisions -= 1;
            state.transactions.floor_ms = state.transactions.floor_ms.max(id.timestamp_ms);
        }
    }
    Ok(TransactionOutcome::Done)
}

fn decision_of<R: Records>(
    state: &PartitionState,
    records: &R,
    id: TransactionId,
) -> Result<Option<Decision>, R::Error> {
    match state.transactions.decisions {
        0 => Ok(None),
        _ => records.system(&Decision::row(id)),
    }
}

fn decide<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    id: TransactionId,
    verdict: Verdict,
) {
    let decision = Decision { at_ms: state.clock_ms, verdict };
    records.put_system(Decision::row(id), codec::encode(&decision).into());
    state.transactions.decisions += 1;
}

/// Executes a commit's operations, unless its idempotency key shows that it is a retry.
fn execute_once<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    mut commit: Commit,
) -> Result<TransactionOutcome, R::Error> {
    let Some(request) = commit.idempotency.take() else {
        return execute_operations(state, records, commit);
    };

    let name = RecordName::of_batch(&commit.writes, &request.scope, &request.key);
    match idempotency::look_up(state, records, &name, request.fingerprint)? {
        Err(error) => return Ok(TransactionOutcome::Rejected(error)),
        Ok(Some(stored_result)) => return Ok(TransactionOutcome::Replayed(stored_result)),
        Ok(None) => {}
    }

    let positions = commit.positions.clone();
    let outcome = execute_operations(state, records, commit)?;
    let stored_result = if let TransactionOutcome::Committed(results, committed_ms) = &outcome {
        let mut all = request.results;
        if let Some(committed_ms) = *committed_ms {
            set_expiry_times(all.iter_mut().map(|(_, result)| result), committed_ms);
        }
        all.extend(positions.into_iter().zip(results.iter().cloned()));
        all.sort_by_key(|(position, _)| *position);
        StoredResult::Batch(all.into_iter().map(|(_, result)| result).collect())
    } else if let TransactionOutcome::Failed(Failure { position, result }) = &outcome {
        StoredResult::BatchAborted { position: *position, result: result.clone() }
    } else {
        return Ok(outcome);
    };

    idempotency::store(state, records, &name, request.fingerprint, &stored_result);
    Ok(outcome)
}

/// Executes a commit's operations atomically.
fn execute_operations<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    Commit { writes, positions, read_bytes_max, failure, starts_ttls, .. }: Commit,
) -> Result<TransactionOutcome, R::Error> {
    let mut after = *state;
    let mut staged = Staged::new(records);
    Ok(match (execute_all(&mut after, &mut staged, writes, read_bytes_max)?, failure) {
        (Err(Stop::Failed(index, result)), _) => {
            let position = positions.get(index).copied().unwrap_or(u32::MAX);
            TransactionOutcome::Failed(Failure { position, result })
        }
        (_, Some(failure)) => TransactionOutcome::Failed(failure),
        (Err(Stop::ReadLimit), None) => TransactionOutcome::ReadLimit,
        (Ok(results), None) => {
            staged.commit();
            *state = after;
            TransactionOutcome::Committed(results, starts_ttls.then(|| state.wall_ms()))
        }
    })
}

fn without_large_values(results: &[WriteResult]) -> Vec<WriteResult> {
    let mut budget = KEPT_READ_BYTES_MAX;
    let kept = |result: &WriteResult| {
        if let WriteResult::Read(Some(record)) = result {
            let Some(rest) = budget.checked_sub(record.len()) else {
                return WriteResult::ReadSkipped;
            };
            budget = rest;
        }
        result.clone()
    };
    results.iter().map(kept).collect()
}
