mod atomic_batch;
mod reservation;

use std::assert_matches;
use std::collections::VecDeque;

use bytes::Bytes;
use placement::{NodeId, PartitionId};

use super::recovery::{self, FORGET_AFTER_MS};
use super::*;
use crate::partition::transaction::{Failure, Intent, Priority, TransactionId};
use crate::partition::{
    self, Command, Condition, IdempotencyError, Lifetime, PartitionState, Record, RecordMap,
    Records, StoredResult, WriteOutcome, WriteResult,
};
use crate::{Faults, Version, codec};

const PARTITIONS: usize = 4;
const START_MS: u64 = 1000;
const ATTEMPTS_MAX: usize = 4;
const MIB: usize = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq)]
struct Partition {
    state: PartitionState,
    rows: RecordMap,
}

/// Partitions that apply commands immediately, and a driver for one coordinator at a time.
#[derive(Clone, Debug, Default)]
struct Cluster {
    partitions: [Partition; PARTITIONS],
    last_timestamp_ms: u64,
    /// The number of steps that the last transaction has sent.
    steps: usize,
    /// Why the last transaction's attempts have ended.
    setbacks: Vec<Setback>,
}

/// Which half of an exchange is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Request,
    Response,
}

impl Partition {
    fn apply(&mut self, command: Command) -> WriteOutcome {
        self.rows.apply(&mut self.state, command)
    }

    fn record(&self, key: &[u8]) -> Option<Record> {
        let Ok(record) = self.rows.record(key);
        record
    }
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self::default();
        cluster.partitions.iter_mut().for_each(|it| it.state.advance_clock(START_MS));
        cluster
    }

    fn apply(&mut self, partition: PartitionId, command: Command) -> WriteOutcome {
        self.partitions[partition.as_usize()].apply(command)
    }

    fn write(&mut self, write: Write) {
        self.apply(partition_of(&write.key), Command::Write(write));
    }

    fn record(&self, key: &str) -> Option<Record> {
        self.partitions[partition_of(key.as_bytes()).as_usize()].record(key.as_bytes())
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        self.record(key).map(|record| record.value)
    }

    fn has_transaction_rows(&self) -> bool {
        self.partitions.iter().any(|it| it.state.transactions.has_rows())
    }

    fn execute(&mut self, writes: Vec<Write>) -> Outcome {
        self.run(Transaction { writes, idempotency_key: None }, None)
    }

    /// Runs a transaction to its end, and loses a half of the step with the given number.
    fn run(&mut self, transaction: Transaction, loss: Option<(usize, Loss)>) -> Outcome {
        let mut coordinator = Coordinator::new(transaction, partition_of, 1000, Faults::NONE);
        coordinator.prioritize(Priority {
            timestamp_ms: 0,
            coordinator: NodeId::from_u128(0),
            sequence: 0,
        });
        self.drive(&mut coordinator, loss)
    }

    fn drive(&mut self, coordinator: &mut Coordinator, loss: Option<(usize, Loss)>) -> Outcome {
        (self.steps, self.setbacks) = (0, Vec::new());
        let (mut actions, mut outcome) = (VecDeque::from(coordinator.begin(self.next_id())), None);
        while let Some(action) = actions.pop_front() {
            match action {
                Action::Send { step, command } => {
                    let loss = loss.filter(|(at, _)| *at == self.steps).map(|(_, loss)| loss);
                    self.steps += 1;
                    let response = (loss != Some(Loss::Request))
                        .then(|| self.apply(step.partition, command))
                        .filter(|_| loss.is_none());
                    actions
                        .extend(coordinator.on_response(step, response.ok_or(StepError::Unknown)));
                }
                Action::Release { partition, command } => drop(self.apply(partition, command)),
                Action::Retry { setback, .. } => {
                    self.setbacks.push(setback);
                    actions.extend(match self.setbacks.len() < ATTEMPTS_MAX {
                        true => coordinator.begin(self.next_id()),
                        false => coordinator.time_out(),
                    });
                }
                Action::Respond(response) => assert_eq!(outcome.replace(response), None),
                Action::Forget { home, id } => {
                    recovery::forget(&[id]).for_each(|command| drop(self.apply(home, command)));
                }
            }
        }
        assert!(coordinator.is_done(), "{coordinator:?}");
        outcome.expect("the client gets a response")
    }

    fn next_id(&mut self) -> TransactionId {
        self.last_timestamp_ms += 1;
        TransactionId { timestamp_ms: self.last_timestamp_ms, random: 0 }
    }

    /// Recovers all intents, as the partitions' leaders do.
    fn recover(&mut self) {
        for (number, Partition { rows, .. }) in (0..).zip(self.partitions.clone()) {
            let partition = PartitionId::new(number);
            for (_, row) in rows.system.iter().filter(|(key, _)| key.starts_with(&Intent::PREFIX)) {
                let Intent { lock, .. } = codec::decode(row).unwrap();
                let outcome = self.apply(lock.home, recovery::abort(&lock));
                let verdict = recovery::verdict_of(outcome).unwrap();
                let resolve = verdict.resolve(lock.holder, partition);
                assert!(recovery::is_resolved(&self.apply(partition, resolve)));
            }
        }
    }
}

