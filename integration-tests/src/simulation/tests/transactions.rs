//! Bugs of other systems' transactions, translated into our commands. A scenario that one of our
//! deliberate bugs breaks is also run with that bug.

mod confirmed_reads;
mod contention;
mod list_reads;
mod pipelines;
mod routing;
mod script;
mod seeds;

use std::assert_matches;

use kvcore::Faults;
use kvcore::partition::{Action, Condition, Lifetime, StoredResult, WriteResult};
use kvcore::transaction::Outcome;
use kvcore::transaction::serve::expires_ms;

use self::script::{
    HOME, Script, append, check, is_commit, is_cut, is_hold, is_prepare, is_resolve, is_snapshot,
    noticed, operation, put, put_for, read, values,
};
use super::test_cluster::{FOREVER, SHORT_DELAY, group};
use crate::simulation::Violation;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::transactions::{CallFault, Operation};

type TestResult = Result<(), Violation>;

// https://github.com/tikv/tikv/issues/12615
fn duplicate_prepare(faults: Faults) -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(faults);
    script.inject(0, is_prepare, CallFault::Duplicate(300 * MILLIS));
    script.commit(vec![append(&a, "x"), append(&home, "x")])?;
    script
        .wait_until("the duplicate's intent", |world| world.oracle.transactions.intents() == 1)?;
    assert_eq!(script.get(&a)?, "x");
    assert_eq!(script.world().counters.locks_recovered_as_committed, 1);
    script.finish()
}

#[test]
fn a_duplicate_prepare_after_the_resolve_is_not_applied() -> TestResult {
    duplicate_prepare(Faults::NONE)
}

#[test]
fn an_intent_that_is_applied_whatever_its_ticket_is_noticed() {
    let result = duplicate_prepare(Faults { tickets_ignored: true, ..Faults::NONE });
    noticed(result, "I16", "applies an uncommitted intent");
}

// https://github.com/tikv/tikv/issues/7364
fn late_commit(faults: Faults) -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(faults);
    script.inject(HOME, is_commit, CallFault::Delay(12 * SECONDS));
    script.commit(vec![append(&a, "x"), append(&home, "x")])?;
    script.world().run_for(9 * SECONDS)?;
    assert_eq!(script.decisions(), 0, "the abort is forgotten before the commit arrives");
    script.world().run_for(3 * SECONDS)?;
    assert_eq!([script.get(&a)?, script.get(&home)?], ["x", "x"]);
    script.finish()
}

#[test]
fn a_commit_that_arrives_after_its_abort_was_forgotten_is_rejected() -> TestResult {
    late_commit(Faults::NONE)
}

#[test]
fn a_commit_below_the_floor_is_noticed() {
    let result = late_commit(Faults { floor_ignored: true, ..Faults::NONE });
    noticed(result, "I16", "both committed and aborted");
}

// https://github.com/tikv/tikv/issues/12109
fn follower_read_during_leader_change(faults: Faults) -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(faults);
    script.inject(0, is_resolve, CallFault::LoseRequest);
    let request = script.send(vec![put(&a, "new"), put(&home, "new")]);
    script.await_commit_point(request)?;
    let (leader, successor) = (script.cluster.leader(), script.cluster.followers()[0]);
    script.cluster.transfer(leader, successor);
    let mut reads = Vec::new();
    for _ in 0..10 {
        reads.extend((0..3).map(|node| script.send_to(node, Operation::FollowerGet(a.clone()))));
        script.world().run_for(2 * MILLIS)?;
    }
    script.world().run_for(SHORT_DELAY)?;
    assert_eq!(script.cluster.leader(), successor);
    for read in reads {
        assert_eq!(values(&script.outcome(read)?), ["new"]);
    }
    script.finish()
}

#[test]
fn a_follower_read_during_a_leader_change_waits_for_the_lock() -> TestResult {
    follower_read_during_leader_change(Faults::NONE)
}

