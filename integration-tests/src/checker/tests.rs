//! Tests of the checker on short valid and invalid histories.

use super::*;

/// Builds the history of one key. `then` adds an operation after the previous one has returned, and
/// `during` takes explicit times.
#[derive(Default)]
struct History {
    operations: Vec<Operation>,
    now: i64,
}

impl History {
    fn then(mut self, call: Call, outcome: Outcome) -> Self {
        let called = self.now + 10;
        self.now += 20;
        self.push(call, outcome, called, called + 10)
    }

    fn during(self, called: i64, returned: i64, call: Call, outcome: Outcome) -> Self {
        self.push(call, outcome, called, returned)
    }

    fn push(mut self, call: Call, outcome: Outcome, called: i64, returned: i64) -> Self {
        let client = u32::try_from(self.operations.len()).expect("the history is short");
        let key = "k".to_owned();
        self.operations.push(Operation { client, node: 0, key, call, outcome, called, returned });
        self
    }

    fn check(&self) -> anyhow::Result<Verdict> {
        let mut verdict = Verdict::default();
        check_key(&self.operations.iter().collect::<Vec<_>>(), &mut verdict)?;
        Ok(verdict)
    }

    fn assert_valid(self) {
        if let Err(error) = self.check() {
            panic!("a valid history was rejected: {error:#}\n{:#?}", self.operations);
        }
    }

    fn assert_invalid(self, reason: &str) {
        match self.check() {
            Ok(verdict) => panic!("an invalid history was accepted ({reason}): {verdict:?}"),
            Err(error) => assert!(
                error.to_string().contains(reason),
                "expected a rejection with {reason:?}, got: {error:#}"
            ),
        }
    }
}

const NO_ORDER: &str = "no order";

fn found(value: u64, version: u64) -> Outcome {
    Outcome::Found { value, version }
}

fn swap(version: u64, value: u64) -> Call {
    Call::Swap { version, value }
}

#[test]
fn a_sequential_history_is_valid() {
    History::default()
        .then(Call::Get, Outcome::Absent)
        .then(Call::Put(1), Outcome::Written(5))
        .then(Call::Get, found(1, 5))
        .then(Call::Create(2), Outcome::Refused(Some(5)))
        .then(swap(5, 3), Outcome::Written(8))
        .then(swap(5, 4), Outcome::Refused(Some(8)))
        .then(Call::DeleteIf(5), Outcome::Refused(Some(8)))
        .then(Call::DeleteIf(8), Outcome::Deleted)
        .then(Call::Get, Outcome::Absent)
        .then(swap(8, 5), Outcome::Refused(None))
        .then(Call::DeleteIf(8), Outcome::Refused(None))
        .then(Call::Delete, Outcome::Deleted)
        .then(Call::Create(6), Outcome::Written(9))
        .assert_valid();
}

#[test]
fn a_stale_read_is_invalid() {
    History::default()
        .then(Call::Put(1), Outcome::Written(1))
        .then(Call::Put(2), Outcome::Written(2))
        .then(Call::Get, found(1, 1))
        .assert_invalid("after version 2 was known");
}

#[test]
fn a_read_concurrent_with_a_write_may_see_either_value() {
    for seen in [found(1, 1), found(2, 2)] {
        History::default()
            .during(0, 10, Call::Put(1), Outcome::Written(1))
            .during(20, 60, Call::Put(2), Outcome::Written(2))
            .during(30, 40, Call::Get, seen)
            .assert_valid();
    }
}

#[test]
fn two_reads_during_one_write_may_not_disagree_on_the_order() {
    History::default()
        .during(0, 10, Call::Put(1), Outcome::Written(1))
        .during(20, 90, Call::Put(2), Outcome::Written(2))
        .during(30, 40, Call::Get, found(2, 2))
        .during(50, 60, Call::Get, found(1, 1))
        .assert_invalid("after version 2 was known");
}

#[test]
fn a_lost_acknowledged_write_is_invalid() {
    History::default()
        .then(Call::Put(1), Outcome::Written(1))
        .then(Call::Get, Outcome::Absent)
        .assert_invalid(NO_ORDER);
}