/// Deals the keys `a`, `b`, `c` and so on to the partitions in turn.
fn partition_of(key: &[u8]) -> PartitionId {
    PartitionId::new(u32::from(key[0] - b'a') % PARTITIONS as u32)
}

fn on(key: &str, action: partition::Action) -> Write {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Write { key, action, condition: Condition::Always, idempotency_key: None }
}

fn put(key: &str, value: &str) -> Write {
    let (value, lifetime) = (Bytes::copy_from_slice(value.as_bytes()), Lifetime::Unlimited);
    on(key, partition::Action::Put { value, content_type: None, lifetime })
}

fn increment(key: &str) -> Write {
    on(key, partition::Action::Increment { by: 1, lifetime: Lifetime::Unlimited })
}

fn get(key: &str) -> Write {
    on(key, partition::Action::Read)
}

fn incremented(version: u64) -> WriteResult {
    WriteResult::Incremented { version: Version(version), number: 1 }
}

fn keyed(writes: Vec<Write>) -> Transaction {
    let (text, position) = ("key".to_owned(), IdempotencyKey::WHOLE_BATCH);
    let key = IdempotencyKey {
        text,
        position,
        received_ms: START_MS,
        window_ms: 1000,
        is_packed: true,
        hashes_long_key: false,
        valid_until_ms: None,
    };
    Transaction { writes, idempotency_key: Some(key) }
}

#[test]
fn a_transaction_takes_two_steps_for_each_participant_and_one_for_the_home() {
    for (keys, steps) in [("ae", 1), ("ab", 3), ("dcba", 7)] {
        let mut cluster = Cluster::new();
        let outcome =
            cluster.execute(keys.chars().map(|key| increment(&key.to_string())).collect());
        assert_matches!(outcome, Outcome::Committed(_));
        assert_eq!((cluster.steps, cluster.has_transaction_rows()), (steps, false), "{keys}");
    }
}

#[test]
fn a_transaction_commits_once_whichever_message_is_lost() {
    // The steps are the prepares of `a` and `b`, the commit, and the resolves of `a` and `b`.
    for (step, loss) in (0..5).flat_map(|step| [(step, Loss::Request), (step, Loss::Response)]) {
        let mut cluster = Cluster::new();
        let writes = vec![increment("a"), increment("b"), increment("c")];
        let outcome =
            cluster.run(Transaction { writes, idempotency_key: None }, Some((step, loss)));
        let result =
            |resolve| incremented(if step == resolve { Version::MISSING.get() } else { 1 });
        let results = vec![result(3), result(4), incremented(1)];
        assert_eq!(outcome, Outcome::Committed(results), "{step} {loss:?}");
        assert_eq!(cluster.has_transaction_rows(), step >= 3, "an unconfirmed resolve keeps them");
        cluster.recover();
        for key in ["a", "b", "c"] {
            assert_eq!(cluster.value(key), Some("1".into()), "{key} after {step} {loss:?}");
        }
    }
}

#[test]
fn a_lost_commit_in_one_partition_is_retried_only_with_an_idempotency_key() {
    let writes = || vec![increment("a"), increment("e")];
    let results = || vec![incremented(1), incremented(2)];
    let unkeyed = Transaction { writes: writes(), idempotency_key: None };
    let cases = [
        (unkeyed.clone(), Loss::Request, Outcome::Unknown, None),
        (unkeyed, Loss::Response, Outcome::Unknown, Some("1")),
        (keyed(writes()), Loss::Request, Outcome::Committed(results()), Some("1")),
        (
            keyed(writes()),
            Loss::Response,
            Outcome::Replayed(StoredResult::Batch(results())),
            Some("1"),
        ),
    ];
    for (transaction, loss, outcome, value) in cases {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.run(transaction, Some((0, loss))), outcome);
        assert_eq!(cluster.value("a"), value.map(Bytes::from), "{outcome:?}");
    }
}

#[test]
fn a_retry_is_replayed_although_the_first_request_has_made_its_condition_fail() {
    let mut cluster = Cluster::new();
    let claim = Write { condition: Condition::Absent, ..increment("a") };
    let request = keyed(vec![claim, increment("b"), increment("c")]);
    assert_eq!(cluster.run(request.clone(), None), Outcome::Committed(vec![incremented(1); 3]));
    let missing = incremented(Version::MISSING.get());
    let replayed = StoredResult::Batch(vec![missing.clone(), missing, incremented(1)]);
    assert_eq!(cluster.run(request, None), Outcome::Replayed(replayed));
    let reused = cluster.run(keyed(vec![increment("b"), increment("c")]), None);
    assert_eq!(reused, Outcome::Rejected(IdempotencyError::KeyReused));
    assert_eq!((cluster.value("b"), cluster.has_transaction_rows()), (Some("1".into()), false));
}

