//! Nodes that rejoin automatically, and start without their volumes for a while.

use kvcore::Level;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange};
use placement::{Change, NodeId};

use super::rejoin::has_every_node_in_ring;
use super::seeds::{run_all, seeds};
use super::test_cluster::{FOREVER, TestCluster};
use crate::simulation::operator::spec;
use crate::simulation::profile::{MILLIS, Profile, SECONDS};
use crate::simulation::rng::Rng;
use crate::simulation::world::SimEvent;
use crate::simulation::{Counters, Outcome, Setup, World};

const REPAIR_DELAY: u64 = 30 * SECONDS;
const HEALING_TIMEOUT: u64 = 180 * SECONDS;

/// The data directory that a node does not use now.
struct Hidden {
    node: usize,
    id: NodeId,
    /// The index in the wiped disks.
    disk: usize,
}

impl Hidden {
    /// Restarts a node on its empty mount point.
    fn unmount(world: &mut World, node: usize) -> Self {
        let id = world.nodes[node].id;
        world.wipe(node);
        Self { node, id, disk: world.wiped_disks.len() - 1 }
    }

    /// Restarts the node with this directory, and hides the other.
    fn flip(&mut self, world: &mut World) {
        world.kill(self.node, MILLIS);

        let node = &mut world.nodes[self.node];
        std::mem::swap(&mut node.id, &mut self.id);
        std::mem::swap(&mut node.disk, &mut world.wiped_disks[self.disk]);
        world.after(MILLIS, SimEvent::Start { node: self.node });
    }
}

/// Even seeds run at the newest level, and odd seeds at the floor.
fn setup(seed: u64, initial_nodes: usize) -> Setup {
    Setup {
        initial_nodes,
        zones: 3,
        partition_bits: 3,
        level: if seed.is_multiple_of(2) { Level::NEWEST } else { Level::FLOOR },
        has_repairs: true,
        has_rejoins: true,
        profile: Profile { clients: 1, ..Profile::calm() },
        ..Setup::scripted(seed)
    }
}

fn three_nodes(seed: u64) -> Setup {
    setup(seed, 3)
}

fn six_nodes(seed: u64) -> Setup {
    setup(seed, 6)
}

fn start(setup: Setup) -> TestCluster {
    let mut cluster = TestCluster::with(setup);
    let settings = SettingsChange {
        repair_after_ms: Some(REPAIR_DELAY / MILLIS),
        grace_ms: Some(1000),
        ..SettingsChange::default()
    };
    assert_eq!(cluster.execute(ClusterCommand::Configure(settings)), ClusterOutcome::Done);
    cluster
}

/// Waits until the running nodes have their places, and checks the history.
fn finish(mut cluster: TestCluster) -> Outcome {
    cluster.wait_within(HEALING_TIMEOUT, "all nodes in the ring", has_every_node_in_ring);

    let world = &cluster.world;
    let (counters, trace, simulated) = (world.counters, world.trace(), world.now);
    cluster.heal_and_check();
    Outcome { counters, trace, simulated, violation: None }
}

/// Returns two nodes that a partition needs for its majority, but group 0 does not.
fn majority_of_a_partition(cluster: &TestCluster) -> [usize; 2] {
    let state = cluster.cluster_state();
    let votes = |node: NodeId| state.group0.iter().any(|voter| voter.node == node);

    let pairs = state.replicas.iter().flat_map(|owners| owners.windows(2));
    let mut pairs = pairs.map(|pair| [pair[0].node, pair[1].node]);
    let pair = pairs.find(|[one, other]| !votes(*one) || !votes(*other)).expect("a pair");
    pair.map(|id| cluster.world.number_of(id).expect("a member"))
}

fn check_seeds(count: u64, setup: fn(u64) -> Setup, run: fn(Setup) -> Outcome) -> Counters {
    let (counters, failures) = run_all(seeds(count), setup, run);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    counters
}