#[test]
fn a_read_that_ignores_a_lock_is_noticed() {
    let result = follower_read_during_leader_change(Faults { locks_ignored: true, ..Faults::NONE });
    noticed(result, "I17", "FollowerGet");
}

// https://github.com/tikv/client-rust/issues/545
#[test]
fn a_failed_prepare_releases_the_locks_that_slower_prepares_take() -> TestResult {
    let (mut script, [a, b, c, home]) = Script::start(Faults::NONE);
    script.inject(1, is_prepare, CallFault::Delay(300 * MILLIS));
    let writes = vec![check(&a, Condition::Present), put(&b, "x"), put(&c, "x"), put(&home, "x")];
    let request = script.send(writes);
    assert_matches!(script.outcome(request)?, Outcome::Failed(failure) if failure.position == 0);
    for wait in [SHORT_DELAY, 400 * MILLIS] {
        script.world().run_for(wait)?;
        assert_eq!(script.world().oracle.transactions.intents(), 0);
    }
    assert_eq!([script.get(&b)?, script.get(&c)?, script.get(&home)?], ["", "", ""]);
    script.finish()
}

// https://github.com/cockroachdb/cockroach/issues/103817
#[test]
fn a_commit_whose_response_is_lost_is_reported_as_committed() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    script.inject(HOME, is_commit, CallFault::LoseResponse);
    let outcome = script.commit(vec![append(&a, "x"), append(&home, "y"), read(&home)])?;
    assert_eq!(values(&outcome), ["y"]);
    assert_eq!(script.world().counters.commits_lost, 1);
    assert_eq!([script.get(&a)?, script.get(&home)?], ["x", "y"]);
    script.finish()
}

// https://github.com/cockroachdb/cockroach/issues/37866
#[test]
fn a_coordinator_that_recovery_and_cleanup_overtake_reports_an_unknown_outcome() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    script.inject(HOME, is_commit, CallFault::LoseResponse);
    let request = script.send(vec![append(&a, "x"), append(&home, "x")]);
    script.await_commit_point(request)?;
    let coordinator = script.coordinator;
    script.world().pause(coordinator, 48 * SECONDS, false);
    script.world().run_for(47 * SECONDS)?;
    assert_eq!((script.world().oracle.transactions.intents(), script.decisions()), (0, 0));
    assert_eq!(script.outcome(request)?, Outcome::Unknown);
    assert_eq!([script.get(&a)?, script.get(&home)?], ["x", "x"]);
    script.finish()
}

// https://github.com/cockroachdb/cockroach/pull/46596
#[test]
fn the_intent_of_an_earlier_attempt_does_not_count_for_a_retry() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    // The first prepare arrives after its attempt was released, and before the retry's prepare.
    script.inject(0, is_prepare, CallFault::Delay(1200 * MILLIS));
    script.inject(0, is_prepare, CallFault::Delay(400 * MILLIS));
    script.commit(vec![append(&a, "x"), append(&home, "x")])?;
    assert_eq!(script.world().counters.locks_recovered_as_aborted, 1);
    assert_eq!([script.get(&a)?, script.get(&home)?], ["x", "x"]);
    script.finish()
}

// https://github.com/cockroachdb/cockroach/pull/31290
#[test]
fn a_cut_has_the_committed_intents_and_not_the_aborted_ones() -> TestResult {
    let (mut script, [a, b, c, home]) = Script::start(Faults::NONE);
    script.inject(HOME, is_commit, CallFault::LoseRequest);
    script.inject(1, is_resolve, CallFault::LoseRequest);
    script.send(vec![put(&a, "aborted"), put(&home, "aborted")]);
    let committed = script.send(vec![put(&b, "committed"), put(&c, "committed")]);
    script.await_commit_point(committed)?;
    script.wait_until("both intents", |world| world.oracle.transactions.intents() == 2)?;
    let cut = script.world().start_cut(0, false, 0);
    assert_eq!(script.values_in_cut(cut, [&a, &b, &c, &home])?, ["", "committed", "committed", ""]);
    script.finish()
}

