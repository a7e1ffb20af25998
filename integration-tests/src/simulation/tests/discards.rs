//! I25: a discard loses only the unreadable keys, and no replica continues with them.

use bytes::Bytes;
use kvcore::group::GroupSummary;
use kvcore::partition::Condition;
use kvcore::rebuild::Discard;
use kvcore::{Event, Level, LogIndex};

use super::rebuilds::{damage, is_healed, notice, offers_snapshot, value, with_keys};
use super::seeds::{run_all, seeds};
use super::test_cluster::{PARTITION, TestCluster, group, serving_leader};
use crate::simulation::profile::{FaultWeights, MICROS, MILLIS, Profile, SECONDS};
use crate::simulation::world::SimEvent;
use crate::simulation::{Setup, World, run};

const SEEDS: u64 = 72;

fn setup(seed: u64) -> Setup {
    let fault_weights = FaultWeights {
        damage_everywhere: 8,
        end_read_errors: 1,
        kill: 1,
        power: 1,
        isolate: 1,
        pause: 1,
        stall: 1,
        transfer_leader: 1,
        interrupt_transfer: 2,
        ..FaultWeights::default()
    };
    let profile = Profile {
        fault_weights,
        fault_interval: 300 * MILLIS..2 * SECONDS,
        operator_interval: 0..0,
        downtime: 5 * MILLIS..SECONDS,
        sync: 100 * MICROS..10 * MILLIS,
        think_time: 10 * MILLIS..80 * MILLIS,
        length: 25 * SECONDS,
        ..Profile::storm()
    };

    let nodes = Setup { initial_nodes: 3, spares: 0, zones: 3, ..Setup::of_seed(seed) };
    Setup { profile, level: Level::NEWEST, partition_bits: 1, ..nodes }
}

#[test]
fn every_invariant_holds_while_an_operator_discards_keys() {
    let (counters, failures) = run_all(seeds(SEEDS), setup, run);
    println!("{counters}");

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for hits in [
        counters.keys_discarded,
        counters.discards_before_entries,
        counters.promises_released,
        counters.restarts_needing_snapshots,
        counters.read_errors_ended,
    ] {
        assert!(hits > 0, "{counters}");
    }
}

fn promised(world: &World) -> Vec<usize> {
    let has_promised =
        |node: &usize| world.summary(*node, group()).is_some_and(|it| it.needs_snapshot.is_some());
    (0..world.nodes.len()).filter(has_promised).collect()
}

/// Makes "b" unreadable everywhere, with a conditional write of it in the log, and starts a discard.
fn about_to_discard() -> TestCluster {
    let mut cluster = with_keys(0);
    (0..3).for_each(|node| damage(&mut cluster, node, "b"));
    cluster.write_if(cluster.leader(), "b", "new", Condition::Present);
    cluster.run(10 * SECONDS);

    cluster.world.discard_unreadable();
    cluster.wait_until("a promise", |world| !promised(world).is_empty());
    cluster
}

fn restart_with_readable_rows(cluster: &mut TestCluster, node: usize) {
    cluster.world.kill(node, 0);
    cluster.world.end_read_errors(node);
}

fn assert_heals_with(mut cluster: TestCluster, expected: Option<&'static str>) {
    cluster.wait_within(30 * SECONDS, "healthy replicas", |world| {
        let is_healthy = |node| world.summary(node, group()).is_some_and(|it| !it.is_damaged);
        is_healed(world) && (0..3).all(is_healthy)
    });
    cluster.run(SECONDS);

    for node in 0..3 {
        assert_eq!(value(&cluster, node, "a"), Some(Bytes::from("old")), "n{node}");
        assert_eq!(value(&cluster, node, "b"), expected.map(Bytes::from), "n{node}");
    }
    cluster.heal_and_check();
}

#[test]
fn a_replica_that_has_missed_a_discard_waits_for_its_snapshot_after_a_restart() {
    let mut cluster = about_to_discard();
    cluster.wait_until("the discard", |world| world.counters.discards > 0);

    let waiting = promised(&cluster.world);
    assert_eq!(waiting.len(), 2);
    waiting.into_iter().for_each(|node| restart_with_readable_rows(&mut cluster, node));
    assert_heals_with(cluster, None);
}

/// Only the leader has applied the writes, and no replica could do so again.
#[test]
fn acknowledged_writes_survive_a_power_failure_once_the_damage_is_known() {
    let mut cluster = with_keys(0);
    let leader = cluster.leader();
    cluster.followers().into_iter().for_each(|node| damage(&mut cluster, node, "b"));
    let unrepeatable = cluster.write_if(leader, "b", "new", Condition::Present);
    cluster.write(leader, "c", "new");
    assert!(cluster.response(unrepeatable).is_some());
    let acknowledged = cluster.stored(leader, "c");

    damage(&mut cluster, leader, "b");
    notice(&mut cluster, leader);
    cluster.run(20 * MILLIS);
    cluster.world.crash(leader, 0, 0);
    cluster.run(10 * SECONDS);

    assert_eq!(cluster.stored(leader, "c"), acknowledged);
    cluster.world.discard_unreadable();
    assert_heals_with(cluster, None);
}

