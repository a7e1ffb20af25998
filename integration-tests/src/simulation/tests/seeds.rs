//! Randomized runs, one for each seed. `RINGKV_SIM_SHARDS` sets the number of shards of every node.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use kvcore::Level;

use crate::simulation::{Counters, Outcome, Setup, run};

/// How often a run of all seeds must reach each covered situation.
const HITS_MIN: u64 = 100;

/// The default number of seeds.
const SEEDS: u64 = 400;

fn number(variable: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(variable) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number"))
}

/// Returns the seeds that a test runs: the first `total`, or share `RINGKV_SIM_SHARE` of
/// `RINGKV_SIM_SHARES` of them. `RINGKV_SIM_FIRST` and `RINGKV_SIM_SEEDS` override the start and
/// the count.
pub fn seeds(total: u64) -> Range<u64> {
    let shared = share(total, number("RINGKV_SIM_SHARE", 0), number("RINGKV_SIM_SHARES", 1));
    let first = number("RINGKV_SIM_FIRST", shared.start);
    first..first + number("RINGKV_SIM_SEEDS", shared.end - shared.start)
}

fn share(total: u64, index: u64, shares: u64) -> Range<u64> {
    total * index / shares..total * (index + 1) / shares
}

#[test]
fn the_shares_cover_every_seed_once() {
    for (total, shares) in [(400, 1), (400, 6), (24, 5), (3, 4)] {
        let all: Vec<u64> = (0..shares).flat_map(|index| share(total, index, shares)).collect();
        assert_eq!(all, (0..total).collect::<Vec<_>>(), "{shares} shares");
    }
}

fn run_caught(seed: u64, setup: Setup, run: fn(Setup) -> Outcome) -> Result<Outcome, String> {
    let shards = number("RINGKV_SIM_SHARDS", 0);
    let setup = if shards == 0 { setup } else { Setup { shards: shards..shards + 1, ..setup } };
    let profile = setup.profile.name;
    let caught = catch_unwind(AssertUnwindSafe(|| run(setup)));
    let outcome =
        caught.map_err(|_| format!("seed {seed} ({profile}): a core stopped with a panic"))?;
    match &outcome.violation {
        Some(violation) => Err(format!("seed {seed} ({profile}): {violation}")),
        None => Ok(outcome),
    }
}

/// Runs the seeds on all CPUs. Each world stays on one thread.
pub fn run_all(
    seeds: impl Iterator<Item = u64>,
    setup: fn(u64) -> Setup,
    run: fn(Setup) -> Outcome,
) -> (Counters, Vec<String>) {
    let seeds: Vec<u64> = seeds.collect();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut counters = Counters::default();
    let mut failures = Vec::new();
    std::thread::scope(|scope| {
        let shares: Vec<_> = (0..threads)
            .map(|thread| {
                let share = seeds.iter().skip(thread).step_by(threads);
                scope
                    .spawn(move || share.map(|seed| run_caught(*seed, setup(*seed), run)).collect())
            })
            .collect();
        for share in shares {
            let outcomes: Vec<Result<Outcome, String>> =
                share.join().expect("panics of a core are caught");
            for outcome in outcomes {
                match outcome {
                    Ok(outcome) => counters += outcome.counters,
                    Err(failure) => failures.push(failure),
                }
            }
        }
    });
    (counters, failures)
}

