//! Tests expiry, increments, appends, atomic batches and idempotency keys.

use std::assert_matches;

use bytes::Bytes;
use proptest::prelude::*;

use crate::ids::Version;
use crate::partition::idempotency::IDEMPOTENCY_RECORDS_MAX;
use crate::partition::system::Expiration;
use crate::partition::{
    Action, Command, Condition, IdempotencyError, IdempotencyKey, Lifetime, PartitionState, Record,
    RecordMap, StoredResult, Write, WriteOutcome, WriteResult,
};

/// A partition whose clock the test controls.
#[derive(Default)]
struct Partition {
    state: PartitionState,
    rows: RecordMap,
}

impl Partition {
    fn at(&mut self, clock_ms: u64) -> &mut Self {
        self.state.advance_clock(clock_ms);
        self
    }

    fn apply(&mut self, command: Command) -> WriteOutcome {
        let outcome = self.rows.apply(&mut self.state, command);
        self.assert_index_is_exact();
        outcome
    }

    fn write(&mut self, key: &str, action: Action) -> WriteResult {
        single_result(self.apply(Command::Write(write(key, action))))
    }

    fn value(&self, key: &str) -> Option<String> {
        let record = Record::decode(self.rows.records.get(key.as_bytes())?.clone()).unwrap();
        let live = record.head().is_live(self.state.clock_ms);
        live.then(|| String::from_utf8(record.value.to_vec()).unwrap())
    }

    /// Removes expired rows, as a leader does after searching the expiry index.
    fn sweep(&mut self) {
        let (from, to) = Expiration::range(0, self.state.clock_ms);
        let due = self.rows.system.range(from..to).map(|(row, _)| row.clone()).collect();
        self.apply(Command::Expire { due });
    }

    /// Asserts that the expiry index has exactly one row per expiring record and per idempotency
    /// record.
    fn assert_index_is_exact(&self) {
        let records = self.rows.records.values().map(|it| Record::decode(it.clone()).unwrap());
        let expiring = records.filter(|record| record.expires_at_ms.is_some()).count();
        let due = self.rows.system.keys().filter(|row| Expiration::parse(row).is_some()).count();
        let idempotency_records = self.rows.system.len() - due;
        assert_eq!(self.state.expiring, expiring as u64);
        assert_eq!(due, expiring + idempotency_records);
    }
}

pub(super) fn write(key: &str, action: Action) -> Write {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Write { key, action, condition: Condition::Always, idempotency_key: None }
}

fn single_result(outcome: WriteOutcome) -> WriteResult {
    match outcome {
        WriteOutcome::Completed {
            stored_result: StoredResult::Single(result),
            is_replay: false,
        } => result,
        other => panic!("{other:?}"),
    }
}

pub(super) fn put(value: &str, lifetime: Lifetime) -> Action {
    let value = Bytes::copy_from_slice(value.as_bytes());
    Action::Put { value, content_type: None, lifetime }
}

fn increment(by: i64) -> Action {
    Action::Increment { by, lifetime: Lifetime::Unlimited }
}

fn idempotency_key(name: &str, received_ms: u64) -> Option<IdempotencyKey> {
    Some(IdempotencyKey {
        text: name.to_owned(),
        position: 0,
        received_ms,
        window_ms: 1000,
        is_packed: false,
        hashes_long_key: false,
        valid_until_ms: None,
    })
}

#[test]
fn a_value_is_absent_from_its_expiry_time() {
    let mut partition = Partition::default();
    partition.at(1000).write("k", put("v", Lifetime::Millis(500)));
    assert_eq!(partition.at(1499).value("k").as_deref(), Some("v"));
    assert_eq!(partition.at(1500).value("k"), None);
    // Conditions also treat the expired record as absent, although it is still stored.
    let mut created = write("k", put("w", Lifetime::Unlimited));
    created.condition = Condition::Absent;
    assert_eq!(
        single_result(partition.apply(Command::Write(created))),
        WriteResult::Put(Version(2))
    );
    partition.at(10_000).sweep();
    assert_eq!(partition.value("k").as_deref(), Some("w"));
}