/// A discard keeps the log, so the snapshot is recent enough for the followers. It has the lost key.
#[test]
fn a_snapshot_whose_build_outlasts_a_discard_is_not_offered() {
    let mut cluster = with_keys(0);
    let leader = cluster.leader();
    let [first, second] = cluster.followers()[..] else { panic!("two followers") };
    damage(&mut cluster, first, "b");
    notice(&mut cluster, first);

    while !offers_snapshot(&cluster.world, leader) {
        cluster.world.step().expect("no invariant is violated");
    }
    let ends_build =
        |it: &SimEvent| matches!(it, SimEvent::Deliver { event: Event::SnapshotBuilt { .. }, .. });
    let end_of_build = cluster.world.take_event(ends_build).expect("the build is in progress");
    let summary = |world: &World| world.summary(leader, group()).expect("it holds a replica");
    let index = summary(&cluster.world).applied;
    let files =
        |world: &World| Vec::from_iter(world.nodes[leader].disk.snapshot_files.keys().copied());
    let [obsolete] = files(&cluster.world)[..] else { panic!("one snapshot") };

    for node in [leader, second] {
        damage(&mut cluster, node, "b");
        notice(&mut cluster, node);
    }
    cluster
        .wait_within(20 * SECONDS, "the lost key", |world| !summary(world).unreadable.is_empty());
    let discard = Discard { partition: PARTITION, evicted: Vec::new() };
    cluster.world.deliver(leader, Event::DiscardUnreadable(discard));
    cluster.wait_within(20 * SECONDS, "the discard", |world| !summary(world).is_damaged);
    // The followers request their snapshots.
    cluster.run(3 * SECONDS);
    assert!(
        summary(&cluster.world).first <= index.next(),
        "the log no longer follows the snapshot"
    );

    cluster.world.after(0, end_of_build);
    cluster.run(20 * MILLIS);
    assert!(!files(&cluster.world).contains(&obsolete), "the obsolete snapshot is on offer");
    assert_heals_with(cluster, None);
}

#[test]
fn a_replica_that_has_promised_starts_no_discard_of_its_own() {
    let mut cluster = about_to_discard();
    cluster.wait_until("both promises", |world| promised(world).len() == 2);
    let waiting = promised(&cluster.world);
    let discarder = (0..3).find(|node| !waiting.contains(node)).expect("it has not promised");
    cluster.world.kill(discarder, 0);
    cluster.run(MILLIS);

    discard_on(&mut cluster, waiting[0]);
    cluster.run(20 * SECONDS);
    assert_eq!(cluster.world.counters.discard_promises, 2);

    cluster.world.discard_unreadable();
    assert_heals_with(cluster, None);
}

#[test]
fn a_promise_ends_although_no_replica_can_send_a_snapshot() {
    let mut cluster = about_to_discard();
    cluster.wait_until("both promises", |world| promised(world).len() == 2);
    let waiting = promised(&cluster.world);
    let discarder = (0..3).find(|node| !waiting.contains(node)).expect("it has not promised");
    cluster.world.kill(discarder, 0);

    cluster.wait_within(20 * SECONDS, "their end", |world| promised(world).is_empty());
    assert_eq!(cluster.world.counters.discards, 0);
}

#[test]
fn a_promise_ends_when_a_restart_has_ended_the_discard() {
    let mut cluster = about_to_discard();
    (0..3).for_each(|node| restart_with_readable_rows(&mut cluster, node));

    cluster.wait_within(20 * SECONDS, "its end", |world| world.counters.damage_mended > 0);
    assert_heals_with(cluster, Some("new"));
}

#[test]
fn a_replica_whose_read_error_passes_after_its_promise_supplies_the_rows() {
    let mut cluster = about_to_discard();
    let readable = promised(&cluster.world)[0];
    restart_with_readable_rows(&mut cluster, readable);

    assert_heals_with(cluster, Some("new"));
}

fn summary(cluster: &TestCluster, node: usize) -> GroupSummary {
    cluster.world.summary(node, group()).expect("it has a replica")
}

/// Writes a few large values, until the leader has truncated the entry after `index`.
fn truncate_past(cluster: &mut TestCluster, leader: usize, index: LogIndex) {
    while summary(cluster, leader).first <= index.next() {
        cluster.write(leader, "c", &"x".repeat(512));
    }
}

fn lose_key(cluster: &mut TestCluster, nodes: [usize; 2], key: &str) {
    nodes.into_iter().for_each(|node| damage(cluster, node, key));
    nodes.into_iter().for_each(|node| notice(cluster, node));
}

fn restart(cluster: &mut TestCluster, node: usize) {
    cluster.world.nodes[node].down_until = 0;
    cluster.start(node);
}

fn discard_on(cluster: &mut TestCluster, node: usize) {
    let discard = Discard { partition: PARTITION, evicted: Vec::new() };
    cluster.world.deliver(node, Event::DiscardUnreadable(discard));
}