#[test]
fn every_invariant_holds_in_every_profile() {
    let seeds = seeds(SEEDS);
    let count = seeds.end - seeds.start;
    let setup = |seed| Setup { has_long_delays: true, ..Setup::of_seed(seed) };
    let (counters, failures) = run_all(seeds, setup, run);
    println!("{count} seeds covered:\n{counters}");
    for failure in &failures {
        println!("{failure}");
    }
    assert!(failures.is_empty(), "{} of {count} seeds failed:\n{}", failures.len(), failures[0]);
    if count < SEEDS {
        return;
    }
    for (what, hits) in [
        ("starts with a wrong clock", counters.wrong_boots),
        ("clock steps", counters.clock_steps),
        ("leader changes", counters.leader_changes),
        ("transfers", counters.transfers),
        ("snapshots installed", counters.snapshots_installed),
        ("interrupted snapshot transfers", counters.snapshots_broken_off),
        ("truncations", counters.truncations),
        ("crashes with unsynced bytes lost", counters.crashes_with_loss),
        ("duplicated messages", counters.messages_duplicated),
        ("reordered messages", counters.messages_reordered),
        ("lease reads", counters.lease_reads),
        ("scans", counters.scans),
        ("patches", counters.patches),
        ("writes in series on several keys", counters.writes_in_multi_key_series),
        ("reads after a round", counters.round_reads),
        ("requests for confirmations", counters.confirmation_requests),
        ("reads served by followers", counters.follower_reads),
        ("calls that missed their leader", counters.requests_misrouted),
        ("events delivered to watchers", counters.events_delivered),
        ("writes to read-only partitions", counters.read_only_rejections),
        ("restarted watches", counters.watches_restarted),
        ("dropped watch queues", counters.watch_rewinds),
        ("pages of missed events", counters.watch_pages),
        ("configuration changes", counters.configuration_changes),
        ("leaders killed in a joint configuration", counters.joint_leaders_killed),
        ("pauses", counters.pauses),
        ("cuts", counters.cuts),
        ("hanging syncs", counters.disk_stalls),
        ("entries fetched from disk", counters.fetches),
        ("waits for rows from disk", counters.prefetches),
        ("slow waits for rows from disk", counters.prefetches_slow),
        ("nodes behind with their writes", counters.nodes_behind),
        ("committed transactions", counters.transactions_committed),
        ("failed transactions", counters.transactions_failed),
        ("replayed transactions", counters.transactions_replayed),
        ("conflicts between transactions", counters.transaction_conflicts),
        ("reads that waited for a lock", counters.read_lock_waits),
        ("replaced reservations", counters.reservations_replaced),
        ("reads in two passes", counters.two_pass_reads),
        ("locks recovered as aborted", counters.locks_recovered_as_aborted),
        ("orphaned decisions", counters.orphaned_decisions),
    ] {
        assert!(hits >= HITS_MIN, "the seeds covered only {hits} {what}");
    }
    // Each of these needs two things to meet within milliseconds, or is kept rare to save time.
    for (what, hits) in [
        ("locks recovered as committed", counters.locks_recovered_as_committed),
        ("machines paused with their clocks", counters.machine_pauses),
        ("writes that arrived after their stamps had expired", counters.late_writes),
        ("wounds", counters.wounds),
        ("renewals of locks", counters.lock_renewals),
        ("lost commits", counters.commits_lost),
        ("passes that differed", counters.two_pass_reads_repeated),
        ("cuts for backups", counters.backup_cuts),
        ("instant cuts for backups", counters.backup_cuts_instant),
        ("changes before a cut", counters.backup_changes),
        ("partitions drained for a cut", counters.backup_drains),
        ("nodes upgraded", counters.nodes_upgraded),
        ("nodes that went back", counters.nodes_downgraded),
        ("finishes that came too early", counters.early_finishes),
        ("finished upgrades", counters.upgrades_finished),
        ("levels raised to the floor", counters.floors_raised),
        ("plans from below the floor", counters.old_plans),
        ("dead members below the floor", counters.old_dead_members),
    ] {
        assert!(hits >= HITS_MIN / 5, "the seeds covered only {hits} {what}");
    }
    // Only a few seeds start below the floor with a given loss.
    assert!(counters.old_repairs > 0, "the seeds covered no repair below the floor");
    assert!(counters.floors_raised_by_recoveries > 0, "the seeds covered no recovery below it");
    let evictions = counters.automatic_evictions;
    assert!(evictions >= HITS_MIN / 10, "the seeds covered only {evictions} automatic evictions");
    // Resumed transfers are rarer: the target must crash during a transfer while the source stays
    // up.
    let resumed = counters.snapshots_resumed;
    assert!(resumed >= HITS_MIN / 5, "the seeds covered only {resumed} resumed transfers");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 0..10 {
        let first_run = run(Setup::of_seed(seed));
        let second_run = run(Setup::of_seed(seed));
        assert_eq!(first_run.trace, second_run.trace, "seed {seed} gave two different traces");
        assert_eq!(first_run.counters, second_run.counters, "seed {seed} gave different counters");
        let other = run(Setup::of_seed(seed + 10));
        assert_ne!(first_run.trace, other.trace, "another seed is another run");
    }
}

#[test]
fn every_invariant_holds_with_bounded_transfers() {
    let setup = |seed| Setup { has_accounts: true, level: Level::NEWEST, ..Setup::of_seed(seed) };
    let (counters, failures) = run_all(seeds(48), setup, run);

    assert!(failures.is_empty(), "{} seeds failed:\n{}", failures.len(), failures[0]);
    assert!(counters.audits > 0 && counters.bounds_crossed > 0, "{counters}");
}
