//! Compares transactions over any partitions with atomic batches.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::partition::Action;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn any_lifetime() -> impl Strategy<Value = Lifetime> {
    prop_oneof![
        Just(Lifetime::Unlimited),
        Just(Lifetime::Kept),
        (1..50_u64).prop_map(Lifetime::Millis),
        (START_MS..START_MS + 200).prop_map(Lifetime::Until),
    ]
}

fn any_write() -> impl Strategy<Value = Write> {
    let value = prop::sample::select(vec!["1", "7", "text", "9223372036854775807"]);
    let action = prop_oneof![
        4 => (value, any_lifetime()).prop_map(|(value, lifetime)| {
            Action::Put { value: value.into(), content_type: None, lifetime }
        }),
        2 => any_lifetime().prop_map(|lifetime| Action::Increment { by: 1, lifetime }),
        1 => any_lifetime().prop_map(|lifetime| Action::Touch { lifetime }),
        1 => Just(Action::Append { value: "1".into(), content_type: None, value_bytes_max: 4 }),
        1 => Just(Action::Delete),
        1 => Just(Action::DeleteIfPresent),
        1 => Just(Action::Check),
        3 => Just(Action::Read),
    ];
    let condition = prop_oneof![
        12 => Just(Condition::Always),
        1 => Just(Condition::Absent),
        1 => Just(Condition::Present),
    ];
    (0..KEYS.len(), action, condition)
        .prop_map(|(key, action, condition)| Write { condition, ..on(KEYS[key], action) })
}

fn execute_batch(partition: &mut Partition, writes: Vec<Write>) -> Outcome {
    let WriteOutcome::Completed { stored_result, .. } = partition.apply(Command::Batch(writes))
    else {
        panic!("nothing is locked");
    };
    match stored_result {
        StoredResult::Batch(results) => Outcome::Committed(results),
        StoredResult::BatchAborted { position, result } => {
            Outcome::Failed(Failure { position, result })
        }
        StoredResult::Single(result) => panic!("{result:?}"),
    }
}

fn unversioned(record: Record) -> Record {
    Record { version: Version::MISSING, ..record }
}

fn without_versions(mut outcome: Outcome) -> Outcome {
    let results = match &mut outcome {
        Outcome::Committed(results) => &mut results[..],
        Outcome::Failed(failure) => std::slice::from_mut(&mut failure.result),
        other => panic!("{other:?}"),
    };
    for result in results {
        if let WriteResult::Put(version)
        | WriteResult::Deleted(version)
        | WriteResult::Incremented { version, .. }
        | WriteResult::Touched(version)
        | WriteResult::ConditionFailed(Some(version))
        | WriteResult::NotANumber(version)
        | WriteResult::Overflow(version) = result
        {
            assert!(*version < Version::PROVISIONAL, "a provisional version has reached a client");
            *version = Version::MISSING;
        } else if let WriteResult::Read(Some(row)) = result {
            *row = unversioned(Record::decode(row.clone()).unwrap()).encode();
        }
    }
    outcome
}

/// Asserts that each partition has the rows, and has returned the results, of a batch of its own
/// operations. This includes versions, events and the expiry index.
fn check_parts(before: Cluster, after: &Cluster, writes: &[Write], outcome: &Outcome) {
    for (number, mut expected) in before.partitions.into_iter().enumerate() {
        if let Outcome::Committed(results) = outcome {
            let all = writes.iter().cloned().zip(results.iter().cloned());
            let (writes, results): (Vec<_>, Vec<_>) =
                all.filter(|(write, _)| partition_of(&write.key).as_usize() == number).unzip();
            assert_eq!(execute_batch(&mut expected, writes), Outcome::Committed(results));
        }
        let actual = &after.partitions[number];
        expected.state.transactions = actual.state.transactions;
        assert_eq!(*actual, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_transaction_has_the_results_the_first_error_and_the_effects_of_an_atomic_batch(
        transactions in vec((0..20_u64, vec(any_write(), 1..8)), 1..12),
        with_touches in any::<Option<bool>>(),
    ) {
        let (mut cluster, mut single) = (Cluster::new(), Partition::default());
        let mut now_ms = START_MS;
        if let Some(with_touches) = with_touches {
            for partition in &mut cluster.partitions {
                partition.apply(Command::KeepEvents { millis: 9000, with_touches, bytes_max: 0 });
            }
        }
        for (millis, writes) in transactions {
            now_ms += millis;
            for partition in cluster.partitions.iter_mut().chain([&mut single]) {
                partition.state.advance_clock(now_ms);
            }
            let before = cluster.clone();
            let outcome = cluster.execute(writes.clone());
            check_parts(before, &cluster, &writes, &outcome);
            let expected = execute_batch(&mut single, writes);
            prop_assert_eq!(without_versions(outcome), without_versions(expected));
            for key in KEYS {
                let expected = single.record(key.as_bytes()).map(unversioned);
                prop_assert_eq!(cluster.record(key).map(unversioned), expected);
            }
        }
    }
}
