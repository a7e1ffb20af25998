//! Tests commits, aborts, the floor and idempotency keys.

use std::assert_matches;

use super::*;
use crate::ids::Version;
use crate::partition::{IdempotencyError, IdempotencyKey};

const ABORTED: TransactionOutcome = TransactionOutcome::Decided(Verdict::Aborted);
const WINDOW_MS: u64 = 1000;
/// What the participant has returned for position 0.
const PARTICIPANT_RESULT: WriteResult = WriteResult::Put(Version::MISSING);

fn committed(results: Vec<WriteResult>) -> TransactionOutcome {
    let tickets = vec![(PARTICIPANT, Ticket(5))];
    TransactionOutcome::Decided(Verdict::Committed { tickets, results, committed_ms: None })
}

fn forget(numbers: &[u64]) -> TransactionCommand {
    TransactionCommand::Forget { ids: numbers.iter().copied().map(id).collect() }
}

fn keyed(fingerprint: u64, commit: Commit) -> Commit {
    let (text, position) = ("key".to_owned(), IdempotencyKey::WHOLE_BATCH);
    let key = IdempotencyKey {
        text,
        position,
        received_ms: START_MS,
        window_ms: WINDOW_MS,
        is_packed: false,
        hashes_long_key: false,
        valid_until_ms: None,
    };
    let (scope, results) = ("tag".into(), vec![(0, PARTICIPANT_RESULT)]);
    Commit { idempotency: Some(CommitIdempotency { key, scope, fingerprint, results }), ..commit }
}

/// Returns the commit that follows a participant's failure. Its intents are already released.
fn after_failure(position: u32, commit: Commit) -> Commit {
    let failure = Some(Failure { position, result: WriteResult::Absent });
    Commit { failure, tickets: Vec::new(), ..commit }
}

#[test]
fn a_commit_writes_without_locks_and_its_decision_answers_later_steps() {
    let mut home = Partition::new();
    let results = vec![WriteResult::Incremented { version: Version(1), number: 1 }];
    let outcome = home.step(commit(1, vec![increment("n")]));
    assert_eq!(outcome, TransactionOutcome::Committed(results.clone(), None));
    assert_eq!((home.state.transactions.decisions, home.rows.system.len()), (1, 1));
    // Neither a lock nor read-only mode may hide the decision.
    home.lock(2, vec![get("n")]);
    home.apply(Command::SetReadOnly { millis: 500 });
    let decided = WriteOutcome::Transaction(committed(results));
    assert_eq!(home.apply_without_effect(commit(1, vec![increment("n")])), decided);
    assert_eq!(home.apply_without_effect(abort(1)), decided);
}

#[test]
fn a_commit_after_an_abort_changes_nothing() {
    let mut home = Partition::new();
    assert_eq!(home.step(abort(1)), ABORTED);
    assert_eq!(home.apply_without_effect(abort(1)), WriteOutcome::Transaction(ABORTED));
    let outcome = home.apply_without_effect(commit(1, vec![put("k", "v")]));
    assert_eq!(outcome, WriteOutcome::Transaction(ABORTED));
}

#[test]
fn a_commit_that_fails_or_reads_too_much_is_aborted() {
    let mut home = Partition::new();
    home.write(put("k", &"x".repeat(100)));
    let failing = commit(1, vec![put("new", "v"), increment("k")]);
    let failure = Failure { position: 3, result: WriteResult::NotANumber(Version(1)) };
    assert_eq!(home.step(failing), TransactionOutcome::Failed(failure));
    let large = Commit { read_bytes_max: 99, ..commit(2, vec![put("new", "v"), get("k")]) };
    assert_eq!(home.step(large), TransactionOutcome::ReadLimit);
    assert_eq!(home.state.transactions.decisions, 2);
    assert_eq!([home.step(abort(1)), home.step(abort(2))], [ABORTED, ABORTED]);
    assert_eq!((home.value("new"), home.state.version), (None, Version(1)));
}

#[test]
fn after_a_participants_failure_the_home_only_looks_for_an_earlier_failure() {
    let mut home = Partition::new();
    let earlier = Failure { position: 1, result: WriteResult::ConditionFailed(None) };
    let later = Failure { position: 2, result: WriteResult::Absent };
    for (write, failure) in [(check("k", Condition::Present), earlier), (increment("n"), later)] {
        let outcome = home.apply_without_effect(after_failure(2, commit(1, vec![write])));
        assert_eq!(outcome, WriteOutcome::Transaction(TransactionOutcome::Failed(failure)));
    }
}

#[test]
fn a_commit_without_participants_stores_no_decision_and_ignores_the_floor() {
    let mut home = Partition::new();
    let alone = |number| Commit { tickets: Vec::new(), ..commit(number, vec![put("k", "v")]) };
    home.step(alone(9));
    assert_eq!(home.state.transactions, TransactionState::default());
    home.step(abort(5));
    home.step(forget(&[5]));
    assert_eq!(
        home.step(alone(1)),
        TransactionOutcome::Committed(vec![WriteResult::Put(Version(2))], None)
    );
    assert!(home.rows.system.is_empty());
}