#[test]
fn a_deleted_key_that_reappears_is_invalid() {
    History::default()
        .then(Call::Put(1), Outcome::Written(1))
        .then(Call::Delete, Outcome::Deleted)
        .then(Call::Get, found(1, 1))
        .assert_invalid(NO_ORDER);
}

#[test]
fn a_version_that_decreases_or_repeats_is_invalid() {
    History::default()
        .then(Call::Put(1), Outcome::Written(4))
        .then(Call::Delete, Outcome::Deleted)
        .then(Call::Put(2), Outcome::Written(3))
        .assert_invalid("after version 4 was known");
    History::default()
        .then(Call::Put(1), Outcome::Written(4))
        .then(Call::Put(2), Outcome::Written(4))
        .assert_invalid("version 4 belongs to");
}

#[test]
fn two_successful_writes_conditional_on_one_version_are_invalid() {
    History::default()
        .during(0, 10, Call::Put(1), Outcome::Written(1))
        .during(20, 50, swap(1, 2), Outcome::Written(2))
        .during(20, 50, swap(1, 3), Outcome::Written(3))
        .assert_invalid(NO_ORDER);
    History::default()
        .during(20, 50, Call::Create(2), Outcome::Written(2))
        .during(20, 50, Call::Create(3), Outcome::Written(3))
        .assert_invalid(NO_ORDER);
}

#[test]
fn the_result_of_a_condition_must_match_the_state() {
    History::default()
        .then(Call::Put(1), Outcome::Written(1))
        .then(Call::Create(2), Outcome::Written(2))
        .assert_invalid(NO_ORDER);
    History::default()
        .then(Call::Put(1), Outcome::Written(1))
        .then(swap(1, 2), Outcome::Refused(Some(1)))
        .assert_invalid(NO_ORDER);
    History::default()
        .then(Call::Put(1), Outcome::Written(1))
        .then(swap(9, 2), Outcome::Refused(None))
        .assert_invalid(NO_ORDER);
}

#[test]
fn an_unknown_write_may_take_effect_late_or_never() {
    let start = || {
        History::default()
            .then(Call::Put(1), Outcome::Written(1))
            .then(Call::Put(2), Outcome::Unknown)
            .then(Call::Get, found(1, 1))
    };
    start().assert_valid();
    start().then(Call::Get, found(2, 2)).assert_valid();
    start().then(Call::Put(3), Outcome::Written(2)).then(Call::Get, found(2, 3)).assert_valid();
    start().then(Call::Delete, Outcome::Deleted).then(Call::Get, found(2, 3)).assert_valid();
}

#[test]
fn an_unknown_write_takes_effect_at_most_once() {
    History::default()
        .then(Call::Put(2), Outcome::Unknown)
        .then(Call::Get, found(2, 1))
        .then(Call::Put(3), Outcome::Written(2))
        .then(Call::Get, found(2, 1))
        .assert_invalid("after version 2 was known");
    History::default()
        .then(Call::Put(2), Outcome::Unknown)
        .then(Call::Get, found(2, 1))
        .then(Call::Put(3), Outcome::Written(2))
        .then(Call::Get, found(2, 3))
        .assert_invalid("2 has version 3 and version 1");
}

#[test]
fn an_unknown_conditional_write_takes_effect_only_if_its_condition_holds() {
    let start = || History::default().then(Call::Put(1), Outcome::Written(1));
    start().then(swap(1, 2), Outcome::Unknown).then(Call::Get, found(1, 1)).assert_valid();
    start().then(swap(1, 2), Outcome::Unknown).then(Call::Get, found(2, 2)).assert_valid();
    start()
        .then(Call::Create(2), Outcome::Unknown)
        .then(Call::Get, found(2, 2))
        .assert_invalid(NO_ORDER);
    start()
        .then(Call::DeleteIf(1), Outcome::Unknown)
        .then(Call::Get, Outcome::Absent)
        .assert_valid();
    start()
        .then(Call::DeleteIf(7), Outcome::Unknown)
        .then(Call::Get, Outcome::Absent)
        .assert_invalid(NO_ORDER);
}