#[test]
fn expired_keys_are_removed_unless_they_were_extended() {
    let mut partition = Partition::default();
    for key in ["a", "b", "c"] {
        partition.write(key, put("v", Lifetime::Millis(500)));
    }
    let (from, to) = Expiration::range(0, 500);
    let due: Vec<_> = partition.rows.system.range(from..to).map(|(row, _)| row.clone()).collect();
    assert_eq!(due.len(), 3);
    partition.at(400).write("b", Action::Touch { lifetime: Lifetime::Millis(500) });
    // A command that a fast clock triggered too early changes nothing.
    partition.apply(Command::Expire { due: due.clone() });
    assert_eq!(partition.rows.records.len(), 3);
    partition.at(500).apply(Command::Expire { due });
    assert_eq!(partition.rows.records.len(), 1);
    assert_eq!(partition.value("b").as_deref(), Some("v"));
    partition.at(900).sweep();
    assert_eq!((partition.rows.len(), partition.state.expiring), (0, 0));
}

#[test]
fn a_put_clears_the_expiry_by_default_and_a_touch_changes_only_the_expiry() {
    let mut partition = Partition::default();
    partition.write("k", put("1", Lifetime::Millis(500)));
    partition.write("k", put("2", Lifetime::Kept));
    let touched = partition.write("k", Action::Touch { lifetime: Lifetime::Millis(800) });
    assert_eq!(touched, WriteResult::Touched(Version(2)));
    partition.at(700);
    assert_eq!(partition.value("k").as_deref(), Some("2"));
    let plain = Command::Put {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"3"),
        content_type: None,
        condition: Condition::Always,
    };
    partition.apply(plain);
    assert_eq!(partition.at(10_000).value("k").as_deref(), Some("3"));
    let absent = partition.write("other", Action::Touch { lifetime: Lifetime::Unlimited });
    assert_eq!(absent, WriteResult::Absent);
}

#[test]
fn increments_add_to_numbers_and_reject_other_values() {
    let mut partition = Partition::default();
    let counted = |version, number| WriteResult::Incremented { version: Version(version), number };
    assert_eq!(partition.write("n", increment(5)), counted(1, 5));
    assert_eq!(partition.write("n", increment(-7)), counted(2, -2));
    assert_eq!(partition.value("n").as_deref(), Some("-2"));
    assert_eq!(partition.write("n", increment(i64::MIN)), WriteResult::Overflow(Version(2)));
    partition.write("text", put("7 apples", Lifetime::Unlimited));
    assert_eq!(partition.write("text", increment(1)), WriteResult::NotANumber(Version(3)));

    // The lifetime applies only if the increment creates the key, so a single call implements a
    // rate limiter.
    let limited = || Action::Increment { by: 1, lifetime: Lifetime::Millis(1000) };
    assert_eq!(partition.at(5000).write("r", limited()), counted(4, 1));
    assert_eq!(partition.at(5900).write("r", limited()), counted(5, 2));
    assert_eq!(partition.at(6000).write("r", limited()), counted(6, 1));
}

#[test]
fn appends_stop_at_the_value_size_limit() {
    let mut partition = Partition::default();
    let append = |text: &str| Action::Append {
        value: Bytes::copy_from_slice(text.as_bytes()),
        content_type: Some("text/csv".to_owned()),
        value_bytes_max: 6,
    };
    assert_eq!(partition.write("k", append("abc")), WriteResult::Put(Version(1)));
    assert_eq!(partition.write("k", append("def")), WriteResult::Put(Version(2)));
    let long = partition.write("k", append("g"));
    assert_eq!(long, WriteResult::TooLong { bytes: 7, bytes_max: 6 });
    assert_eq!(partition.value("k").as_deref(), Some("abcdef"));
}

