//! I25: replicas that are all damaged lose no row of which one of them has a readable copy.

use bytes::Bytes;
use kvcore::cluster::ClusterCommand;
use kvcore::faults::Hold;
use kvcore::partition::Condition;
use kvcore::rebuild::{RowKey, RowRange};
use kvcore::{Event, Level, Reply};
use migration::Step;

use super::seeds::{run_all, seeds};
use super::test_cluster::{PARTITION, TestCluster, group, serving_leader, stored};
use crate::simulation::profile::{FaultWeights, MILLIS, Profile, SECONDS};
use crate::simulation::{Setup, World, run};

const SEEDS: u64 = 96;
pub const KEYS: [&str; 3] = ["a", "b", "c"];

pub fn setup(seed: u64) -> Setup {
    let fault_weights = FaultWeights {
        damage_ranges: 8,
        kill: 1,
        power: 2,
        isolate: 2,
        pause: 1,
        transfer_leader: 1,
        ..FaultWeights::default()
    };
    let mut profile = Profile { fault_weights, ..Profile::storm() };
    // With spares, an operator moves replicas meanwhile.
    let spares = if seed.is_multiple_of(3) { 2 } else { 0 };
    if spares == 0 {
        profile.operator_interval = 0..0;
    }

    let nodes = Setup { initial_nodes: 3, spares, zones: 3, ..Setup::of_seed(seed) };
    Setup { profile, level: Level::NEWEST, ..nodes }
}

#[test]
fn every_invariant_holds_while_ranges_are_unreadable_on_every_replica() {
    let (counters, failures) = run_all(seeds(SEEDS), setup, run);
    println!("{counters}");

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(counters.rebuilds > 0 && counters.pages_from_older_replicas > 0, "{counters}");
}

/// Replicas lose one range in files of different periods, some of which hold rewritten rows.
fn setup_with_rewrites(seed: u64) -> Setup {
    let fault_weights = FaultWeights {
        flush: 6,
        rewrite_rows: 12,
        damage_files: 4,
        kill: 1,
        power: 1,
        ..FaultWeights::default()
    };
    let setup = Setup { spares: 0, ..setup(seed) };
    // Few clients, so that some rows stay unchanged between two faults.
    let profile = Profile {
        fault_weights,
        operator_interval: 0..0,
        fault_interval: 20 * MILLIS..300 * MILLIS,
        think_time: 50 * MILLIS..400 * MILLIS,
        ..setup.profile.clone()
    };
    Setup { profile, ..setup }
}

#[test]
fn every_invariant_holds_while_newer_files_have_rewritten_rows() {
    let (counters, failures) = run_all(seeds(SEEDS), setup_with_rewrites, run);
    println!("{counters}");

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(counters.pages_from_older_files > 0 && counters.older_files_outdated > 0, "{counters}");
}

#[test]
fn a_store_that_ignores_a_file_with_rewritten_rows_is_noticed() {
    for is_recorded in [true, false] {
        let mut cluster = with_keys(0);
        let leader = cluster.leader();
        cluster.world.flush_all();
        cluster.write(leader, "a", "new");
        cluster.run(SECONDS);
        cluster.world.flush_all();

        for follower in cluster.followers() {
            let disk = &mut cluster.world.nodes[follower].disk;
            let flushed = disk.flushed(PARTITION).expect("it was flushed");
            flushed.rewrite(&range_of("a").from);
            flushed.has_recorded_rewrite = is_recorded;
        }
        (0..3).for_each(|node| damage(&mut cluster, node, "a"));
        (0..3).for_each(|node| notice(&mut cluster, node));

        let violation = cluster.world.run_for(10 * SECONDS).err();
        assert_eq!(violation.map(|it| it.invariant), (!is_recorded).then_some("I5"));
    }
}

pub fn with_keys(spares: usize) -> TestCluster {
    with_keys_in(Profile::calm(), spares)
}

pub fn with_keys_in(profile: Profile, spares: usize) -> TestCluster {
    let profile = Profile { clients: 0, ..profile };
    let mut cluster = TestCluster::with(Setup { profile, spares, ..Setup::scripted(1) });
    for key in KEYS {
        cluster.write(cluster.leader(), key, "old");
    }
    cluster.run(SECONDS);
    cluster
}

fn range_of(key: &str) -> RowRange {
    let after = [key.as_bytes(), &[0]].concat();
    RowRange { from: RowKey::new(false, key.as_bytes()), to: RowKey::new(false, &after) }
}

pub fn damage(cluster: &mut TestCluster, node: usize, key: &str) {
    assert!(cluster.world.nodes[node].disk.damage_range(PARTITION, range_of(key)));
}

/// Makes a node find its damage, as a client's read would.
pub fn notice(cluster: &mut TestCluster, node: usize) {
    let reason = "checksum mismatch".to_owned();
    cluster.world.deliver(node, Event::DataUnreadable { group: group(), generation: None, reason });
}