#[test]
fn a_majority_that_starts_without_its_volumes_is_not_evicted() {
    check_seeds(16, six_nodes, |setup| {
        let mut rng = Rng::new(setup.seed);
        let mut cluster = start(setup);
        let [first, second] = majority_of_a_partition(&cluster);

        let first = Hidden::unmount(&mut cluster.world, first);
        // The first replacement may begin before the second node is known to be down.
        cluster.run(rng.within(&(0..2 * SECONDS)));
        let mut volumes = [first, Hidden::unmount(&mut cluster.world, second)];

        for _ in 0..rng.within(&(0..3)) {
            for _ in 0..2 {
                cluster.run(rng.within(&(SECONDS..4 * SECONDS)));
                volumes.iter_mut().for_each(|volume| volume.flip(&mut cluster.world));
            }
        }
        cluster.run(rng.within(&(10 * SECONDS..3 * REPAIR_DELAY)));

        for volume in &mut volumes {
            assert!(!cluster.cluster_state().is_evicted(volume.id), "n{} is evicted", volume.node);
            volume.flip(&mut cluster.world);
        }
        finish(cluster)
    });
}

#[test]
fn volumes_that_return_one_after_the_other_regain_their_places() {
    check_seeds(16, six_nodes, |setup| {
        let mut rng = Rng::new(setup.seed);
        let mut cluster = start(setup);
        let nodes = majority_of_a_partition(&cluster);

        for mut volume in nodes.map(|node| Hidden::unmount(&mut cluster.world, node)) {
            cluster.run(rng.within(&(0..20 * SECONDS)));
            volume.flip(&mut cluster.world);
        }
        finish(cluster)
    });
}

#[test]
fn all_nodes_may_start_without_their_volumes() {
    check_seeds(8, six_nodes, |setup| {
        let mut rng = Rng::new(setup.seed);
        let mut cluster = start(setup);

        let count = rng.within(&(4..7)) as usize;
        let unmount = |node| Hidden::unmount(&mut cluster.world, node);
        let mut volumes: Vec<Hidden> = (0..count).map(unmount).collect();
        cluster.run(rng.within(&(SECONDS..3 * REPAIR_DELAY)));

        volumes.iter_mut().for_each(|volume| volume.flip(&mut cluster.world));
        finish(cluster)
    });
}

#[test]
fn one_of_three_nodes_flips_between_its_volume_and_the_mount_point() {
    let counters = check_seeds(16, three_nodes, |setup| {
        let mut rng = Rng::new(setup.seed);
        let mut cluster = start(setup);

        let mut hidden = Hidden::unmount(&mut cluster.world, rng.index(3));
        for _ in 0..rng.within(&(1..6)) {
            cluster.run(rng.within(&(0..20 * SECONDS)));
            hidden.flip(&mut cluster.world);
        }
        finish(cluster)
    });
    assert!(counters.stores_set_aside > 0, "{counters}");
}

#[test]
fn an_evicted_node_takes_the_place_of_a_dead_owner() {
    for seed in 0..2 {
        let mut cluster = start(Setup { zones: 1, ..setup(seed, 4) });
        let (evicted, dead) = (cluster.id(3), cluster.id(2));
        cluster.world.kill(3, FOREVER / 2);
        cluster.wait_within(HEALING_TIMEOUT, "the eviction", |world| {
            world.oracle.cluster().is_some_and(|state| !state.nodes.contains_key(&evicted))
        });

        cluster.world.kill(2, FOREVER / 2);
        cluster.start(3);
        cluster.run(REPAIR_DELAY / 2);
        assert_eq!(cluster.id(3), evicted, "the owner may still return");

        cluster.wait_within(HEALING_TIMEOUT, "the repair", |world| {
            world.oracle.cluster().is_some_and(|state| !state.nodes.contains_key(&dead))
        });
        assert_eq!(cluster.world.counters.stores_set_aside, 1);
        assert_eq!(cluster.cluster_state().ring.nodes().len(), 3);
        cluster.heal_and_check();
    }
}

#[test]
fn a_volume_that_returns_after_an_operator_has_replaced_it_restores_the_majority() {
    let mut cluster = start(six_nodes(0));
    let nodes = majority_of_a_partition(&cluster);
    let mut volumes = nodes.map(|node| Hidden::unmount(&mut cluster.world, node));
    cluster.run(15 * SECONDS);

    let state = cluster.cluster_state();
    let replace =
        |it: &Hidden| Change::ReplaceLost { old: it.id, new: spec(&state, cluster.id(it.node)) };
    let changes: Vec<Change> = volumes.iter().map(replace).collect();
    cluster.plan(&changes);
    cluster.run(15 * SECONDS);
    assert!(cluster.cluster_state().epoch() > state.epoch(), "the plan is not published");

    volumes.iter_mut().for_each(|volume| volume.flip(&mut cluster.world));
    finish(cluster);
}
