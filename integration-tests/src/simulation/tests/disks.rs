//! Disk scenarios: stalled syncs, truncated logs, interrupted snapshots, and damaged or wiped disks.

use kvcore::faults::Hold;
use kvcore::group::Role;
use kvcore::partition::{Command, Condition};
use kvcore::{GroupId, Reply};
use migration::Step;
use placement::Change;

use super::stage::{FOR_EVER, MOMENT, PARTITION, Stage, TAKE_OVER, group, serving_leader};
use crate::simulation::fixtures::node_id;
use crate::simulation::profile::{MILLIS, Profile, SECONDS, Setup};

/// Writes enough to truncate the entries that an absent follower needs.
fn outgrow_the_log(stage: &mut Stage) {
    for number in 0..250 {
        let leader = stage.leader();
        let value = "x".repeat(200);
        stage.write(leader, &format!("k{}", number % 10), &value);
    }
}

#[test]
fn others_take_over_within_two_seconds_when_a_leaders_sync_hangs() {
    let mut stage = Stage::of(3, 0);
    let leader = stage.leader();
    stage.world.stall(leader, 20 * SECONDS);
    stage.put(leader, "k", "under way");
    // The leader transfers leadership as soon as it detects the stall, without an election timeout.
    stage.within(TAKE_OVER / 2, "another leader that serves", |world| {
        serving_leader(world, group()).is_some_and(|it| it != leader)
    });
    let next = stage.leader();
    stage.write(next, "k", "v");
    stage.run(3 * SECONDS);
    assert_eq!(stage.leader(), next, "nothing is handed back while the disk hangs");
    stage.ends_well();
}

#[test]
fn a_leader_whose_sync_hangs_hands_over_to_nodes_whose_disks_have_recovered() {
    let mut stage = Stage::of(3, 0);
    let leader = stage.leader();
    for follower in stage.followers() {
        stage.world.stall(follower, 1200 * MILLIS);
        stage.write(leader, "k", "1");
        stage.run(2 * SECONDS);
    }
    assert_eq!(stage.leader(), leader);
    stage.world.stall(leader, 20 * SECONDS);
    stage.put(leader, "k", "2");
    stage.within(TAKE_OVER / 2, "a new leader without an election timeout", |world| {
        serving_leader(world, group()).is_some_and(|it| it != leader)
    });
    stage.ends_well();
}

#[test]
fn a_replica_that_cannot_read_a_record_gives_way_and_takes_all_data_anew() {
    for is_leader in [true, false] {
        let mut stage = Stage::of(3, 0);
        let leader = stage.leader();
        stage.write(leader, "k", "1");
        stage.run(SECONDS);
        let damaged = if is_leader { leader } else { stage.followers()[0] };
        assert!(stage.world.nodes[damaged].disk.damage(PARTITION));
        // Only a conditional write reads the existing record.
        let key = bytes::Bytes::from_static(b"k");
        let command = Command::Delete { key, condition: Condition::Present };
        let request = stage.world.write(leader, PARTITION, command);
        stage.within(20 * SECONDS, "the data to be replaced", |world| {
            world.counters.damage_mended == 1 && !world.nodes[damaged].disk.is_damaged(PARTITION)
        });
        if !is_leader {
            assert!(matches!(stage.answer(request), Some(Reply::Written(_))));
        }
        let next = stage.leader();
        stage.write(next, "k", "2");
        stage.ends_well();
    }
}

#[test]
fn a_target_that_cannot_read_its_copy_takes_another_and_the_plan_goes_on() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.write(leader, "k", "1");
    let going = stage.followers()[0];
    stage.hold(Some(Hold::At(Step::CatchingUp)));
    stage.plan(&[stage.replace(going, 3)]);
    stage.await_step(Step::CatchingUp);
    // The target detects the damage when it computes the digest for the checksum gate.
    assert!(stage.world.nodes[3].disk.damage(PARTITION));
    stage.hold(None);
    stage.await_step(Step::Serving);
    assert!(!stage.world.nodes[3].disk.is_damaged(PARTITION));
    stage.ends_well();
}

#[test]
fn writes_go_on_while_a_followers_sync_hangs() {
    let mut stage = Stage::of(3, 0);
    let leader = stage.leader();
    let follower = stage.followers()[0];
    stage.world.stall(follower, 20 * SECONDS);
    for number in 0..50 {
        let began = stage.world.now;
        stage.write(leader, "k", &number.to_string());
        assert!(stage.world.now - began < 100 * MILLIS);
    }
    assert_eq!(stage.leader(), leader);
    stage.ends_well();
}

#[test]
fn group_zero_moves_away_from_a_node_whose_sync_hangs() {
    let mut stage = Stage::of(3, 0);
    let leader = stage.world.leader(GroupId::CLUSTER).expect("group 0 has a leader");
    stage.world.stall(leader, 20 * SECONDS);
    // The write starts a sync, which hangs.
    stage.put(leader, "k", "v");
    stage.within(TAKE_OVER, "another leader of group 0", |world| {
        serving_leader(world, GroupId::CLUSTER).is_some_and(|it| it != leader)
    });
    stage.ends_well();
}

