//! Randomized runs in which nodes rejoin automatically, beside an operator and under faults.

use kvcore::Level;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange};

use super::seeds::{run_all, seeds};
use super::test_cluster::TestCluster;
use crate::simulation::profile::{MILLIS, Profile, SECONDS};
use crate::simulation::rng::Rng;
use crate::simulation::{Outcome, Setup, World, run};

const REPAIR_DELAY: u64 = 15 * SECONDS;

/// Only the profiles that have an operator lose nodes.
const SEEDS: u64 = 400;

fn setup(seed: u64) -> Setup {
    Setup { has_rejoins: true, level: Level::NEWEST, ..Setup::of_seed(seed) }
}

#[test]
fn every_invariant_holds_while_nodes_rejoin() {
    let has_operator = |seed: &u64| !setup(*seed).profile.operator_interval.is_empty();

    let (counters, failures) = run_all(seeds(SEEDS).filter(has_operator), setup, run);
    println!("{counters}");

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Nodes lose their disks or stay away until they are evicted, one after the other. Some lose the new disk
/// too, at a random moment of their return.
fn run_with_returning_nodes(setup: Setup) -> Outcome {
    let mut rng = Rng::new(setup.seed);
    let mut cluster = TestCluster::with(setup);
    let settings = SettingsChange {
        repair_after_ms: Some(REPAIR_DELAY / MILLIS),
        grace_ms: Some(1000),
        ..SettingsChange::default()
    };
    assert_eq!(cluster.execute(ClusterCommand::Configure(settings)), ClusterOutcome::Done);

    for _ in 0..2 {
        let node = rng.index(cluster.world.nodes.len());
        let old = cluster.id(node);
        match rng.chance(500) {
            true => cluster.world.wipe(node),
            false => cluster.world.kill(node, rng.within(&(2 * REPAIR_DELAY..3 * REPAIR_DELAY))),
        }
        cluster.wait_within(120 * SECONDS, "a new identity", |world| world.nodes[node].id != old);

        if rng.chance(300) {
            cluster.run(rng.within(&(0..12 * SECONDS)));
            cluster.world.wipe(node);
        }
        cluster.wait_within(180 * SECONDS, "the node in the ring", has_every_node_in_ring);
    }

    let world = &cluster.world;
    let (counters, trace, simulated) = (world.counters, world.trace(), world.now);
    cluster.heal_and_check();
    Outcome { counters, trace, simulated, violation: None }
}

pub(super) fn has_every_node_in_ring(world: &World) -> bool {
    world.oracle.cluster().is_some_and(|state| {
        let topology = state.ring.topology();
        world.nodes.iter().all(|node| topology.get(node.id).is_some())
            && state.nodes.len() == world.nodes.len()
            && state.open_moves().next().is_none()
            && state.group0_former.is_empty()
    })
}

#[test]
fn nodes_that_return_empty_or_evicted_regain_their_places() {
    let setup = |seed: u64| Setup {
        initial_nodes: 6,
        zones: 3,
        partition_bits: 2,
        level: Level::NEWEST,
        has_repairs: true,
        has_rejoins: true,
        profile: Profile { clients: 1, ..Profile::calm() },
        ..Setup::scripted(seed)
    };

    let (counters, failures) = run_all(seeds(24), setup, run_with_returning_nodes);

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(counters.automatic_replacements > 0, "{counters}");
    assert!(counters.automatic_discards > 0 && counters.automatic_joins > 0, "{counters}");
}