pub fn is_healed(world: &World) -> bool {
    let mut running = world.nodes.iter().filter(|node| node.is_running());
    running.all(|node| !node.disk.is_damaged(PARTITION)) && serving_leader(world, group()).is_some()
}

pub fn value(cluster: &TestCluster, node: usize, key: &str) -> Option<Bytes> {
    cluster.stored(node, key).map(|record| record.value)
}

#[test]
fn replicas_that_are_stuck_at_different_entries_recover_every_write() {
    let mut cluster = with_keys(0);
    let leader = cluster.leader();
    for (node, key) in KEYS.into_iter().enumerate() {
        damage(&mut cluster, node, key);
    }
    // Each write is an entry of its own, and reads its key.
    for key in KEYS {
        cluster.write_if(leader, key, "new", Condition::Present);
        cluster.run(100_000);
    }

    cluster.wait_within(20 * SECONDS, "the rebuild", |world| world.counters.rebuilds > 0);
    cluster.wait_within(20 * SECONDS, "healthy replicas", is_healed);
    cluster.run(SECONDS);
    for (node, key) in (0..3).flat_map(|node| KEYS.map(|key| (node, key))) {
        assert_eq!(value(&cluster, node, key), Some(Bytes::from("new")), "{key} on n{node}");
    }
    cluster.heal_and_check();
}

pub fn offers_snapshot(world: &World, node: usize) -> bool {
    !world.nodes[node].disk.snapshot_files.is_empty()
}

/// Repairs a follower with a snapshot whose source stops leading during the transfer. Returns that
/// source.
fn repaired_under_a_new_leader() -> (TestCluster, usize) {
    let mut cluster = with_keys(0);
    // The preferred leader ends up leading, so that balancing does not move the leadership again.
    let preferred = cluster.leader();
    let [damaged, source] = cluster.followers()[..] else { panic!("two followers") };
    cluster.transfer(preferred, source);
    cluster
        .wait_until("the source to lead", |world| serving_leader(world, group()) == Some(source));
    damage(&mut cluster, damaged, "a");
    notice(&mut cluster, damaged);

    cluster.wait_until("the transfer", |world| !world.nodes[damaged].disk.partial.is_empty());
    cluster.transfer(source, preferred);
    cluster.wait_until("a new leader", |world| world.leader(group()) == Some(preferred));
    cluster.wait_until("healthy replicas", is_healed);
    assert!(offers_snapshot(&cluster.world, source));
    (cluster, source)
}

#[test]
fn a_former_leader_drops_its_snapshot_once_a_scrub_starts() {
    let (mut cluster, source) = repaired_under_a_new_leader();
    cluster.execute(ClusterCommand::Scrub { at_ms: 0 });
    cluster.wait_within(3 * SECONDS, "its end", |world| !offers_snapshot(world, source));
    assert_ne!(cluster.leader(), source);
    cluster.heal_and_check();
}

#[test]
fn a_leader_drops_a_snapshot_whose_transfer_it_did_not_see_end() {
    let (mut cluster, source) = repaired_under_a_new_leader();
    cluster.transfer(cluster.leader(), source);
    cluster.wait_within(2 * SECONDS, "its end", |world| !offers_snapshot(world, source));
    cluster.heal_and_check();
}

/// A snapshot keeps damaged files in use, and scrubs fail until those are gone.
#[test]
fn a_snapshot_that_no_transfer_has_used_is_dropped_soon() {
    let mut cluster = with_keys(0);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    damage(&mut cluster, follower, "a");
    notice(&mut cluster, follower);

    cluster.wait_until("the snapshot", |world| offers_snapshot(world, leader));
    cluster.isolate(follower);
    cluster.wait_within(2 * SECONDS, "its end", |world| !offers_snapshot(world, leader));
    cluster.heal_and_check();
}

#[test]
fn a_replica_that_needs_a_snapshot_supplies_the_rows_that_have_not_changed() {
    let mut cluster = with_keys(0);
    let leader = cluster.leader();
    let [lagging, down] = cluster.followers()[..] else { panic!("two followers") };
    let hole = RowRange { to: range_of("b").to, ..range_of("a") };
    assert!(cluster.world.nodes[leader].disk.damage_range(PARTITION, hole));

    cluster.world.kill(lagging, 600 * SECONDS);
    let last = cluster.world.summary(leader, group()).expect("it leads").last;
    while cluster.world.summary(leader, group()).is_some_and(|it| it.first <= last.next()) {
        cluster.write(leader, "b", "new");
    }
    cluster.world.kill(down, 600 * SECONDS);
    cluster.world.nodes[lagging].down_until = 0;
    cluster.start(lagging);

    cluster.wait_within(30 * SECONDS, "the rebuild", |world| world.counters.rebuilds > 0);
    cluster.wait_within(30 * SECONDS, "healthy replicas", is_healed);
    cluster.write(cluster.leader(), "c", "new");
    assert_eq!(value(&cluster, lagging, "a"), Some(Bytes::from("old")));
    assert_eq!(value(&cluster, lagging, "b"), Some(Bytes::from("new")));
    cluster.heal_and_check();
}

