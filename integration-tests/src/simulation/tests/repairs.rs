//! The liveness of repairs under faults that never heal (I23).

use std::collections::BTreeMap;

use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange};
use kvcore::faults::Hold;
use kvcore::message::FreeSpace;
use kvcore::{Event, GroupId, Level};
use migration::{Member, Step};
use placement::{NodeId, PartitionId};

use super::seeds::{run_all, seeds};
use super::test_cluster::TestCluster;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::rng::Rng;
use crate::simulation::sizes::{GIB, RESERVE_BYTES};
use crate::simulation::{Outcome, Setup, Violation, World};

/// Each zone has this many nodes more than it needs.
const FAULTS_PER_ZONE: usize = 2;
const NEVER: u64 = 100_000 * SECONDS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Dead,
    Maintenance,
    StoppedForMaintenance,
    Disk(FreeSpace),
    /// The disk has room for at most a few more replicas.
    SmallDisk,
}

const FAULTS: [Fault; 8] = [
    Fault::Dead,
    Fault::Dead,
    Fault::Maintenance,
    Fault::StoppedForMaintenance,
    Fault::Disk(FreeSpace::Low),
    Fault::Disk(FreeSpace::Full),
    Fault::SmallDisk,
    Fault::SmallDisk,
];

impl Fault {
    fn stops_process(self) -> bool {
        matches!(self, Self::Dead | Self::StoppedForMaintenance)
    }
}

fn setup(seed: u64) -> Setup {
    let factor = 1 + seed as usize % 7;
    let zones = [3, 3, 1, 2, 4][seed as usize % 5];

    Setup {
        initial_nodes: zones * (factor.div_ceil(zones) + FAULTS_PER_ZONE),
        zones,
        partition_bits: 3,
        level: Level::NEWEST,
        factor: Some(factor as u8),
        has_repairs: true,
        ..Setup::scripted(seed)
    }
}

/// Draws a death and up to three other faults. Group 0 keeps its majority, and no partition needs a full
/// disk for its majority: a repair waits for that disk.
fn draw_faults(cluster: &TestCluster, rng: &mut Rng) -> Vec<(usize, Fault)> {
    let state = cluster.cluster_state();
    let Setup { initial_nodes, zones, .. } = cluster.world.setup;
    let votes = |node: usize| state.group0.iter().any(|voter| voter.node == cluster.id(node));

    let mut faults = vec![(rng.index(initial_nodes), Fault::Dead)];
    for _ in 0..3 {
        let node = rng.index(initial_nodes);
        if faults.iter().any(|(other, _)| *other == node) {
            continue;
        }
        faults.push((node, FAULTS[rng.index(FAULTS.len())]));

        let in_zone = faults.iter().filter(|(other, _)| other % zones == node % zones).count();
        let stopped = faults.iter().filter(|(_, fault)| fault.stops_process());
        let full = faults.iter().filter(|(_, fault)| *fault == Fault::Disk(FreeSpace::Full));
        let needs_full_disk = |owners: &Vec<Member>| {
            let owns = |(node, _): &&(usize, Fault)| {
                owners.iter().any(|owner| owner.node == cluster.id(*node))
            };
            let full = full.clone().filter(owns).count();
            full > 0 && 2 * (full + stopped.clone().filter(owns).count()) >= owners.len()
        };
        let stopped_voters = stopped.clone().filter(|(node, _)| votes(*node)).count();
        if in_zone > FAULTS_PER_ZONE
            || stopped_voters > 1
            || state.replicas.iter().any(needs_full_disk)
        {
            faults.pop();
        }
    }

    // The first death may follow another fault.
    let first = rng.index(faults.len());
    faults.swap(0, first);
    // A disk is small from the start.
    faults.sort_by_key(|(_, fault)| *fault != Fault::SmallDisk);
    faults
}

fn inject(cluster: &mut TestCluster, node: usize, fault: Fault) {
    cluster.wait_within(20 * SECONDS, "settled voters in group 0", |world| {
        world.leader(GroupId::CLUSTER).is_some()
            && world.oracle.cluster().is_some_and(|state| state.group0_former.is_empty())
    });

    if let Fault::Maintenance | Fault::StoppedForMaintenance = fault {
        let id = cluster.id(node);
        while !cluster.cluster_state().maintenance.contains(&id) {
            if let Some(leader) = cluster.world.leader(GroupId::CLUSTER) {
                cluster
                    .world
                    .send_command(leader, ClusterCommand::SetMaintenance { node: id, on: true });
            }
            cluster.run(100 * MILLIS);
        }
    }
    if let Fault::Disk(free_space) = fault {
        cluster.world.deliver(node, Event::FreeSpace(free_space));
    }
    if fault == Fault::SmallDisk {
        let room_bytes = cluster.world.setup.seed % 12 * GIB;
        let owned_bytes = cluster.world.owned_bytes(&cluster.cluster_state(), node);
        cluster.world.nodes[node].disk_bytes = owned_bytes + RESERVE_BYTES + room_bytes;
    }
    if fault.stops_process() {
        cluster.world.kill(node, NEVER);
    }
}

