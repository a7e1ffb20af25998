use super::TransactionModel;
use super::rules::Rule;
use super::scenarios::{self, Scenario};

#[track_caller]
fn holds(scenario: Scenario) {
    let explored = TransactionModel::new(scenario, None).explore();
    println!("{explored}");
    assert!(explored.is_success(), "{explored}");
}

/// Each scenario here also has a test in which it holds with all rules.
#[track_caller]
fn breaks_without(rule: Rule, scenario: Scenario) {
    let explored = TransactionModel::new(scenario, Some(rule)).explore();
    println!("without {rule:?}, {explored}");
    let violated = explored.violation.as_ref().map(|(name, _)| *name);
    assert_eq!(violated, Some(rule.protects().name()), "{explored}");
}

#[test]
fn a_transaction_is_atomic_when_messages_are_lost() {
    holds(scenarios::lost_messages());
}

#[test]
fn a_duplicate_never_applies_writes_again() {
    holds(scenarios::duplicates());
}

#[test]
fn recovery_and_cleanup_are_safe_at_any_time() {
    holds(scenarios::recovery());
}

#[test]
fn transactions_on_the_same_keys_are_serializable_and_never_deadlock() {
    holds(scenarios::contention());
}

#[test]
fn conditions_on_other_partitions_prevent_write_skew() {
    holds(scenarios::write_skew());
}

#[test]
fn a_request_and_its_concurrent_retry_take_effect_once() {
    holds(scenarios::retried_request());
}

#[test]
fn a_reader_that_saw_one_write_of_a_transaction_sees_the_others() {
    holds(scenarios::single_reads());
}

#[test]
fn an_expiry_is_serializable_with_transactions_and_reads() {
    holds(scenarios::expiry());
}

#[test]
fn a_read_only_transaction_sees_one_instant() {
    holds(scenarios::two_passes());
}

#[test]
fn two_passes_notice_a_key_that_was_created_and_deleted() {
    holds(scenarios::created_and_deleted());
}

#[test]
fn two_passes_notice_a_ttl_that_was_changed_and_restored() {
    holds(scenarios::touched_twice());
}

#[test]
fn a_cut_holds_a_transaction_wholly_or_not_at_all() {
    holds(scenarios::default_cut());
}

#[test]
fn duplicates_never_split_a_transaction_in_a_cut() {
    holds(scenarios::cut_with_duplicates());
}

#[test]
fn an_instant_cut_is_the_state_at_one_instant() {
    holds(scenarios::instant_cut());
}

#[test]
fn without_tickets_a_duplicate_prepare_is_applied_again() {
    breaks_without(Rule::TicketsMatch, scenarios::duplicates());
}

#[test]
fn without_the_floor_a_commit_follows_a_forgotten_abort() {
    breaks_without(Rule::FloorRejectsCommits, scenarios::recovery());
}

#[test]
fn without_locks_on_read_keys_there_is_write_skew() {
    breaks_without(Rule::ReadKeysAreLocked, scenarios::write_skew());
}

#[test]
fn without_an_order_of_prepares_transactions_deadlock() {
    breaks_without(Rule::PreparesAreOrdered, scenarios::contention());
}

#[test]
fn without_the_barrier_a_cut_splits_a_transaction() {
    breaks_without(Rule::CutsWaitForAllDrains, scenarios::default_cut());
}

#[test]
fn a_coordinator_that_aborts_after_an_unanswered_commit_splits_its_transaction() {
    breaks_without(Rule::OnlyTheHomeDecides, scenarios::lost_messages());
}

#[test]
fn a_cleanup_that_does_not_resolve_loses_a_needed_decision() {
    breaks_without(Rule::ResolvesPrecedeForget, scenarios::recovery());
}

#[test]
fn a_read_that_ignores_locks_misses_a_committed_write() {
    breaks_without(Rule::ReadsWaitForLocks, scenarios::single_reads());
}

#[test]
fn passes_that_ignore_locks_see_half_a_transaction() {
    breaks_without(Rule::ReadsWaitForLocks, scenarios::two_passes());
}

#[test]
fn reading_the_record_before_the_lock_misses_a_committed_write() {
    breaks_without(Rule::LockPrecedesRecord, scenarios::single_reads());
}

#[test]
fn reading_the_lock_before_the_clock_misses_an_extended_ttl() {
    breaks_without(Rule::ClockPrecedesLock, scenarios::expiry());
}

#[test]
fn an_expired_read_that_passes_a_later_holder_misses_an_extended_ttl() {
    breaks_without(Rule::ExpiredReadsWait, scenarios::expiry());
}

#[test]
fn one_pass_sees_half_a_transaction() {
    breaks_without(Rule::ReadsAreValidated, scenarios::two_passes());
}

#[test]
fn without_the_rule_on_removals_two_passes_see_a_state_that_never_existed() {
    breaks_without(Rule::RemovalsFailValidation, scenarios::created_and_deleted());
}

#[test]
fn without_the_rule_on_touches_two_passes_see_a_state_that_never_existed() {
    breaks_without(Rule::TouchesFailValidation, scenarios::touched_twice());
}

#[test]
fn wound_wait_is_serializable_and_never_deadlocks() {
    holds(scenarios::wound_wait());
    holds(scenarios::waiting_commit());
}

#[test]
fn transactions_with_and_without_priorities_never_deadlock() {
    holds(scenarios::mixed_priorities());
}

#[test]
fn transactions_with_opposite_homes_never_deadlock() {
    (0..2).map(scenarios::opposite_homes).for_each(holds);
    breaks_without(Rule::CommitsWound, scenarios::opposite_homes(0));
}

#[test]
fn a_reservation_is_replaced_safely() {
    holds(scenarios::reservation());
}

#[test]
fn a_renewal_is_safe_at_any_time() {
    holds(scenarios::renewal());
}

#[test]
fn without_any_one_kind_of_wound_transactions_deadlock() {
    breaks_without(Rule::PreparesWound, scenarios::wound_wait());
    breaks_without(Rule::CommitsWound, scenarios::waiting_commit());
    breaks_without(Rule::UnprioritizedAreWounded, scenarios::mixed_priorities());
}

#[test]
fn a_wound_that_ignores_the_verdict_splits_a_transaction() {
    breaks_without(Rule::WoundsFollowTheVerdict, scenarios::wound_wait());
}

#[test]
fn reads_that_do_not_ask_the_home_miss_a_committed_write() {
    breaks_without(Rule::ReadsAskTheHome, scenarios::single_reads());
    breaks_without(Rule::ReadsAskTheHome, scenarios::two_passes());
}

#[test]
fn without_the_floor_a_read_takes_a_forgotten_commit_for_no_commit() {
    breaks_without(Rule::HomesCheckTheFloor, scenarios::single_reads());
}