#[test]
fn a_batch_is_atomic() {
    let mut partition = Partition::default();
    partition.write("stock", put("1", Lifetime::Millis(9000)));
    let order = |number: &str| {
        let mut first = write(number, put("ordered", Lifetime::Unlimited));
        first.condition = Condition::Absent;
        Command::Batch(vec![first, write("stock", increment(-1)), write("stock", Action::Read)])
    };
    let outcome = partition.apply(order("o1"));
    let WriteOutcome::Completed { stored_result: StoredResult::Batch(results), .. } = outcome
    else {
        panic!("{outcome:?}")
    };
    assert_eq!(results[1], WriteResult::Incremented { version: Version(3), number: 0 });
    let WriteResult::Read(Some(record)) = &results[2] else { panic!("{results:?}") };
    assert_eq!(Record::decode(record.clone()).unwrap().value, "0");

    let before = (partition.state, partition.rows.clone());
    let rejected = StoredResult::BatchAborted {
        position: 0,
        result: WriteResult::ConditionFailed(Some(Version(2))),
    };
    let outcome = WriteOutcome::Completed { stored_result: rejected, is_replay: false };
    assert_eq!(partition.apply(order("o1")), outcome);
    let mut broken = vec![write("o2", put("x", Lifetime::Millis(5))), write("o1", increment(1))];
    broken.push(write("stock", Action::Delete));
    let rejected =
        StoredResult::BatchAborted { position: 1, result: WriteResult::NotANumber(Version(2)) };
    let outcome = WriteOutcome::Completed { stored_result: rejected, is_replay: false };
    assert_eq!(partition.apply(Command::Batch(broken)), outcome);
    assert!(before == (partition.state, partition.rows));
}

#[test]
fn a_batch_deletes_the_keys_that_are_present_and_reports_which() {
    let mut partition = Partition::default();
    partition.write("live", put("1", Lifetime::Millis(9000)));
    partition.write("expired", put("1", Lifetime::Millis(5)));
    let deletes =
        ["absent", "live", "expired", "live"].map(|it| write(it, Action::DeleteIfPresent));
    let batch = Command::Batch(deletes.into());
    assert_eq!(batch.since(), crate::Level::MULTI_KEY_COMMANDS);
    assert_eq!(batch.space_need(), Some(crate::partition::SpaceNeed::ToFreeSpace));
    let mut results = vec![WriteResult::Checked; 4];
    results[1] = WriteResult::Deleted(Version(3));
    let outcome =
        WriteOutcome::Completed { stored_result: StoredResult::Batch(results), is_replay: false };
    assert_eq!(partition.at(5).apply(batch), outcome);
    assert_eq!((partition.value("live"), partition.state.version), (None, Version(3)));
}

#[test]
fn a_retry_returns_the_first_result() {
    let mut partition = Partition::default();
    let count = |received_ms| {
        let idempotency_key = idempotency_key("c1", received_ms);
        Command::Write(Write { idempotency_key, ..write("n", increment(1)) })
    };
    let counted = WriteResult::Incremented { version: Version(1), number: 1 };
    let first = WriteOutcome::Completed {
        stored_result: StoredResult::Single(counted.clone()),
        is_replay: false,
    };
    let again =
        WriteOutcome::Completed { stored_result: StoredResult::Single(counted), is_replay: true };
    assert_eq!(partition.at(100).apply(count(100)), first);
    assert_eq!(partition.at(900).apply(count(800)), again);
    assert_eq!(partition.value("n").as_deref(), Some("1"));

    // The same idempotency key with a different payload is rejected.
    let other = Write { idempotency_key: idempotency_key("c1", 900), ..write("n", increment(2)) };
    let rejected = WriteOutcome::Rejected(IdempotencyError::KeyReused);
    assert_eq!(partition.apply(Command::Write(other)), rejected);

    // A write that was in flight for longer than its window is rejected, because it may already
    // have taken effect.
    let late = WriteOutcome::Rejected(IdempotencyError::WindowExpired);
    assert_eq!(partition.at(1100).apply(count(100)), late);
    partition.sweep();
    assert_eq!((partition.state.idempotency_records, partition.rows.system.len()), (0, 0));
    let WriteOutcome::Completed { is_replay: false, .. } = partition.apply(count(1100)) else {
        panic!("expected a new write")
    };
    assert_eq!(partition.value("n").as_deref(), Some("2"));
}

