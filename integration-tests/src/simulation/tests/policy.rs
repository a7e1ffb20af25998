//! Rebalances and changes of the replication factor.

use kvcore::Level;
use migration::Step;
use placement::{Change, ReplicationFactor};

use super::seeds::{run_all, seeds};
use super::test_cluster::TestCluster;
use crate::simulation::profile::{PROFILES, SECONDS};
use crate::simulation::{Profile, Setup, run};

const SEEDS: u64 = 64;

/// Returns the nth seed whose profile has an operator.
fn seed_with_operator(number: u64) -> u64 {
    let has_operator = |seed: &u64| !Profile::of_seed(*seed).operator_interval.is_empty();
    let in_first_block: Vec<u64> = (0..PROFILES).filter(has_operator).collect();
    let per_block = in_first_block.len() as u64;

    number / per_block * PROFILES + in_first_block[(number % per_block) as usize]
}

fn setup(number: u64) -> Setup {
    let setup = Setup::of_seed(seed_with_operator(number));
    Setup {
        has_policy_plans: true,
        initial_nodes: 5,
        spares: 2,
        zones: 3,
        partition_bits: 3,
        level: Level::NEWEST,
        ..setup
    }
}

#[test]
fn every_invariant_holds_while_the_policy_changes() {
    let seeds = seeds(SEEDS);
    let (counters, failures) = run_all(seeds.clone(), setup, run);
    assert!(failures.is_empty(), "{failures:#?}");
    let hits = [counters.factors_raised, counters.factors_lowered, counters.weightings_changed];
    println!("raised, lowered, rebalanced: {hits:?}");
    assert!(seeds.end - seeds.start < SEEDS || hits.iter().all(|it| *it > 0), "{hits:?}");
}

#[test]
fn a_lower_factor_waits_for_the_digest_of_a_departing_replica() {
    let mut cluster =
        TestCluster::with(Setup { partition_bits: 0, level: Level::NEWEST, ..Setup::scripted(1) });
    let changes =
        [Change::ReplicationFactor { factor: ReplicationFactor::new(1).unwrap(), may_lower: true }];
    let lost =
        cluster.cluster_state().compute_plan(&changes).unwrap().diff.partitions.remove(0).lost;
    let departing = (0..3).find(|it| lost.contains(&cluster.id(*it))).unwrap();
    cluster.isolate(departing);
    cluster.run(5 * SECONDS);
    cluster.plan(&changes);
    cluster.run(30 * SECONDS);
    let state = cluster.cluster_state();
    let waiting = state.plans[0].moves.iter().find(|it| it.is_on(cluster.id(departing))).unwrap();
    assert_eq!(waiting.stage.step(), Some(Step::CatchingUp));
    cluster.heal_and_check();
}