#[test]
fn a_decision_keeps_small_values_only() {
    let mut home = Partition::new();
    home.write(put("large", &"x".repeat(5000)));
    home.write(put("small", "v"));
    let read = |key| WriteResult::Read(Some(home.record(key).unwrap().encode()));
    let (large, small) = (read("large"), read("small"));
    let outcome = home.step(commit(1, vec![get("large"), get("small")]));
    assert_eq!(outcome, TransactionOutcome::Committed(vec![large, small.clone()], None));
    assert_eq!(home.step(abort(1)), committed(vec![WriteResult::ReadSkipped, small]));
}

#[test]
fn forgetting_raises_the_floor_which_rejects_only_undecided_transactions() {
    let mut home = Partition::new();
    for number in [10, 20, 30] {
        home.step(abort(number));
    }
    assert_eq!(home.step(forget(&[30, 30, 99])), TransactionOutcome::Done);
    home.step(forget(&[10]));
    assert_eq!((home.state.transactions.floor_ms, home.state.transactions.decisions), (30, 1));
    let below = WriteOutcome::Transaction(TransactionOutcome::BelowFloor { floor_ms: 30 });
    for number in [10, 29, 30] {
        assert_eq!(home.apply_without_effect(commit(number, vec![put("k", "v")])), below);
        assert_eq!(home.apply_without_effect(abort(number)), below);
    }
    assert_eq!(home.step(abort(20)), ABORTED);
    assert_matches!(home.step(commit(31, vec![put("k", "v")])), TransactionOutcome::Committed(..));
}

#[test]
fn a_retry_is_aborted_and_replays_all_results_without_values() {
    let mut home = Partition::new();
    let attempt = |number| keyed(1, commit(number, vec![increment("n"), get("n")]));
    assert_matches!(home.step(attempt(1)), TransactionOutcome::Committed(..));
    let incremented = WriteResult::Incremented { version: Version(1), number: 1 };
    let results = vec![PARTICIPANT_RESULT, incremented, WriteResult::ReadSkipped];
    let replayed = TransactionOutcome::Replayed(StoredResult::Batch(results));
    assert_eq!(home.step(attempt(2)), replayed);
    assert_eq!(home.step(abort(2)), ABORTED);
    // The first request's own writes may make the retry fail in a participant.
    assert_eq!(home.step(after_failure(0, keyed(1, commit(3, Vec::new())))), replayed);
    assert_eq!(home.value("n"), Some("1".into()));
}

#[test]
fn a_failure_is_replayed_although_the_retry_would_succeed() {
    let conditional = || vec![check("k", Condition::Present), put("new", "v")];
    let in_home = (commit(1, conditional()), 1, WriteResult::ConditionFailed(None));
    let in_participant = (after_failure(0, commit(1, Vec::new())), 0, WriteResult::Absent);
    for (first, position, result) in [in_home, in_participant] {
        let mut home = Partition::new();
        let failure = Failure { position, result: result.clone() };
        assert_eq!(home.step(keyed(1, first)), TransactionOutcome::Failed(failure));
        home.write(put("k", "v"));
        let replayed =
            TransactionOutcome::Replayed(StoredResult::BatchAborted { position, result });
        assert_eq!(home.step(keyed(1, commit(2, conditional()))), replayed);
        assert_eq!(home.value("new"), None);
    }
}

#[test]
fn aborts_locks_and_the_read_limit_are_not_remembered() {
    let mut home = Partition::new();
    home.write(put("k", &"x".repeat(100)));
    let attempt = |number| keyed(1, commit(number, vec![get("k"), increment("n")]));
    home.step(abort(1));
    assert_eq!(home.step(attempt(1)), ABORTED);
    home.lock(9, vec![get("n")]);
    assert_eq!(home.apply(attempt(2)), locked_by(9, "n", false));
    home.resolve(9, None);
    let limited = Commit { read_bytes_max: 99, ..attempt(3) };
    assert_eq!(home.step(limited), TransactionOutcome::ReadLimit);
    assert_eq!(home.state.idempotency_records, 0);
    assert_matches!(home.step(attempt(4)), TransactionOutcome::Committed(..));
}

#[test]
fn a_reused_or_outdated_idempotency_key_aborts_the_transaction() {
    let mut home = Partition::new();
    home.step(keyed(1, commit(1, vec![increment("n")])));
    let reused = home.step(keyed(2, commit(2, vec![increment("n")])));
    assert_eq!(reused, TransactionOutcome::Rejected(IdempotencyError::KeyReused));
    home.at(START_MS + WINDOW_MS).sweep();
    assert_eq!(home.state.idempotency_records, 0);
    let late = home.step(keyed(1, commit(3, vec![increment("n")])));
    assert_eq!(late, TransactionOutcome::Rejected(IdempotencyError::WindowExpired));
    assert_eq!((home.state.transactions.decisions, home.value("n")), (3, Some("1".into())));
    assert_eq!([home.step(abort(2)), home.step(abort(3))], [ABORTED, ABORTED]);
}