#[test]
fn a_series_does_what_its_writes_would_do_one_by_one() {
    let rejected = Write { condition: Condition::Absent, ..write("n", increment(5)) };
    let series = vec![write("n", increment(1)), rejected, write("n", increment(1))];
    let (mut partition, mut other) = (Partition::default(), Partition::default());
    let each = series.iter().map(|write| other.apply(Command::Write(write.clone())));
    let each = WriteOutcome::Series(each.collect());
    assert_eq!(partition.apply(Command::Series(series)), each);
    assert_eq!(partition.value("n").as_deref(), Some("2"));
    assert!(partition.state == other.state && partition.rows == other.rows);
}

fn idempotent_increment(key: &str, hashes_long_key: bool) -> Write {
    let idempotency_key = IdempotencyKey { hashes_long_key, ..idempotency_key("a", 0).unwrap() };
    Write { idempotency_key: Some(idempotency_key.in_any_spelling()), ..write(key, increment(1)) }
}

#[test]
fn an_idempotency_record_does_not_grow_with_its_key() {
    let record_bytes = |key_bytes: usize| {
        let mut partition = Partition::default();
        partition.apply(Command::Write(idempotent_increment(&"k".repeat(key_bytes), true)));
        partition.rows.system.iter().map(|(row, value)| row.len() + value.len()).sum::<usize>()
    };

    assert_eq!(record_bytes(4096), record_bytes(33));
    assert!(record_bytes(32) <= record_bytes(33));
}

#[test]
fn a_retry_finds_its_record_whether_or_not_either_attempt_hashes_the_key() {
    let commands: [fn(Write) -> Command; 2] = [Command::Write, |write| Command::Batch(vec![write])];
    let keys = ["1", "2"].map(|end| "k".repeat(100) + end);

    for command in commands {
        for attempts in [[false, true], [true, false], [true, true]] {
            let mut partition = Partition::default();
            for key in &keys {
                for hashes_long_key in attempts {
                    partition.apply(command(idempotent_increment(key, hashes_long_key)));
                }
                assert_eq!(partition.value(key).as_deref(), Some("1"), "{attempts:?}");
            }

            partition.at(IdempotencyKey::WINDOW_MS_MAX).sweep();
            assert!(partition.rows.system.is_empty());
        }
    }
}

#[test]
fn a_series_stops_at_the_idempotency_record_limit() {
    let mut partition = Partition::default();
    let keyed = |name, received_ms| Write {
        idempotency_key: idempotency_key(name, received_ms),
        ..write("n", increment(1))
    };
    partition.at(100).apply(Command::Write(keyed("old", 100)));
    partition.state.idempotency_records = IDEMPOTENCY_RECORDS_MAX;
    // The second write would free a slot for itself, because its idempotency key has an expired
    // record.
    let series = vec![keyed("new", 2000), keyed("old", 2000)];
    let full = WriteOutcome::Rejected(IdempotencyError::Full);
    let outcome = partition.at(2000).apply(Command::Series(series));
    assert_eq!(outcome, WriteOutcome::Series(vec![full.clone(), full]));
    assert_eq!(partition.value("n").as_deref(), Some("1"));
}

#[test]
fn a_failed_condition_is_also_stored_for_retries() {
    let mut partition = Partition::default();
    let mut create = Write {
        idempotency_key: idempotency_key("c", 0),
        ..write("k", put("1", Lifetime::Unlimited))
    };
    create.condition = Condition::Present;
    let rejected = StoredResult::Single(WriteResult::ConditionFailed(None));
    for is_replay in [false, true] {
        let outcome = partition.apply(Command::Write(create.clone()));
        assert_eq!(outcome, WriteOutcome::Completed { stored_result: rejected.clone(), is_replay });
        partition.write("k", put("2", Lifetime::Unlimited));
    }
}