#[test]
fn a_version_seen_only_in_a_rejection_can_belong_to_an_unknown_write() {
    let start = || {
        History::default()
            .then(Call::Put(1), Outcome::Written(1))
            .then(Call::Put(2), Outcome::Unknown)
            .then(swap(1, 3), Outcome::Refused(Some(2)))
    };
    start().assert_valid();
    start().then(Call::Get, found(1, 1)).assert_invalid("after version 2 was known");
    start().then(Call::Create(4), Outcome::Refused(Some(3))).assert_invalid(NO_ORDER);
}

#[test]
fn a_value_expires_after_its_ttl_and_not_before() {
    const SECOND: i64 = 1_000_000_000;
    let start = || {
        let call = Call::PutFor { value: 1, ttl_ms: 2000 };
        History::default().during(0, 10, call, Outcome::Written(1))
    };
    let (early, late) = ((SECOND, SECOND + 10), (3 * SECOND, 3 * SECOND + 10));
    start()
        .during(early.0, early.1, Call::Get, found(1, 1))
        .during(late.0, late.1, Call::Get, Outcome::Absent)
        .assert_valid();
    start().during(early.0, early.1, Call::Get, Outcome::Absent).assert_invalid(NO_ORDER);
    start().during(late.0, late.1, Call::Get, found(1, 1)).assert_invalid(NO_ORDER);
    // The expiry does not remove a later value, and an expired value does not reappear.
    start()
        .during(early.0, early.1, Call::Put(2), Outcome::Written(2))
        .during(late.0, late.1, Call::Get, found(2, 2))
        .assert_valid();
    start()
        .during(2 * SECOND, 2 * SECOND + 10, Call::Get, Outcome::Absent)
        .during(2 * SECOND + 20, 2 * SECOND + 30, Call::Get, found(1, 1))
        .assert_invalid(NO_ORDER);
}

#[test]
fn a_rejected_or_unwritten_value_must_not_be_read() {
    History::default()
        .then(Call::Put(2), Outcome::NotApplied)
        .then(Call::Get, found(2, 1))
        .assert_invalid("answered with NotApplied");
    History::default()
        .then(Call::Put(1), Outcome::Written(1))
        .then(Call::Create(2), Outcome::Refused(Some(1)))
        .then(Call::Get, found(2, 2))
        .assert_invalid("answered with Refused");
    History::default().then(Call::Get, found(7, 1)).assert_invalid("never written");
}

#[test]
fn outcomes_without_versions_are_checked_against_outcomes_with_versions() {
    let start = || History::default().then(Call::Put(1), Outcome::Stored);
    start()
        .then(Call::Get, Outcome::Holds(1))
        .then(Call::Get, found(1, 4))
        .then(Call::Create(2), Outcome::Exists)
        .then(Call::Put(3), Outcome::Written(5))
        .then(Call::Get, Outcome::Holds(3))
        .assert_valid();
    start()
        .then(Call::Put(2), Outcome::Written(5))
        .then(Call::Get, Outcome::Holds(1))
        .assert_invalid(NO_ORDER);
    start().then(Call::Create(2), Outcome::Stored).assert_invalid(NO_ORDER);
    start()
        .then(Call::Delete, Outcome::Deleted)
        .then(Call::Create(2), Outcome::Exists)
        .assert_invalid(NO_ORDER);
    // No client observed the value, only that the key exists.
    History::default()
        .then(Call::Put(1), Outcome::Unknown)
        .then(Call::Create(2), Outcome::Exists)
        .assert_valid();
}

#[test]
fn more_operations_than_can_be_searched_are_rejected() {
    let mut history = History::default();
    for _ in 0..=OPERATIONS_PER_KEY_MAX {
        history = history.then(Call::Get, Outcome::Absent);
    }
    history.assert_invalid("cannot be searched");
}

#[test]
fn a_violation_is_saved_with_a_visualization() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let history =
        History::default().then(Call::Put(1), Outcome::Written(1)).then(Call::Get, Outcome::Absent);
    check(&history.operations, directory.path()).expect_err("the history is invalid");
    assert!(directory.path().join("violation-k.json").is_file());
    assert!(directory.path().join("violation-k.html").is_file());
    Ok(())
}

