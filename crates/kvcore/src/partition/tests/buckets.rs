//! Idempotency records in buckets, their scope, and the records from before the partition used buckets.

use std::assert_matches;

use bytes::Bytes;
use proptest::prelude::*;

use super::writes::write;
use crate::partition::buckets::BUCKETS_MAX;
use crate::partition::idempotency::IDEMPOTENCY_RECORDS_MAX;
use crate::partition::system::{Expiration, ExpiryTarget, bucket_end_ms};
use crate::partition::{
    Action, Command, Forecast, IdempotencyError, IdempotencyKey, Lifetime, PartitionState,
    RecordLocation, RecordMap, Recount, Write, WriteOutcome,
};
use crate::{Level, codec};

const WINDOW_MS: u64 = 1000;

#[derive(Clone, Debug, Default, PartialEq)]
struct Partition {
    state: PartitionState,
    rows: RecordMap,
}

/// What has become of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Executed,
    Replayed,
    Rejected(IdempotencyError),
}

use Attempt::{Executed, Rejected, Replayed};

impl Partition {
    fn with_buckets() -> Self {
        let mut partition = Self::default();
        partition.apply(Command::UseBuckets);
        partition
    }

    fn at(&mut self, clock_ms: u64) -> &mut Self {
        self.state.advance_clock(clock_ms);
        self
    }

    fn apply(&mut self, command: Command) -> WriteOutcome {
        self.rows.apply(&mut self.state, command)
    }

    fn attempt(&mut self, command: Command) -> Attempt {
        match self.apply(command) {
            WriteOutcome::Completed { is_replay: false, .. } => Executed,
            WriteOutcome::Completed { is_replay: true, .. } => Replayed,
            WriteOutcome::Rejected(error) => Rejected(error),
            other => panic!("{other:?}"),
        }
    }

    /// Returns a key that a node has just received.
    fn key(&self, text: &str) -> IdempotencyKey {
        let key = IdempotencyKey {
            text: text.to_owned(),
            position: 0,
            received_ms: self.state.clock_ms,
            window_ms: WINDOW_MS,
            is_packed: false,
            hashes_long_key: true,
            valid_until_ms: None,
        };
        key.in_any_spelling()
    }

    fn increment(&mut self, text: &str) -> Attempt {
        self.attempt(single("n", 1, self.key(text)))
    }

    fn batch(&mut self, keys: &[&str]) -> Attempt {
        self.attempt(batch(keys, self.key("order-1001")))
    }

    /// Removes the expired rows one by one.
    fn remove_rows(&mut self) {
        let (due, _) = self.rows.expired(0, self.state.clock_ms, usize::MAX);
        self.apply(Command::Expire { due });
    }

    /// Proposes the removal of each bucket as a whole, even if it has not ended.
    fn remove_buckets(&mut self) {
        let whole = |at_ms| Expiration { at_ms, target: ExpiryTarget::Bucket }.row();
        let due = self.ends_ms().into_iter().map(whole).collect();
        self.apply(Command::Expire { due });
    }

    fn ends_ms(&self) -> Vec<u64> {
        let mut ends_ms: Vec<_> = self.state.buckets.unwrap_or_default().ends_ms().collect();
        ends_ms.sort_unstable();
        ends_ms
    }

    fn rows_read(&self, command: &Command) -> usize {
        let mut forecast = Forecast::new(&self.state);
        forecast.add(command);
        forecast.rows.len()
    }

    fn recounted(&self) -> Self {
        let mut recount = Recount::new(self.state, |_, _| false);
        let mut rows = self.rows.clone();
        rows.system.retain(|row, value| recount.admit(true, row, value));
        Self { state: recount.finish(), rows }
    }

    fn assert_is_empty(&self) {
        assert_eq!((self.state.idempotency_records, self.ends_ms()), (0, Vec::new()));
        assert!(self.rows.system.is_empty(), "{:?}", self.rows.system);
    }
}

fn increment(key: &str, by: i64) -> Write {
    write(key, Action::Increment { by, lifetime: Lifetime::Unlimited })
}

fn single(key: &str, by: i64, idempotency_key: IdempotencyKey) -> Command {
    Command::Write(Write { idempotency_key: Some(idempotency_key), ..increment(key, by) })
}

fn batch(keys: &[&str], idempotency_key: IdempotencyKey) -> Command {
    let mut writes: Vec<_> = keys.iter().map(|key| increment(key, 1)).collect();
    writes[0].idempotency_key = Some(idempotency_key.for_batch());
    Command::Batch(writes)
}