#[test]
fn a_retried_batch_changes_nothing_and_never_returns_later_values() {
    let mut partition = Partition::default();
    let batch = || {
        let mut writes = vec![write("n", increment(1)), write("other", Action::Read)];
        for (position, write) in (0..).zip(&mut writes) {
            write.idempotency_key =
                Some(IdempotencyKey { position, ..idempotency_key("b", 0).unwrap() });
        }
        Command::Batch(writes)
    };
    partition.apply(batch());
    assert_eq!(partition.state.idempotency_records, 2);
    partition.write("other", put("news", Lifetime::Unlimited));
    let WriteOutcome::Completed { stored_result: StoredResult::Batch(results), is_replay: true } =
        partition.apply(batch())
    else {
        panic!("expected a retry")
    };
    assert_eq!(results[0], WriteResult::Incremented { version: Version(1), number: 1 });
    assert_eq!(results[1], WriteResult::ReadSkipped);
    assert_eq!(partition.value("n").as_deref(), Some("1"));
    partition.at(1000).sweep();
    assert_eq!(partition.state.idempotency_records, 0);
}

#[test]
fn a_batch_is_identified_by_its_tag_and_its_reads_are_limited() {
    let mut partition = Partition::default();
    let batch = |keys: [&str; 2]| {
        let writes = keys.map(|key| Write {
            idempotency_key: idempotency_key("b", 0),
            ..write(key, increment(1))
        });
        Command::Batch(writes.into())
    };
    partition.apply(batch(["{t}a", "{t}b"]));
    let rejected = WriteOutcome::Rejected(IdempotencyError::KeyReused);
    assert_eq!(partition.apply(batch(["{t}b", "{t}a"])), rejected);

    partition.write("long", put(&"x".repeat(1 << 20), Lifetime::Unlimited));
    let mut writes = vec![write("long", Action::Read); 40];
    writes.push(write("n", increment(1)));
    let outcome = partition.apply(Command::Batch(writes));
    let WriteOutcome::Completed { stored_result: StoredResult::Batch(results), .. } = outcome
    else {
        panic!("expected a successful batch")
    };
    let read = results.iter().filter(|result| matches!(result, WriteResult::Read(_))).count();
    assert_eq!((read, &results[39]), (15, &WriteResult::ReadSkipped));
    assert_eq!(partition.value("n").as_deref(), Some("1"));
}

#[test]
fn a_batch_and_a_write_to_its_tag_may_share_an_idempotency_key() {
    let mut partition = Partition::default();
    let batch = |key: &str, position| {
        let idempotency_key = idempotency_key("b", 0)
            .map(|idempotency_key| IdempotencyKey { position, ..idempotency_key });
        Command::Batch(vec![Write { idempotency_key, ..write(key, increment(1)) }])
    };
    let single = |key: &str| {
        Command::Write(Write {
            idempotency_key: idempotency_key("b", 0),
            ..write(key, increment(1))
        })
    };
    let is_replay = |outcome| match outcome {
        WriteOutcome::Completed { is_replay, .. } => is_replay,
        other => panic!("{other:?}"),
    };
    for (command, repeated) in [
        (single("t"), false),
        (batch("{t}n", IdempotencyKey::WHOLE_BATCH), false),
        (single("t"), true),
        (batch("{t}n", IdempotencyKey::WHOLE_BATCH), true),
        // The first attempt or the retry goes through a node that is not upgraded.
        (batch("{t}n", 0), true),
        (batch("{u}n", 0), false),
        (batch("{u}n", IdempotencyKey::WHOLE_BATCH), true),
    ] {
        assert_eq!(is_replay(partition.apply(command.clone())), repeated, "{command:?}");
    }
    assert_eq!(partition.value("t").as_deref(), Some("1"));
    assert_eq!(partition.value("{t}n").as_deref(), Some("1"));
}

#[test]
fn quotes_around_an_idempotency_key_are_ignored_across_the_upgrade() {
    let command = |name: &str, is_upgraded: bool, is_batch: bool| {
        let idempotency_key =
            idempotency_key(name, 0).map(|it| if is_upgraded { it.in_any_spelling() } else { it });
        let write = Write { idempotency_key, ..write("n", increment(1)) };
        if is_batch { Command::Batch(vec![write]) } else { Command::Write(write) }
    };
    let (plain, quoted) = ("a", "\"a\"");
    for is_batch in [false, true] {
        for (first, retry) in [
            ((quoted, true), (plain, true)),
            ((plain, true), (quoted, true)),
            ((quoted, false), (quoted, true)),
            ((quoted, false), (plain, true)),
            ((quoted, true), (quoted, false)),
            ((plain, true), (plain, false)),
        ] {
            let mut partition = Partition::default();
            for (name, is_upgraded) in [first, retry] {
                let command = command(name, is_upgraded, is_batch);
                assert_eq!(command.since() == crate::Level::UNQUOTED_IDEMPOTENCY_KEYS, is_upgraded);
                partition.apply(command);
            }
            assert_eq!(partition.value("n").as_deref(), Some("1"), "{first:?} {retry:?}");
        }
    }
}