#[test]
fn long_histories_with_many_unknown_outcomes_are_searched_fast() -> anyhow::Result<()> {
    let mut history = History::default();
    let mut version = 0;
    for round in 0..95_u64 {
        version += 1;
        history = history
            .then(Call::Put(round * 10), Outcome::Written(version))
            .then(Call::Put(round * 10 + 1), Outcome::Unknown)
            .then(Call::Get, found(round * 10, version));
        if round % 3 == 0 {
            version += 1;
            history = history.then(Call::Get, found(round * 10 + 1, version));
        }
    }
    history.operations.truncate(OPERATIONS_PER_KEY_MAX);
    let started = std::time::Instant::now();
    let verdict = history.check()?;
    assert!(verdict.unknown > 60 && verdict.unknown_seen > 20, "{verdict:?}");
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    Ok(())
}

/// This happens when a partition has no leader for a while: none of the writes of that period is
/// observed.
#[test]
fn many_concurrent_unknown_writes_are_searched_fast() {
    let mut history = History::default().then(Call::Put(1), Outcome::Written(1));
    for value in (100..140).step_by(4) {
        let short = Call::PutFor { value: value + 3, ttl_ms: 1 };
        history = history
            .then(Call::Put(value), Outcome::Unknown)
            .then(Call::Create(value + 1), Outcome::Unknown)
            .then(swap(1, value + 2), Outcome::Unknown);
        if value < 108 {
            history = history.then(short, Outcome::Unknown).then(Call::Delete, Outcome::Unknown);
        }
    }
    let started = std::time::Instant::now();
    history.then(Call::Get, found(1, 1)).then(Call::Get, Outcome::Absent).assert_valid();
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

/// This happens when many reads wait for a paused node, among writes without a response.
#[test]
fn many_concurrent_equal_reads_are_searched_fast() {
    let mut history = History::default()
        .during(0, 10, Call::Put(1), Outcome::Written(1))
        .during(20, 30, Call::Delete, Outcome::Deleted)
        .during(40, 50, Call::Create(2), Outcome::Unknown)
        .during(60, 70, Call::Put(3), Outcome::Unknown)
        .during(80, 90, Call::Delete, Outcome::Unknown)
        .during(100, 200, Call::Create(4), Outcome::Refused(Some(3)))
        .during(101, 201, Call::Put(5), Outcome::Written(6));
    for read in 0..24 {
        history = history.during(110 + read, 150 + read, Call::Get, Outcome::Absent);
    }
    let started = std::time::Instant::now();
    history.during(210, 220, Call::Get, found(5, 6)).assert_valid();
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

#[test]
fn reads_are_not_merged_over_a_change_that_lies_between_them() {
    let start = || {
        History::default()
            .during(0, 10, Call::Put(1), Outcome::Written(1))
            .during(20, 60, Call::Get, found(1, 1))
            .during(30, 40, Call::Put(2), Outcome::Written(2))
    };
    start().during(50, 70, Call::Get, found(2, 2)).assert_valid();
    start().during(50, 70, Call::Get, found(1, 1)).assert_invalid("after version 2 was known");
    // The reads overlap and have the same result, but the key was written and deleted between them.
    History::default()
        .during(0, 100, Call::Get, Outcome::Absent)
        .during(10, 20, Call::Put(1), Outcome::Written(1))
        .during(30, 40, Call::Delete, Outcome::Deleted)
        .during(50, 110, Call::Get, Outcome::Absent)
        .assert_valid();
}

/// This happens when a key is unreachable for a long time, and one write of that period arrives
/// late.
#[test]
fn one_late_write_is_found_among_many_unknown_writes() {
    let add_unknown_put =
        |history: History, value| history.then(Call::Put(value), Outcome::Unknown);
    (1..30)
        .fold(History::default(), add_unknown_put)
        .then(Call::Get, found(1, 1))
        .then(Call::DeleteIf(1), Outcome::Refused(Some(2)))
        .assert_valid();
    (1..9)
        .fold(History::default(), add_unknown_put)
        .then(Call::Get, found(1, 1))
        .then(Call::Get, Outcome::Absent)
        .assert_invalid("no order of the operations");
}