#[test]
fn an_old_owner_in_its_grace_period_supplies_a_row_that_no_voter_can_read() {
    for is_written in [false, true] {
        let mut cluster = with_keys(1);
        let old_owner = cluster.followers()[0];
        let plan = cluster.plan(&[cluster.replace(old_owner, 3)]);
        cluster.await_step(Step::Serving);
        cluster.run(3 * SECONDS);

        let voters: Vec<usize> = (0..4).filter(|node| *node != old_owner).collect();
        voters.iter().for_each(|voter| damage(&mut cluster, *voter, "b"));
        if is_written {
            // Only the old owner can apply this.
            cluster.write_if(cluster.leader(), "b", "new", Condition::Present);
        } else {
            voters.iter().for_each(|voter| notice(&mut cluster, *voter));
        }

        cluster.wait_within(30 * SECONDS, "healthy replicas", is_healed);
        let expected = Bytes::from(if is_written { "new" } else { "old" });
        assert_eq!(value(&cluster, voters[0], "b"), Some(expected));
        cluster.end_grace(plan);
        cluster.heal_and_check();
    }
}

#[test]
fn an_outgoing_voter_supplies_a_row_that_no_incoming_voter_can_read() {
    for is_written in [false, true] {
        let mut cluster = with_keys(1);
        let outgoing = cluster.followers()[0];
        cluster.hold(Some(Hold::Joint));
        let plan = cluster.plan(&[cluster.replace(outgoing, 3)]);
        let is_joint = |world: &World, node| {
            world.summary(node, group()).is_some_and(|it| it.configuration.is_joint())
        };
        cluster.wait_within(10 * SECONDS, "a joint configuration", |world| {
            (0..4).all(|node| is_joint(world, node))
        });

        let incoming: Vec<usize> = (0..4).filter(|node| *node != outgoing).collect();
        incoming.iter().for_each(|voter| damage(&mut cluster, *voter, "b"));
        if is_written {
            cluster.write_if(cluster.leader(), "b", "new", Condition::Present);
        } else {
            incoming.iter().for_each(|voter| notice(&mut cluster, *voter));
        }

        cluster.wait_within(30 * SECONDS, "healthy replicas", is_healed);
        let expected = Bytes::from(if is_written { "new" } else { "old" });
        assert_eq!(value(&cluster, incoming[0], "b"), Some(expected));

        cluster.hold(None);
        cluster.await_step(Step::Serving);
        cluster.end_grace(plan);
        cluster.heal_and_check();
    }
}

#[test]
fn replicas_that_lose_one_key_in_files_of_different_periods_recover_it() {
    let mut cluster = with_keys(0);
    let leader = cluster.leader();
    let [first, second] = cluster.followers()[..] else { panic!("two followers") };
    let records = || RowRange { from: RowKey::START, to: RowKey::FIRST_SYSTEM };
    damage(&mut cluster, first, "a");
    for node in [leader, second] {
        cluster.world.nodes[node].disk.flush(PARTITION);
    }

    cluster.write(leader, "b", "new");
    let is_new = |world: &World, node| stored(world, node, "b").is_some_and(|it| it.value == "new");
    cluster.wait_until("three copies", |world| (0..3).all(|node| is_new(world, node)));
    assert!(cluster.world.nodes[first].disk.is_damaged(PARTITION), "it was repaired too early");
    for node in [leader, second] {
        assert!(cluster.world.nodes[node].disk.damage_range(PARTITION, records()));
    }
    (0..3).for_each(|node| notice(&mut cluster, node));

    cluster.wait_within(30 * SECONDS, "healthy replicas", is_healed);
    assert!(cluster.world.counters.pages_from_older_files > 0);
    for node in 0..3 {
        let values = KEYS.map(|key| value(&cluster, node, key).expect("no key is lost"));
        assert_eq!(values, ["old", "new", "old"], "n{node}");
    }
    cluster.heal_and_check();
}

#[test]
fn a_row_that_is_unreadable_everywhere_is_named_and_never_taken_for_absent() {
    let mut cluster = with_keys(0);
    (0..3).for_each(|node| damage(&mut cluster, node, "b"));
    let create = cluster.write_if(cluster.leader(), "b", "new", Condition::Absent);
    cluster.run(60 * SECONDS);

    assert!(!matches!(cluster.response(create), Some(Reply::Written(_))));
    assert_eq!(cluster.world.counters.rebuilds, 0);
    for node in 0..3 {
        let summary = cluster.world.summary(node, group()).expect("it has a replica");
        assert_eq!(summary.unreadable, [range_of("b").to_string()], "n{node}");
    }
}