#[test]
fn a_retried_batch_has_the_same_read_limit() {
    let mut partition = Partition::default();
    partition.write("long", put(&"x".repeat(1 << 20), Lifetime::Unlimited));
    let idempotency_key = idempotency_key("b", 0).map(IdempotencyKey::for_batch);
    let reads = vec![Write { idempotency_key, ..write("long", Action::Read) }; 40];
    for repeated in [false, true] {
        let outcome = partition.apply(Command::Batch(reads.clone()));
        let WriteOutcome::Completed { stored_result: StoredResult::Batch(results), is_replay } =
            outcome
        else {
            panic!("expected a successful batch")
        };
        let read = results.iter().filter(|result| matches!(result, WriteResult::Read(_))).count();
        assert_eq!((read, is_replay), (15, repeated));
    }
}

#[test]
fn a_retried_batch_stops_reading_when_changed_values_exceed_the_limit() {
    let mut partition = Partition::default();
    for key in ["grows", "stays"] {
        partition.write(key, put(&"x".repeat(8 << 10), Lifetime::Unlimited));
    }

    let idempotency_key = idempotency_key("b", 0).map(IdempotencyKey::for_batch);
    let read = |key| Write { idempotency_key: idempotency_key.clone(), ..write(key, Action::Read) };
    let reads = [vec![read("stays")], vec![read("grows"); 40], vec![read("stays")]].concat();
    partition.apply(Command::Batch(reads.clone()));

    partition.write("grows", put(&"x".repeat(1 << 20), Lifetime::Unlimited));
    let outcome = partition.apply(Command::Batch(reads));

    let WriteOutcome::Completed { stored_result: StoredResult::Batch(results), is_replay: true } =
        outcome
    else {
        panic!("expected a replayed batch")
    };
    assert_matches!(results.first(), Some(WriteResult::Read(Some(_))));
    assert_matches!(results.last(), Some(WriteResult::ReadOmitted(_)));
}

#[test]
fn a_write_with_a_different_condition_is_not_a_retry() {
    let mut partition = Partition::default();
    let keyed = |condition| {
        Command::Write(Write {
            idempotency_key: idempotency_key("c", 0),
            condition,
            ..write("n", increment(1))
        })
    };
    partition.apply(keyed(Condition::Absent));
    let rejected = WriteOutcome::Rejected(IdempotencyError::KeyReused);
    assert_eq!(partition.apply(keyed(Condition::Present)), rejected);
}

#[test]
fn a_reused_idempotency_key_does_not_expire_with_its_first_write() {
    let mut partition = Partition::default();
    let count = |received_ms| {
        Command::Write(Write {
            idempotency_key: idempotency_key("c", received_ms),
            ..write("n", increment(1))
        })
    };
    partition.apply(count(0));
    let (due, _) = partition.rows.expired(0, 1000, 10);
    partition.at(1000).apply(count(1000));
    partition.apply(Command::Expire { due });
    partition.apply(count(1000));
    assert_eq!(partition.value("n").as_deref(), Some("2"));
}

fn any_lifetime() -> impl Strategy<Value = Lifetime> {
    prop_oneof![
        Just(Lifetime::Unlimited),
        Just(Lifetime::Kept),
        (1..50_u64).prop_map(Lifetime::Millis)
    ]
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        (0..9_u8, any_lifetime()).prop_map(|(value, lifetime)| put(&value.to_string(), lifetime)),
        Just(Action::Delete),
        Just(Action::DeleteIfPresent),
        (any_lifetime()).prop_map(|lifetime| Action::Increment { by: 1, lifetime }),
        any_lifetime().prop_map(|lifetime| Action::Touch { lifetime }),
        Just(Action::Append {
            value: Bytes::from_static(b"1"),
            content_type: None,
            value_bytes_max: 4
        }),
        Just(Action::Read),
    ]
}