#[test]
fn a_follower_whose_place_in_the_log_is_gone_comes_back_by_snapshot() {
    let mut stage = Stage::of(3, 0);
    let follower = stage.followers()[0];
    stage.world.kill(follower, FOR_EVER / 2);
    outgrow_the_log(&mut stage);
    let first = stage.world.summary(stage.leader(), group()).map(|it| it.first.get());
    assert!(first > Some(100), "the log was truncated: {first:?}");
    let installed = stage.world.counters.snapshots_installed;
    stage.start(follower);
    let leader = stage.leader();
    let applied = stage.world.summary(leader, group()).map(|it| it.applied);
    stage.until("it to catch up", |world| {
        world.summary(follower, group()).map(|it| it.applied) >= applied
    });
    assert!(stage.world.counters.snapshots_installed > installed);
    stage.ends_well();
}

/// Sets up a slow snapshot transfer to a follower. Returns once the transfer is in progress.
fn slow_copy() -> (Stage, usize) {
    let profile = Profile { chunk: 40 * MILLIS..60 * MILLIS, ..Setup::scripted(2).profile };
    let mut stage = Stage::with(Setup { profile, ..Setup::scripted(2) });
    let follower = stage.followers()[0];
    stage.world.kill(follower, FOR_EVER / 2);
    outgrow_the_log(&mut stage);
    stage.start(follower);
    stage.until("a transfer", |world| {
        world.nodes[follower]
            .process
            .as_ref()
            .is_some_and(|it| it.copying.values().any(|copying| copying.chunks > 2))
    });
    (stage, follower)
}

#[test]
fn a_snapshot_goes_on_after_its_source_died() {
    let (mut stage, follower) = slow_copy();
    let source = stage.leader();
    stage.world.crash(source, 0, 300 * MILLIS);
    stage.run(SECONDS);
    stage.within(10 * SECONDS, "the follower to catch up", |world| {
        let leader = serving_leader(world, group());
        let applied = leader.and_then(|it| world.summary(it, group())).map(|it| it.applied);
        applied.is_some() && world.summary(follower, group()).map(|it| it.applied) == applied
    });
    stage.ends_well();
}

#[test]
fn half_a_snapshot_is_never_readable_after_its_receiver_died() {
    let (mut stage, follower) = slow_copy();
    let applied = stage.world.summary(follower, group()).map(|it| it.applied);
    stage.world.crash(follower, 0, MOMENT);
    stage.until("it to run again", |world| world.nodes[follower].process.is_some());
    // The old state is intact, and the partial snapshot is swept.
    assert_eq!(stage.world.summary(follower, group()).map(|it| it.applied), applied);
    let installations = stage.world.nodes[follower].disk.visible().data.keys();
    assert!(
        installations.filter(|(partition, _)| group().partition() == Some(*partition)).count() < 2
    );
    stage.ends_well();
}

#[test]
fn a_replica_whose_snapshot_is_not_durable_does_not_campaign() {
    let (mut stage, follower) = slow_copy();
    let applied = stage.world.summary(follower, group()).map(|it| it.applied);
    stage.world.stall(follower, 20 * SECONDS);
    stage.until("the snapshot to be installed", |world| {
        world.summary(follower, group()).map(|it| it.applied) > applied
    });
    // raft-rs would look for configuration changes in the gap that the snapshot leaves.
    stage.isolate(follower);
    stage.run(4 * SECONDS);
    assert_eq!(stage.world.summary(follower, group()).map(|it| it.role), Some(Role::Follower));
    stage.ends_well();
}

#[test]
fn a_wiped_node_comes_as_a_new_one_and_never_votes_as_the_old_one() {
    let mut stage = Stage::of(3, 0);
    let wiped = stage.followers()[0];
    let lost = stage.replica(wiped);
    let version = {
        let leader = stage.leader();
        stage.write(leader, "k", "v")
    };
    stage.world.kill(wiped, FOR_EVER / 2);
    stage.world.nodes[wiped].disk.wipe();
    stage.world.nodes[wiped].id = node_id(wiped, 1);
    stage.world.nodes[wiped].wipes = 1;
    // The wiped node returns at the same address during a failover.
    let leader = stage.leader();
    stage.world.kill(leader, 2 * SECONDS);
    stage.start(wiped);
    stage.run(1800 * MILLIS);
    assert!(stage.world.summary(wiped, group()).is_none(), "it holds no replica");
    let alone = (0..3).find(|node| *node != leader && *node != wiped).expect("one is left");
    assert_ne!(stage.world.leader(group()), Some(alone), "nobody voted for it");
    stage.until("two of three", |world| serving_leader(world, group()).is_some());
    // The wiped node replaces the lost replica under its new identity.
    stage.until("a leader of group 0", |world| serving_leader(world, GroupId::CLUSTER).is_some());
    stage.world.register_spares();
    stage.until("its registration", |world| {
        world.oracle.cluster().is_some_and(|it| it.nodes.contains_key(&node_id(wiped, 1)))
    });
    stage.plan(&[Change::Remove(node_id(wiped, 0)), stage.join(wiped)]);
    stage.await_step(Step::Serving);
    assert!(!stage.voters().contains(&lost));
    stage.until("it to have the data", |world| {
        super::stage::stored(world, wiped, "k").is_some_and(|record| record.version == version)
    });
    let leader = stage.leader();
    let read = stage.read(leader);
    assert_eq!(stage.await_answer(read), Reply::Readable);
}