fn transaction_between_two_holds(faults: Faults) -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(faults);
    script.inject(HOME, is_hold, CallFault::Delay(300 * MILLIS));
    let cut = script.world().start_cut(0, false, 0);
    script.world().run_for(100 * MILLIS)?;
    script.commit(vec![put(&a, "x"), put(&home, "x")])?;
    assert_eq!(script.values_in_cut(cut, [&a, &home])?, ["", ""]);
    script.finish()
}

#[test]
fn a_transaction_that_starts_between_two_holds_waits_for_the_cut() -> TestResult {
    transaction_between_two_holds(Faults::NONE)
}

#[test]
fn a_cut_without_a_barrier_is_noticed() {
    let result =
        transaction_between_two_holds(Faults { cut_without_barrier: true, ..Faults::NONE });
    noticed(result, "I21", "has a part of");
}

// https://jepsen.io/analyses/cockroachdb-beta-20160829
fn sequential_writes(faults: Faults) -> TestResult {
    let (mut script, [a, b, ..]) = Script::start(faults);
    script.inject(1, is_snapshot, CallFault::Delay(300 * MILLIS));
    let reader = script.send(vec![read(&a), read(&b)]);
    script.world().run_for(SHORT_DELAY)?;
    script.write(put(&a, "first"))?;
    script.write(put(&b, "second"))?;
    assert_eq!(values(&script.outcome(reader)?), ["first", "second"]);
    script.finish()
}

#[test]
fn a_reader_that_sees_the_later_of_two_writes_sees_the_earlier_too() -> TestResult {
    sequential_writes(Faults::NONE)
}

#[test]
fn a_read_only_transaction_without_a_second_pass_is_noticed() {
    let result = sequential_writes(Faults { reads_unvalidated: true, ..Faults::NONE });
    noticed(result, "I17", "Committed");
}

// https://jepsen.io/analyses/tidb-2.1.7
fn retry_after_a_change(faults: Faults) -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(faults);
    let version = script.write(put(&a, "old"))?;
    script.inject(HOME, is_commit, CallFault::LoseRequest);
    let request = script.send(vec![check(&a, Condition::Version(version)), put(&home, "from old")]);
    script.wait_until("the lock", |world| world.oracle.transactions.intents() == 1)?;
    // The write waits for the first attempt, and precedes the second.
    script.inject(0, is_prepare, CallFault::Delay(300 * MILLIS));
    script.write(put(&a, "new"))?;
    assert_matches!(script.outcome(request)?, Outcome::Failed(failure) if failure.position == 0);
    assert_eq!(script.get(&home)?, "");
    script.finish()
}

#[test]
fn a_retry_checks_its_reads_again() -> TestResult {
    retry_after_a_change(Faults::NONE)
}

#[test]
fn a_read_key_that_is_not_locked_is_noticed() {
    let result = retry_after_a_change(Faults { read_keys_unlocked: true, ..Faults::NONE });
    noticed(result, "I18", "has [] for");
}

// https://jepsen.io/analyses/mongodb-4.2.6
#[test]
fn a_transaction_that_is_retried_after_its_coordinator_died_appends_once() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    script.inject(HOME, is_commit, CallFault::LoseResponse);
    let (coordinator, writes) = (script.coordinator, vec![append(&a, "x"), append(&home, "x")]);
    let request =
        script.send_to(coordinator, Operation::Transaction { writes, has_idempotency_key: true });
    script.await_commit_point(request)?;
    script.world().kill(coordinator, FOREVER / 2);
    script.coordinator = (coordinator + 1) % 3;
    script.send_again(request);
    assert_matches!(script.outcome(request)?, Outcome::Replayed(_));
    assert_eq!([script.get(&a)?, script.get(&home)?], ["x", "x"]);
    script.finish()
}