#[test]
fn a_record_is_one_row_with_pinned_bytes() {
    let mut partition = Partition::with_buckets();
    partition.at(0x0100 - 2).attempt(single(
        "n",
        1,
        IdempotencyKey { window_ms: 1, received_ms: 0x0100, ..Partition::default().key("\"a\"") },
    ));

    let rows: Vec<&Bytes> = partition.rows.system.keys().collect();
    assert_eq!(rows, [&b"\x01\0\0\0\0\0\0\x01\0\x07\x01a\0\0\0\0\0n"[..]]);
}

#[test]
fn only_a_partition_with_buckets_needs_their_level() {
    let level_of = |partition: Partition| codec::encode(&partition.state)[0];
    let mut before = Partition::default();
    before.increment("a");

    assert!(level_of(before) <= Level::FLOOR.get());
    assert_eq!(level_of(Partition::with_buckets()), Level::IDEMPOTENCY_BUCKETS.get());
    assert_eq!(Command::UseBuckets.since(), Level::IDEMPOTENCY_BUCKETS);
}

#[test]
fn a_key_above_all_stored_keys_needs_no_lookup() {
    let mut partition = Partition::with_buckets();
    partition.increment("00000001-a");
    partition.at(WINDOW_MS + 1).increment("00000003-a");

    let rows_read = |text| {
        let delete = write("n", Action::Delete);
        let delete = Write { idempotency_key: Some(partition.key(text)), ..delete };
        partition.rows_read(&Command::Write(delete))
    };
    assert_eq!(
        ["00000004-a", "00000003-a", "00000002-a", "00000001-a"].map(rows_read),
        [0, 1, 1, 2]
    );
}

#[test]
fn a_record_ends_with_its_window_and_its_bucket_at_most_a_window_later() {
    for remove in [Partition::remove_rows, Partition::remove_buckets] {
        let mut partition = Partition::with_buckets();
        assert_eq!(partition.increment("a"), Executed);
        assert_eq!(partition.at(WINDOW_MS - 1).increment("\"a\""), Replayed);
        let reused = single("n", 2, partition.key("a"));
        assert_eq!(partition.attempt(reused), Rejected(IdempotencyError::KeyReused));

        assert_eq!(partition.at(WINDOW_MS).increment("a"), Executed);
        assert_eq!((partition.rows.system.len(), partition.ends_ms()), (1, vec![3 * WINDOW_MS]));

        assert_eq!(partition.at(2 * WINDOW_MS).increment("b"), Executed);
        remove(partition.at(3 * WINDOW_MS - 1));
        assert_eq!(partition.increment("b"), Replayed);

        remove(partition.at(3 * WINDOW_MS));
        partition.assert_is_empty();
    }
}

#[test]
fn a_replay_moves_its_record_to_a_bucket_that_outlasts_its_stamp() {
    let mut partition = Partition::with_buckets();
    let key = partition.key("a");
    let stamped =
        |until_ms| single("n", 1, IdempotencyKey { valid_until_ms: Some(until_ms), ..key.clone() });
    partition.increment("other");
    assert_eq!(partition.attempt(stamped(WINDOW_MS)), Executed);
    assert_eq!(partition.at(999).attempt(stamped(1900)), Replayed);
    assert_eq!(partition.at(1899).attempt(stamped(2800)), Replayed);

    partition.at(2799).remove_buckets();
    assert_eq!(partition.attempt(stamped(2800)), Replayed);
    assert_eq!((partition.rows.system.len(), partition.state.idempotency_records), (1, 1));
    assert_eq!(
        partition.at(2800).attempt(stamped(2800)),
        Rejected(IdempotencyError::WindowExpired)
    );
}

#[test]
fn records_that_no_bucket_can_take_are_indexed_and_keep_their_scope() {
    let mut partition = Partition::with_buckets();
    for number in 0..BUCKETS_MAX {
        let key = partition.key(&number.to_string());
        partition.attempt(single(
            "n",
            1,
            IdempotencyKey { window_ms: 10_000 << (2 * number), ..key },
        ));
    }

    for attempt in [Executed, Replayed] {
        assert_eq!(partition.increment("short"), attempt);
        assert_eq!(partition.batch(&["a/{t}/n"]), attempt);
        assert_eq!(partition.batch(&["b/{t}/n"]), attempt);
    }
    assert_eq!(partition.rows.system.len(), BUCKETS_MAX + 2 * 3);

    partition.at(u64::from(u32::MAX)).remove_rows();
    partition.assert_is_empty();
}

#[test]
fn tenants_with_one_tag_do_not_share_idempotency_keys() {
    let mut partition = Partition::with_buckets();
    let long = format!("{}/{{event1}}/seats", "c".repeat(100));
    for attempt in [Executed, Replayed] {
        for key in ["a/{event1}/seats", "b/{event1}/seats", "{event1}/seats", long.as_str()] {
            assert_eq!(partition.batch(&[key]), attempt, "{key}");
            assert_eq!(partition.attempt(single(key, 1, partition.key("order-1001"))), attempt);
        }
    }

    let reused = Rejected(IdempotencyError::KeyReused);
    assert_eq!(partition.batch(&["a/{event1}/orders"]), reused);
    assert_eq!(partition.batch(&["z/{event1}/seats", "a/{event1}/orders"]), reused);
}