/// Returns whether a partition has all its voters and none is dead, or has no majority.
fn is_repaired(world: &World, partition: PartitionId, faults: &BTreeMap<NodeId, Fault>) -> bool {
    let Some(configuration) = world.oracle.configuration(GroupId::of_partition(partition)) else {
        return false;
    };
    let voters = configuration.voters.len();
    let nodes = configuration.voters.iter().filter_map(|voter| configuration.node_of(*voter));
    let faults: Vec<Fault> = nodes.filter_map(|node| faults.get(&node).copied()).collect();

    let lacks_majority = 2 * faults.iter().filter(|fault| fault.stops_process()).count() >= voters;
    let is_whole = Some(voters as u8) == world.setup.factor
        && !configuration.is_joint()
        && !faults.contains(&Fault::Dead);
    lacks_majority || is_whole
}

fn replicas_fit_their_disks(world: &World) -> Result<(), Violation> {
    for (number, node) in world.nodes.iter().enumerate() {
        let votes_in = |partition: &PartitionId| {
            let configuration = world.oracle.configuration(GroupId::of_partition(*partition));
            configuration
                .is_some_and(|it| it.voters.iter().any(|id| it.node_of(*id) == Some(node.id)))
        };
        let held = world.initial_state.ring.partition_bits().partitions().filter(votes_in);
        let held_bytes: u64 = held.map(|partition| world.partition_bytes(partition)).sum();

        if held_bytes + RESERVE_BYTES > node.disk_bytes {
            let details = format!("n{number} holds {held_bytes} of {} bytes", node.disk_bytes);
            return Err(Violation::new("disk-space", details));
        }
    }
    Ok(())
}

fn run_with_lasting_faults(setup: Setup) -> Outcome {
    let mut rng = Rng::new(setup.seed);
    let mut cluster = TestCluster::with(setup);
    let delay = SettingsChange { repair_after_ms: Some(1000), ..SettingsChange::default() };
    assert_eq!(cluster.execute(ClusterCommand::Configure(delay)), ClusterOutcome::Done);

    // The hold lets the later faults hit a repair in progress.
    let steps = [Step::Pending, Step::Copying, Step::CatchingUp, Step::Verified];
    cluster.hold(Some(Hold::At(steps[rng.index(steps.len())])));
    let mut faults = BTreeMap::new();
    for (node, fault) in draw_faults(&cluster, &mut rng) {
        cluster.run(rng.within(&(0..2)) * 12 * SECONDS);
        inject(&mut cluster, node, fault);
        faults.insert(cluster.id(node), fault);
    }
    cluster.run(2 * SECONDS);
    cluster.hold(None);

    let partitions = cluster.cluster_state().ring.partition_bits();
    if cluster.world.setup.factor < Some(3) {
        cluster.run(15 * SECONDS);
        assert!(
            cluster
                .cluster_state()
                .plans
                .iter()
                .all(|plan| plan.moves.iter().all(|mv| !mv.is_old_node_lost)),
            "nothing can be rebuilt"
        );
    }

    let mut world = cluster.world;
    let all_repaired = |world: &World| {
        partitions.partitions().all(|partition| is_repaired(world, partition, &faults))
    };
    let repaired = world.run_until(&format!("I23 after {faults:?}"), 120 * SECONDS, all_repaired);
    let violation = repaired.and_then(|()| replicas_fit_their_disks(&world)).err();
    Outcome { counters: world.counters, trace: world.trace(), simulated: world.now, violation }
}

#[test]
fn every_partition_with_a_majority_regains_its_replicas() {
    let seeds = seeds(210);
    let count = seeds.end - seeds.start;
    let (counters, failures) = run_all(seeds, setup, run_with_lasting_faults);

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(counters.automatic_evictions > 0);
    assert!(counters.repairs_around_small_disks > 0 || count < 20);
}

#[test]
fn a_repair_spreads_its_replicas_around_a_small_disk() {
    let setup = Setup { initial_nodes: 6, zones: 1, factor: Some(3), ..setup(0) };
    let mut cluster = TestCluster::with(setup);
    let delay = SettingsChange { repair_after_ms: Some(1000), ..SettingsChange::default() };
    assert_eq!(cluster.execute(ClusterCommand::Configure(delay)), ClusterOutcome::Done);

    // Two nodes have no room for another replica, so the others take more than their share.
    let state = cluster.cluster_state();
    for node in 1..3 {
        let owned_bytes = cluster.world.owned_bytes(&state, node);
        cluster.world.nodes[node].disk_bytes = owned_bytes + RESERVE_BYTES + GIB / 2;
    }
    inject(&mut cluster, 0, Fault::Dead);

    let faults = BTreeMap::from([(cluster.id(0), Fault::Dead)]);
    let partitions = state.ring.partition_bits();
    cluster.wait_within(60 * SECONDS, "the repair", |world| {
        partitions.partitions().all(|partition| is_repaired(world, partition, &faults))
    });
    assert_eq!(replicas_fit_their_disks(&cluster.world), Ok(()));
}