// https://github.com/redis/redis/issues/9068
#[test]
fn a_checked_key_that_expires_before_it_is_locked_fails_the_transaction() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    let version = script.write(put_for(&a, "x", Lifetime::Millis(300)))?;
    script.inject(0, is_prepare, CallFault::Delay(400 * MILLIS));
    let request = script.send(vec![check(&a, Condition::Version(version)), put(&home, "x")]);
    assert_matches!(script.outcome(request)?, Outcome::Failed(failure) if failure.position == 0);
    assert_eq!([script.get(&a)?, script.get(&home)?], ["", ""]);
    script.finish()
}

#[test]
fn a_locked_key_expires_only_after_its_release() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    let version = script.write(put_for(&a, "x", Lifetime::Millis(100)))?;
    // The commit never arrives, and the coordinator dies, so the lock stays for three seconds.
    script.inject(HOME, is_commit, CallFault::LoseRequest);
    script.coordinator = script.cluster.followers()[0];
    script.send(vec![check(&a, Condition::Version(version)), put(&home, "x")]);
    script.wait_until("the commit", |world| world.transactions.scripted_faults.is_empty())?;
    let coordinator = script.coordinator;
    script.world().kill(coordinator, SECONDS);
    script.world().run_for(2500 * MILLIS)?;
    assert!(script.world().oracle.current(group(), &a).is_some());
    script.wait_until("the removal", |world| world.oracle.current(group(), &a).is_none())?;
    script.finish()
}

#[test]
fn a_key_that_comes_and_goes_between_the_two_passes_repeats_them() -> TestResult {
    let (mut script, [a, b, ..]) = Script::start(Faults::NONE);
    script.write(put(&b, "old"))?;
    // The first pass reads `a` immediately and `b` after 200 ms. The second reads `b` immediately,
    // and `a` after another 200 ms. `b` is "new" only while `a` exists.
    script.inject(0, is_snapshot, CallFault::Delay(0));
    script.inject(1, is_snapshot, CallFault::Delay(200 * MILLIS));
    script.inject(0, is_snapshot, CallFault::Delay(200 * MILLIS));
    let reader = script.send(vec![read(&a), read(&b)]);
    script.world().run_for(SHORT_DELAY)?;
    script.commit(vec![put(&a, "x"), put(&b, "new")])?;
    script.world().run_for(200 * MILLIS)?;
    script.commit(vec![operation(&a, Action::Delete), put(&b, "last")])?;
    assert_eq!(values(&script.outcome(reader)?), ["", "last"]);
    script.finish()
}

#[test]
fn a_decision_outlives_an_intent_whose_resolves_are_lost() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    (0..12).for_each(|_| script.inject(0, is_resolve, CallFault::LoseRequest));
    script.commit(vec![append(&a, "x"), append(&home, "x")])?;
    script.world().run_for(7 * SECONDS)?;
    assert_eq!((script.world().oracle.transactions.intents(), script.decisions()), (1, 1));

    script.world().transactions.scripted_faults.clear();
    assert_eq!(script.get(&a)?, "x");
    script.finish()
}

#[test]
fn only_an_instant_cut_makes_a_single_key_write_wait() -> TestResult {
    for (is_instant, value_in_cut) in [(false, "x"), (true, "")] {
        let (mut script, [.., home]) = Script::start(Faults::NONE);
        script.inject(HOME, is_cut, CallFault::Delay(300 * MILLIS));
        let cut = script.world().start_cut(0, is_instant, 0);
        script.world().run_for(100 * MILLIS)?;
        script.write(put(&home, "x"))?;
        assert_eq!(script.values_in_cut(cut, [&home])?, [value_in_cut]);
        script.finish()?;
    }
    Ok(())
}

#[test]
fn large_values_are_fetched_only_after_memory_is_reserved_for_them() -> TestResult {
    let (mut script, [a, b, _, home]) = Script::start(Faults::NONE);
    let large = &*"x".repeat(70_000).leak();
    script.commit(vec![put(&a, large), put(&home, large), read(&b)])?;
    let requests = [[read(&a), read(&b)], [read(&a), put(&b, "")], [read(&home), put(&b, "")]];
    for (admissions, writes) in (1..).zip(requests) {
        assert!(values(&script.commit(writes.to_vec())?)[0] == large);
        assert_eq!(script.world().counters.read_admissions, admissions);
    }
    script.finish()
}

