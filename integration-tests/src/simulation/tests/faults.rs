//! The simulator must detect every deliberate bug, as a violation of the invariant that the bug
//! breaks.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kvcore::{Faults, Level};

use crate::simulation::{Profile, Setup, run};

/// The number of seeds within which a bug must be detected.
const SEEDS_MAX: usize = 100;

/// None of these bugs needs transactions, so a change to that workload must not change the seeds
/// that detect them. Leases are enabled for the bugs that only leases expose.
fn setup_without_transactions(seed: u64, faults: Faults) -> Setup {
    let has_leases = faults.lease_from_receipt
        || faults.lease_after_aborted_transfer
        || faults.no_vote_rejection_after_restart
        || faults.tick_bursts
        || faults.no_lease_check;
    let setup = Setup::of_seed(seed);
    let level = if has_leases { Level::NEWEST } else { setup.level };
    let setup = Setup { has_leases, level, ..setup };
    Setup { profile: Profile { burst_interval: 0..0, ..setup.profile }, ..setup }
}

/// Runs the seeds of a profile, or of all profiles, until the fault causes a violation of
/// `invariant` whose description contains `text`. Panics and other violations do not count, and the
/// seed must pass without the fault.
///
/// `recorded_seed` is tried first. If a change makes it miss, record the seed that the test prints.
fn check(recorded_seed: u64, profile: Option<&str>, faults: Faults, invariant: &str, text: &str) {
    let fits = |seed: &u64| profile.is_none_or(|name| Profile::of_seed(*seed).name == name);
    let other_seeds = (0..).filter(fits).take(SEEDS_MAX).filter(|seed| *seed != recorded_seed);

    for seed in std::iter::once(recorded_seed).chain(other_seeds) {
        let setup = Setup { faults, ..setup_without_transactions(seed, faults) };
        let outcome = catch_unwind(AssertUnwindSafe(|| run(setup)));
        let Some(violation) = outcome.ok().and_then(|outcome| outcome.violation) else { continue };
        println!("seed {seed}: {}", violation.to_string().lines().next().unwrap_or_default());
        if violation.invariant == invariant && violation.details.contains(text) {
            let control = run(setup_without_transactions(seed, faults)).violation;
            assert_eq!(control, None, "seed {seed} also fails without the fault");
            return;
        }
    }
    panic!("none of {SEEDS_MAX} seeds violated {invariant} with \"{text}\"");
}

#[test]
fn sending_before_persisting_is_noticed() {
    let faults = Faults { send_before_persist: true, ..Faults::NONE };
    check(0, None, faults, "I8", "without a quorum");
}

#[test]
fn a_lease_counted_from_the_receipt_is_noticed() {
    let faults = Faults { lease_from_receipt: true, ..Faults::NONE };
    check(2, Some("pauses"), faults, "I2", "Read(");
}

#[test]
fn a_lease_after_an_aborted_transfer_is_noticed() {
    let faults = Faults { lease_after_aborted_transfer: true, ..Faults::NONE };
    check(8, Some("handovers"), faults, "I2", "Read(");
}

#[test]
fn a_restarted_node_that_votes_immediately_is_noticed() {
    let faults = Faults { no_vote_rejection_after_restart: true, ..Faults::NONE };
    check(477, Some("restarts"), faults, "I2", "Read(");
}

#[test]
fn a_write_that_takes_effect_twice_is_noticed() {
    let faults = Faults { writes_forgotten: true, ..Faults::NONE };
    check(0, None, faults, "I5", "digest of group");
}

#[test]
fn a_batch_of_which_only_a_part_takes_effect_is_noticed() {
    let faults = Faults { batches_apart: true, ..Faults::NONE };
    check(0, None, faults, "journal", "yet it took effect");
}

#[test]
fn a_value_that_comes_back_after_it_has_expired_is_noticed() {
    let faults = Faults { expiry_unlogged: true, ..Faults::NONE };
    check(25, None, faults, "I2", "Read(None)");
}

#[test]
fn a_value_that_expires_by_one_wrong_clock_is_noticed() {
    let faults = Faults { own_clock: true, ..Faults::NONE };
    check(1, None, faults, "expiry", "the wall time is not");
}

#[test]
fn a_ttl_that_follows_the_wall_clocks_is_noticed() {
    let faults = Faults { timeline_ignored: true, ..Faults::NONE };
    check(1161, Some("restarts"), faults, "I24", "ended after");
}

#[test]
fn a_follower_read_without_a_read_index_is_noticed() {
    let faults = Faults { follower_unasked: true, ..Faults::NONE };
    check(0, None, faults, "I2", "Read(");
}

#[test]
fn a_watcher_that_misses_events_is_noticed() {
    let faults = Faults { events_incomplete: true, ..Faults::NONE };
    check(36, None, faults, "I13", "is not delivered");
}

#[test]
fn a_burst_of_ticks_after_a_stall_is_noticed() {
    let faults = Faults { tick_bursts: true, ..Faults::NONE };
    check(3, Some("sleepers"), faults, "I2", "Read(");
}

#[test]
fn an_applied_index_written_in_a_separate_batch_is_noticed() {
    let faults = Faults { applied_index_apart: true, ..Faults::NONE };
    check(1, None, faults, "I5", "digest of group");
}

#[test]
fn a_leader_that_serves_from_outside_is_noticed() {
    let faults = Faults { leader_outside_serves: true, ..Faults::NONE };
    check(78, Some("moves"), faults, "I8", "from outside");
}

#[test]
fn a_lease_that_is_not_checked_is_noticed() {
    let faults = Faults { no_lease_check: true, ..Faults::NONE };
    check(2, None, faults, "I2", "Read(");
}

#[test]
fn a_read_that_no_majority_has_confirmed_is_noticed() {
    let faults = Faults { reads_unconfirmed: true, ..Faults::NONE };
    check(2, None, faults, "I2", "Read(");
}

#[test]
fn an_epoch_published_on_unverified_replicas_is_noticed() {
    let faults = Faults { publish_unverified: true, ..Faults::NONE };
    check(10, Some("plans"), faults, "I8", "unverified copy");
}

#[test]
fn a_replica_retired_without_verifying_the_owners_is_noticed() {
    let faults = Faults { retire_unchecked: true, ..Faults::NONE };
    check(10, Some("plans"), faults, "I9", "are not verified voters");
}

#[test]
fn a_learner_that_counts_toward_a_quorum_is_noticed() {
    let faults = Faults { learner_counts: true, ..Faults::NONE };
    check(10, Some("plans"), faults, "I7", "votes in group");
}

#[test]
fn a_readable_partial_snapshot_is_noticed() {
    let faults = Faults { half_copy_readable: true, ..Faults::NONE };
    check(10, Some("plans"), faults, "I5", "digest of group");
}

#[test]
fn a_removed_replica_that_keeps_running_is_noticed() {
    let faults = Faults { removed_replica_votes: true, ..Faults::NONE };
    check(10, Some("plans"), faults, "I8", "after its removal");
}

#[test]
fn a_message_that_the_last_release_cannot_read_is_noticed() {
    let faults = Faults { level_ignored: true, ..Faults::NONE };
    check(14, None, faults, "levels", "an older program cannot read");
}

#[test]
fn replicas_that_differ_raise_an_alarm_that_names_the_range() {
    let faults = Faults { corrupt_digest: true, ..Faults::NONE };
    check(6, Some("moves"), faults, "alarm", "differ in key hashes");
}
