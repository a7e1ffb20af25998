//! The idempotency records of atomic batches.

use super::*;
use crate::partition::idempotency::IDEMPOTENCY_RECORDS_MAX;
use crate::partition::{IdempotencyError, IdempotencyKey};

fn key(text: &str) -> IdempotencyKey {
    let text = text.to_owned();
    IdempotencyKey {
        text,
        position: 0,
        received_ms: START_MS,
        window_ms: 100,
        is_packed: false,
        hashes_long_key: false,
        valid_until_ms: None,
    }
}

fn batch(mut writes: Vec<Write>) -> Command {
    writes[0].idempotency_key = Some(key("batch").for_batch());
    Command::Batch(writes)
}

/// Returns a batch as logs from before feature level 16 have it.
fn unpacked_batch(mut writes: Vec<Write>) -> Command {
    let key = IdempotencyKey { is_packed: false, ..key("batch").for_batch() };
    writes[0].idempotency_key = Some(key);
    Command::Batch(writes)
}

#[track_caller]
fn results(outcome: WriteOutcome) -> Vec<WriteResult> {
    match outcome {
        WriteOutcome::Completed { stored_result: StoredResult::Batch(results), .. } => results,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_replay_returns_small_and_unchanged_values_and_the_versions_of_others() {
    let mut partition = Partition::new();
    partition.write(put("job", "payload"));
    partition.write(put("large", &"x".repeat(5000)));
    let writes =
        vec![get("large"), get("job"), get("new"), on("job", Action::Delete), put("new", "v")];
    let command = batch(writes);
    let mut first = results(partition.apply(command.clone()));
    assert_eq!(results(partition.apply_without_effect(command.clone())), first);
    first[0] = WriteResult::ReadOmitted(partition.record("large").unwrap().head());
    partition.write(put("large", "changed"));
    assert_eq!(results(partition.apply(command)), first);
}

#[test]
fn an_older_record_keeps_its_weight_and_its_reads_are_unknown() {
    let mut partition = Partition::new();
    partition.write(put("job", "payload"));
    let writes = vec![get("job"), on("job", Action::Delete)];
    partition.apply(unpacked_batch(writes.clone()));
    assert_eq!(partition.state.idempotency_records, 2);
    assert_eq!(results(partition.apply(batch(writes)))[0], WriteResult::ReadSkipped);
    partition.at(START_MS + 100).sweep();
    assert_eq!(partition.state.idempotency_records, 0);
}

#[test]
fn a_record_weighs_by_its_bytes_and_keeps_no_values_once_half_the_limit_is_used() {
    let puts = (0..1000).map(|it| put(&it.to_string(), "v")).collect();
    let half = IDEMPOTENCY_RECORDS_MAX / 2;
    for (before, writes, weight) in
        [(0, puts, 1), (0, vec![get("k")], 41), (half, vec![get("k")], 1)]
    {
        let mut partition = Partition::new();
        partition.write(put("k", &"x".repeat(4000)));
        partition.state.idempotency_records = before;
        partition.apply(batch(writes));
        assert_eq!(partition.state.idempotency_records, before + weight);
        partition.at(START_MS + 100).sweep();
        assert_eq!(partition.state.idempotency_records, before);
    }
}

#[test]
fn batches_leave_a_share_of_the_limit_to_single_writes() {
    let mut partition = Partition::new();
    partition.state.idempotency_records = IDEMPOTENCY_RECORDS_MAX / 10 * 9;
    let outcome = partition.apply_without_effect(batch(vec![put("k", "v")]));
    assert_eq!(outcome, WriteOutcome::Rejected(IdempotencyError::Full));
    assert!(
        partition.write(Write { idempotency_key: Some(key("one")), ..put("k", "v") }).is_success()
    );
}