#[test]
fn earlier_records_are_replayed_only_to_their_own_requests_and_then_removed() {
    let mut partition = Partition::default();
    assert_eq!((partition.increment("a"), partition.batch(&["a/{t}/n"])), (Executed, Executed));
    assert_eq!(partition.batch(&["b/{t}/n"]), Rejected(IdempotencyError::KeyReused));

    partition.apply(Command::UseBuckets);
    assert_eq!(partition.batch(&["b/{t}/n"]), Executed);
    assert_eq!(partition.increment("a"), Replayed);
    assert_eq!(["a/{t}/n", "b/{t}/n"].map(|key| partition.batch(&[key])), [Replayed; 2]);

    partition.at(2 * WINDOW_MS).remove_rows();
    partition.assert_is_empty();
}

#[test]
fn a_location_has_the_row_of_its_record_in_either_form() {
    let key = Bytes::from("a/{t}/n");
    for mut partition in [Partition::default(), Partition::with_buckets()] {
        partition.batch(&["a/{t}/n"]);
        partition.apply(Command::UseBuckets);

        let idempotency_key = partition.key("order-1001").for_batch();
        let location = RecordLocation::of_batch(&key, idempotency_key, Level::IDEMPOTENCY_BUCKETS);
        let rows = location.rows(&partition.state);
        assert!(rows.iter().any(|row| partition.rows.system.contains_key(row)), "{rows:?}");
    }
}

#[test]
fn buckets_hold_two_windows_of_writes_at_the_limit() {
    let mut partition = Partition::with_buckets();
    let weight = 2 * IDEMPOTENCY_RECORDS_MAX - 2;
    assert!(partition.state.buckets.as_mut().unwrap().add_to(2 * WINDOW_MS, b"", weight));
    partition.state.idempotency_records = weight;

    assert_eq!(partition.increment("a"), Executed);
    assert_eq!(partition.increment("b"), Rejected(IdempotencyError::Full));
    assert_eq!(partition.increment("a"), Replayed);
    assert_eq!(partition.at(2 * WINDOW_MS).increment("b"), Executed);
}

#[test]
fn a_discard_forgets_only_the_lost_records_of_a_bucket() {
    let mut partition = Partition::with_buckets();
    assert_eq!(["a", "b", "c"].map(|text| partition.increment(text)), [Executed; 3]);
    assert_matches!(partition.rows.system.pop_first(), Some((row, _)) if bucket_end_ms(&row).is_some());

    let mut partition = partition.recounted();
    assert_eq!(
        ["c", "b", "a"].map(|text| partition.increment(text)),
        [Replayed, Replayed, Executed]
    );

    partition.at(2 * WINDOW_MS).remove_rows();
    partition.assert_is_empty();
}

proptest! {
    /// Windows, stamps and removals vary, and the partition begins to use buckets at any point.
    #[test]
    fn every_attempt_has_the_outcome_that_it_has_without_buckets(
        steps in proptest::collection::vec(
            (0..300_u64, 0..12_u8, 1..3_i64, 0..14_u32, proptest::option::of(0..3000_u64), 0..8_u8),
            1..120,
        ),
        first_with_buckets in 0..20_usize,
    ) {
        let mut indexed = Partition::default();
        let mut partition = Partition::default();
        for (number, (millis, name, by, window_bits, lifetime_ms, removal)) in steps.into_iter().enumerate() {
            if number == first_with_buckets {
                partition.apply(Command::UseBuckets);
            }
            let clock_ms = partition.state.clock_ms + millis;
            indexed.at(clock_ms);
            partition.at(clock_ms);
            match removal {
                0 => partition.remove_rows(),
                1 => partition.remove_buckets(),
                _ => {}
            }

            let key = IdempotencyKey {
                window_ms: 1 << window_bits,
                valid_until_ms: lifetime_ms.map(|millis| clock_ms + millis),
                ..partition.key(&name.to_string())
            };
            let command = single("n", by, key);
            prop_assert_eq!(partition.apply(command.clone()), indexed.apply(command));

            let recounted = partition.recounted();
            prop_assert_eq!(recounted.state.idempotency_records, partition.state.idempotency_records);
            prop_assert_eq!(recounted.ends_ms(), partition.ends_ms());
        }

        partition.at(u64::from(u32::MAX)).remove_rows();
        partition.assert_is_empty();
    }
}