#[test]
fn each_tenant_gets_its_own_replay_although_the_home_executes_nothing() {
    let mut cluster = Cluster::new();
    cluster.partitions.iter_mut().for_each(|it| _ = it.apply(Command::UseBuckets));
    let order = |tenant: &str| {
        let claim = Write { condition: Condition::Absent, ..increment(&format!("a/{tenant}")) };
        keyed(vec![claim, increment(&format!("c/{tenant}/{{event1}}/seats"))])
    };

    for tenant in ["one", "other"] {
        assert_matches!(cluster.run(order(tenant), None), Outcome::Committed(_));
    }
    for tenant in ["one", "other"] {
        assert_matches!(
            cluster.run(order(tenant), None),
            Outcome::Replayed(StoredResult::Batch(_))
        );
        assert_eq!(cluster.value(&format!("c/{tenant}/{{event1}}/seats")), Some("1".into()));
    }

    let reused = cluster.run(keyed(vec![increment("c/one/{event1}/orders")]), None);
    assert_eq!(reused, Outcome::Rejected(IdempotencyError::KeyReused));
}

#[test]
fn a_partition_that_rejects_its_step_ends_the_transaction_without_effect() {
    for partition in [0, 1, 2].map(PartitionId::new) {
        let mut cluster = Cluster::new();
        cluster.apply(partition, Command::SetReadOnly { millis: 500 });
        let outcome = cluster.execute(vec![increment("a"), increment("b"), increment("c")]);
        assert_eq!(outcome, Outcome::NotApplied(partition));
        assert!(cluster.partitions.iter().all(|it| it.rows.is_empty()), "{cluster:?}");
    }
}

#[test]
fn a_transaction_below_the_floor_is_retried() {
    let mut cluster = Cluster::new();
    cluster.partitions[1].state.transactions.floor_ms = 1;
    let outcome = cluster.execute(vec![increment("a"), increment("b")]);
    assert_eq!(outcome, Outcome::Committed(vec![incremented(1); 2]));
    assert_eq!(cluster.setbacks, [Setback::BelowFloor { floor_ms: 1 }]);
}

#[test]
fn the_read_limit_applies_to_the_whole_transaction() {
    let mut cluster = Cluster::new();
    for (key, bytes) in [("a", 9 * MIB), ("b", MIB), ("c", 9 * MIB), ("d", 9 * MIB)] {
        cluster.write(put(key, &"x".repeat(bytes)));
    }
    // The excess is in a participant, and then in the home. The key `h` is in the home.
    for key in ["c", "d"] {
        let outcome = cluster.execute(vec![get("a"), get(key), increment("e"), increment("h")]);
        assert!(outcome == Outcome::ReadLimit, "{key}");
        assert_eq!((cluster.value("e"), cluster.value("h")), (None, None));
        assert!(!cluster.has_transaction_rows());
    }
    // One participant needs more than an equal share, so only its prepare is repeated.
    let read = |key| WriteResult::Read(cluster.record(key).map(|record| record.encode()));
    let results = vec![read("a"), read("b"), incremented(2)];
    assert!(
        cluster.execute(vec![get("a"), get("b"), increment("h")]) == Outcome::Committed(results)
    );
    assert_eq!((cluster.setbacks, cluster.steps), (Vec::new(), 6));
}

#[test]
fn ids_follow_the_clock_until_a_floor_is_ahead_of_it() {
    let mut ids = IdSource::default();
    assert_eq!(ids.next(100_000, 7), TransactionId { timestamp_ms: 100_000, random: 7 });
    ids.note_floor(100_000 - FORGET_AFTER_MS, 100_000);
    assert_eq!(ids.next(100_000, 7).timestamp_ms, 100_000, "a slow transaction changes nothing");
    ids.note_floor(200_000, 100_000);
    ids.note_floor(150_000, 100_000);
    assert_eq!(ids.next(100_010, 7).timestamp_ms, 200_010 + FORGET_AFTER_MS);
    ids.note_floor(u64::MAX, 100_000);
    assert_eq!(ids.next(100_010, 7).timestamp_ms, u64::MAX);
}

#[test]
fn nodes_do_not_push_each_others_timestamps_further_ahead() {
    let mut nodes = [IdSource::default(), IdSource::default()];
    nodes[0].note_floor(500_000, 0);
    let ahead_ms = nodes[0].next(0, 0).timestamp_ms;
    for round in 0..10 {
        let (began_ms, now_ms) = (round * FORGET_AFTER_MS, (round + 1) * FORGET_AFTER_MS);
        let (one, other) = (nodes[round as usize % 2], &mut nodes[(round as usize + 1) % 2]);
        other.note_floor(one.next(began_ms, 0).timestamp_ms, now_ms);
        assert_eq!(other.next(now_ms, 0).timestamp_ms, now_ms + ahead_ms);
    }
}
