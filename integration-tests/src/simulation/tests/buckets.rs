//! Runs that last long enough for buckets of idempotency records to end while faults continue.

use kvcore::Level;

use super::rebuilds;
use super::seeds::{run_all, seeds};
use crate::simulation::profile::SECONDS;
use crate::simulation::{Profile, Setup, run};

const SEEDS: u64 = 12;
/// The first buckets end after two of the clients' windows.
const LENGTH: u64 = 25 * SECONDS;

fn setup(seed: u64) -> Setup {
    let setup = match seed.is_multiple_of(2) {
        true => rebuilds::setup(seed),
        false => Setup { level: Level::NEWEST, ..Setup::of_seed(seed) },
    };
    Setup { profile: Profile { length: LENGTH, ..setup.profile.clone() }, ..setup }
}

#[test]
fn every_invariant_holds_while_buckets_are_removed_by_range() {
    let seeds = seeds(SEEDS);
    let count = seeds.end - seeds.start;
    let (counters, failures) = run_all(seeds, setup, run);

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(count < 2 || counters.range_deletions > 0, "{counters}");
}