#[test]
fn a_damaged_leader_replicates_to_a_follower_whose_snapshot_was_never_acknowledged() {
    let mut cluster = with_keys(0);
    let leader = cluster.leader();
    let [lagging, other] = cluster.followers()[..] else { panic!("two followers") };
    let acknowledged = summary(&cluster, lagging).last;
    cluster.world.kill(lagging, 600 * SECONDS);
    truncate_past(&mut cluster, leader, acknowledged);

    restart(&mut cluster, lagging);
    cluster.wait_until("the snapshot", |world| {
        world.summary(lagging, group()).is_some_and(|it| it.applied > acknowledged)
    });
    let installed = summary(&cluster, lagging).last;
    cluster.world.kill(lagging, 600 * SECONDS);
    cluster.write(leader, "b", "new");
    cluster.run(300 * MILLIS);
    lose_key(&mut cluster, [leader, other], "b");
    cluster.run(10 * SECONDS);

    assert_eq!(cluster.leader(), leader);
    assert!(summary(&cluster, leader).first <= installed.next());
    restart(&mut cluster, lagging);
    assert_heals_with(cluster, Some("new"));
}

#[test]
fn a_deposed_leader_with_a_long_uncommitted_log_does_not_block_a_discard() {
    let mut cluster = with_keys(0);
    let deposed = cluster.leader();
    let [first, second] = cluster.followers()[..] else { panic!("two followers") };
    let committed = summary(&cluster, deposed).last;
    cluster.isolate(deposed);
    for _ in 0..150 {
        cluster.put(deposed, "c", "lost");
        cluster.run(4 * MILLIS);
    }

    cluster.wait_until("a new leader", |world| {
        serving_leader(world, group()).is_some_and(|it| it != deposed)
    });
    let leader = cluster.leader();
    cluster.write(leader, "b", "new");
    truncate_past(&mut cluster, leader, committed);
    cluster.run(SECONDS);
    lose_key(&mut cluster, [first, second], "b");
    assert!(summary(&cluster, deposed).last >= summary(&cluster, leader).applied);

    cluster.world.network.heal();
    cluster.run(15 * SECONDS);
    cluster.world.discard_unreadable();
    assert_heals_with(cluster, None);
}

#[test]
fn a_follower_that_only_the_discarders_log_reaches_does_not_block_a_discard() {
    let mut cluster = with_keys(0);
    let discarder = cluster.leader();
    let [lagging, repaired] = cluster.followers()[..] else { panic!("two followers") };
    let next = summary(&cluster, lagging).last.next();
    cluster.world.kill(lagging, 600 * SECONDS);
    cluster.write(discarder, "b", "new");

    damage(&mut cluster, repaired, "a");
    notice(&mut cluster, repaired);
    cluster.wait_until("the repair", is_healed);
    cluster.run(SECONDS);
    cluster.transfer(discarder, repaired);
    cluster.wait_until("a new leader", |world| serving_leader(world, group()) == Some(repaired));
    lose_key(&mut cluster, [discarder, repaired], "b");
    restart(&mut cluster, lagging);
    cluster.run(15 * SECONDS);

    assert_eq!(cluster.leader(), repaired);
    assert!(summary(&cluster, discarder).first <= next && next < summary(&cluster, repaired).first);
    discard_on(&mut cluster, discarder);
    assert_heals_with(cluster, None);
}

#[test]
fn a_discarder_that_is_damaged_again_before_it_sends_a_snapshot_can_discard_again() {
    for discarder in 0..3 {
        let mut cluster = with_keys(0);
        (0..3).for_each(|node| damage(&mut cluster, node, "b"));
        (0..3).for_each(|node| notice(&mut cluster, node));
        cluster.run(10 * SECONDS);
        discard_on(&mut cluster, discarder);
        cluster.wait_within(10 * SECONDS, "the discard", |world| {
            world.summary(discarder, group()).is_some_and(|it| !it.is_damaged)
        });

        damage(&mut cluster, discarder, "c");
        notice(&mut cluster, discarder);
        cluster.run(10 * SECONDS);
        assert_eq!(promised(&cluster.world).len(), 2);
        cluster.world.discard_unreadable();
        assert_heals_with(cluster, None);
    }
}

#[test]
fn a_replica_that_has_missed_a_discard_promises_the_next_discarder() {
    let mut cluster = about_to_discard();
    cluster.wait_until("the discard", |world| world.counters.discards > 0);
    let [absent, next] = promised(&cluster.world)[..] else { panic!("two promises") };
    let first = 3 - absent - next;
    cluster.world.kill(absent, 600 * SECONDS);
    cluster.wait_within(20 * SECONDS, "a snapshot", |world| promised(world).is_empty());
    cluster.run(SECONDS);

    lose_key(&mut cluster, [first, next], "c");
    restart(&mut cluster, absent);
    cluster.run(10 * SECONDS);
    assert_eq!(promised(&cluster.world), [absent]);
    discard_on(&mut cluster, next);
    assert_heals_with(cluster, None);
}