#[test]
fn a_replay_returns_what_was_read_or_says_that_the_value_is_missing() -> TestResult {
    let (mut script, [a, b, c, home]) = Script::start(Faults::NONE);
    let large = &*"x".repeat(5000).leak();
    script.commit(vec![put(&a, "job"), put(&b, large), put(&c, large)])?;
    let mut writes = [&a, &b, &c, &home].map(read).to_vec();
    writes.extend([&a, &c, &home].map(|key| put(key, "later")));
    let request = script.send_to(0, Operation::Transaction { writes, has_idempotency_key: true });
    let Outcome::Committed(first) = script.outcome(request)? else { panic!("not committed") };
    script.world().transactions.outcomes.clear();
    script.send_again(request);
    let Outcome::Replayed(StoredResult::Batch(again)) = script.outcome(request)? else {
        panic!("not replayed")
    };
    assert_eq!([0, 1, 3].map(|it| &again[it]), [0, 1, 3].map(|it| &first[it]));
    assert_matches!(again[2], WriteResult::ReadOmitted(_));
    script.finish()
}

#[test]
fn a_lease_that_expires_between_its_check_and_the_commit_fails_the_transaction() -> TestResult {
    let (mut script, [a, _, _, home]) = Script::start(Faults::NONE);
    let version = script.write(put_for(&a, "x", Lifetime::Millis(200)))?;
    script.inject(HOME, is_commit, CallFault::Delay(300 * MILLIS));
    let request = script.send(vec![check(&a, Condition::Version(version)), put(&home, "x")]);
    assert_matches!(script.outcome(request)?, Outcome::Failed(failure) if failure.position == 0);
    script.finish()
}

#[test]
fn equal_ttls_get_one_expiry_time_in_results_replays_and_recovered_intents() -> TestResult {
    let (mut script, [a, b, _, home]) = Script::start(Faults::NONE);
    script.inject(1, is_prepare, CallFault::Delay(200 * MILLIS));
    script.inject(HOME, is_commit, CallFault::Delay(200 * MILLIS));
    (0..3).for_each(|_| script.inject(0, is_resolve, CallFault::LoseRequest));
    let reads = [&a, &b, &home].map(read);
    let writes =
        [[&a, &b, &home].map(|it| put_for(it, "x", Lifetime::Millis(60_000))), reads.clone()]
            .concat();
    let request = script.send_to(0, Operation::Transaction { writes, has_idempotency_key: true });
    let mut outcomes = vec![script.outcome(request)?, script.commit(reads.to_vec())?];
    script.world().transactions.outcomes.clear();
    script.send_again(request);
    outcomes.push(script.outcome(request)?);
    let mut times = Vec::new();
    for outcome in outcomes {
        let (Outcome::Committed(results) | Outcome::Replayed(StoredResult::Batch(results))) =
            outcome
        else {
            panic!("{outcome:?}")
        };
        for result in results {
            let WriteResult::Read(Some(record)) = result else { continue };
            times.push(expires_ms(&record));
        }
    }
    assert_eq!(times, [times[0]; 9]);
    assert_eq!(script.world().counters.locks_recovered_as_committed, 1);
    script.finish()
}

#[test]
fn a_snapshot_has_both_or_neither_of_two_keys_that_expire_between_its_reads() -> TestResult {
    let (mut script, [a, b, ..]) = Script::start(Faults::NONE);
    // One of these reads starts just before the keys expire, and ends before a leader removes them.
    for ttl_ms in (100..200).step_by(10) {
        script.commit([&a, &b].map(|it| put_for(it, "x", Lifetime::Millis(ttl_ms))).to_vec())?;
        script.world().run_for((ttl_ms - 30) * MILLIS)?;
        script.inject(1, is_snapshot, CallFault::Delay(35 * MILLIS));
        assert_eq!(values(&script.commit(vec![read(&a), read(&b)])?), ["", ""]);
    }
    script.finish()
}