pub(super) fn any_write() -> impl Strategy<Value = Write> {
    let condition = prop_oneof![
        3 => Just(Condition::Always),
        1 => Just(Condition::Absent),
        1 => Just(Condition::Present)
    ];
    let idempotency_key = proptest::option::of(
        (0..3_u8).prop_map(|name| idempotency_key(&name.to_string(), 0).unwrap()),
    );
    (0..4_u8, any_action(), condition, idempotency_key).prop_map(
        |(key, action, condition, idempotency_key)| Write {
            condition,
            idempotency_key,
            ..write(&key.to_string(), action)
        },
    )
}

proptest! {
    /// After any writes, the expiry index is exact, and it is empty once everything has expired.
    #[test]
    fn every_expiring_row_is_indexed_and_eventually_removed(
        batches in proptest::collection::vec(
            (0..20_u64, proptest::collection::vec(any_write(), 1..4), any::<bool>()), 1..40)
    ) {
        let mut partition = Partition::default();
        let mut now = 0;
        for (millis, writes, together) in batches {
            now += millis;
            partition.at(now);
            match together {
                true => { partition.apply(Command::Batch(writes)); }
                false => for write in writes { partition.apply(Command::Write(write)); },
            }
            if millis == 7 {
                partition.sweep();
            }
        }
        partition.at(now + 5000).sweep();
        prop_assert_eq!((partition.state.expiring, partition.state.idempotency_records), (0, 0));
        prop_assert!(partition.rows.system.is_empty());
    }
}

#[test]
fn a_bounded_increment_changes_nothing_unless_its_result_is_in_range() {
    use crate::partition::{Bound, Bounds};

    let within = |by, min, max| Action::increment(by, Lifetime::Unlimited, Bounds { min, max });
    let crossed = |version, number, bound| WriteResult::OutOfBounds { version, number, bound };
    let mut partition = Partition::default();

    assert_eq!(partition.write("n", within(-1, Some(0), None)), crossed(None, 0, Bound::Min(0)));
    let three = WriteResult::Incremented { version: Version(1), number: 3 };
    assert_eq!(partition.write("n", within(3, Some(3), Some(3))), three);

    let version = Some(Version(1));
    assert_eq!(partition.write("n", within(1, None, Some(3))), crossed(version, 3, Bound::Max(3)));
    // Moving toward the range is not enough.
    assert_eq!(partition.write("n", within(1, Some(5), None)), crossed(version, 3, Bound::Min(5)));

    let largest = Bound::Max(i64::MAX);
    assert_eq!(
        partition.write("n", within(i64::MAX, None, Some(i64::MAX))),
        crossed(version, 3, largest)
    );
    assert_eq!(
        partition.write("n", within(i64::MAX, Some(0), None)),
        WriteResult::Overflow(Version(1))
    );
}

#[test]
fn a_record_outlasts_every_stamp_that_has_used_it() {
    let attempt = |valid_until_ms| {
        let key = idempotency_key("a", 0).unwrap();
        let idempotency_key = Some(IdempotencyKey { valid_until_ms: Some(valid_until_ms), ..key });
        Command::Write(Write { idempotency_key, ..write("n", increment(1)) })
    };
    let mut partition = Partition::default();

    // Each stamp lasts longer than the record's window of a second.
    partition.at(5000).apply(attempt(6500));
    partition.at(6499).apply(attempt(7400));
    partition.at(7399).sweep();
    let replay = partition.apply(attempt(7400));
    assert!(matches!(replay, WriteOutcome::Completed { is_replay: true, .. }), "{replay:?}");

    let late = partition.at(7400).apply(attempt(7400));
    assert_eq!(late, WriteOutcome::Rejected(IdempotencyError::WindowExpired));
    assert_eq!(partition.value("n").as_deref(), Some("1"));
}
