//! Snapshot transfers that are slow, interrupted, or outpaced by writes.

use kvcore::group::TransferState;
use kvcore::message::TransferFailure;
use kvcore::{GroupId, ReplicaId, Reply, Settings};
use placement::PartitionId;

use super::test_cluster::*;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::{Profile, Setup, World};

/// Sets up a follower that restarts after the entries it needs were truncated. `chunk` is the time
/// per snapshot chunk.
fn with_an_absent_follower(chunk: std::ops::Range<u64>) -> (TestCluster, usize, ReplicaId) {
    let profile = Profile { clients: 0, chunk, ..Profile::calm() };
    let mut cluster = TestCluster::with(Setup { profile, spares: 0, ..Setup::scripted(3) });
    let leader = cluster.leader();
    let absent = cluster.followers()[0];
    let replica = cluster.replica(absent);
    let last = cluster.world.summary(absent, group()).expect("it holds a replica").last;
    cluster.world.kill(absent, 4 * SECONDS);
    for number in 0..60 {
        cluster.write(leader, &format!("k{}", number % 4), &"v".repeat(1000));
    }
    cluster.wait_until("truncation past the follower's log", |world| {
        world.summary(leader, group()).is_some_and(|it| it.first > last.next())
    });
    cluster.wait_within(10 * SECONDS, "it to be back", |world| {
        world.nodes[absent].is_running() && world.leader(group()) == Some(leader)
    });
    (cluster, absent, replica)
}

fn transfer_of(world: &World, replica: ReplicaId) -> Option<TransferState> {
    let leader = world.leader(group())?;
    world.nodes[leader].process.as_ref()?.core.transfer_of(group(), replica)
}

fn is_caught_up(world: &World, node: usize) -> bool {
    let leader = world.leader(group()).and_then(|leader| world.summary(leader, group()));
    let here = world.summary(node, group());
    leader.zip(here).is_some_and(|(leader, here)| here.applied == leader.last)
}

#[test]
fn a_slow_transfer_is_not_treated_as_stalled() {
    // Each chunk takes several times as long as the stall timeout.
    let (mut cluster, absent, replica) = with_an_absent_follower(3 * SECONDS..4 * SECONDS);
    let mut seen = Vec::new();
    cluster.wait_within(60 * SECONDS, "the transfer to complete", |world| {
        seen.extend(transfer_of(world, replica));
        is_caught_up(world, absent)
    });
    seen.dedup();
    assert!(seen.iter().all(|transfer| transfer.failures == 0), "{seen:?}");
    assert!(seen.iter().all(|transfer| transfer.last_failure.is_none()), "{seen:?}");
    assert!(
        seen.iter()
            .any(|transfer| 0 < transfer.bytes_done && transfer.bytes_done < transfer.bytes_total)
    );
    assert!(seen.is_sorted_by_key(|transfer| transfer.bytes_done), "{seen:?}");
    assert_eq!(cluster.world.counters.snapshots_broken_off, 0);
    cluster.wait_until("the transfer state to be cleared", |world| {
        transfer_of(world, replica).is_none()
    });
    cluster.heal_and_check();
}

#[test]
fn a_transfer_continues_under_another_leader() {
    let (mut cluster, absent, replica) = with_an_absent_follower(900 * MILLIS..SECONDS);
    let leader = cluster.leader();
    cluster.wait_within(10 * SECONDS, "some chunks", |world| {
        transfer_of(world, replica).is_some_and(|transfer| transfer.bytes_done > 0)
    });
    let built = cluster.world.snapshots;
    let next = cluster.followers().into_iter().find(|node| *node != absent).expect("three nodes");
    // Retry, because right after a quorum check the leader considers no follower recently active.
    let is_transferred = (0..5).any(|_| {
        cluster.run(50 * MILLIS);
        let request = cluster.transfer(leader, next);
        cluster.await_response(request) == Reply::Done
    });
    assert!(is_transferred);
    cluster.wait_until("the next leader to track the transfer", |world| {
        world.leader(group()) == Some(next) && transfer_of(world, replica).is_some()
    });
    cluster
        .wait_within(20 * SECONDS, "the transfer to complete", |world| is_caught_up(world, absent));
    assert_eq!(cluster.world.snapshots, built, "no snapshot was built for nothing");
    assert_eq!(cluster.world.counters.snapshots_broken_off, 0);
    cluster.heal_and_check();
}

#[test]
fn a_transfer_resumes_after_a_restart_of_its_target_and_starts_over_after_one_of_its_source() {
    for is_source in [false, true] {
        let (mut cluster, absent, replica) = with_an_absent_follower(900 * MILLIS..SECONDS);
        cluster.wait_within(10 * SECONDS, "some chunks", |world| {
            transfer_of(world, replica).is_some_and(|transfer| transfer.bytes_done > 0)
        });
        let built = cluster.world.snapshots;
        cluster.world.kill(if is_source { cluster.leader() } else { absent }, 500 * MILLIS);
        cluster.wait_within(60 * SECONDS, "the transfer to complete", |world| {
            is_caught_up(world, absent)
        });
        assert_eq!(cluster.world.counters.snapshots_resumed > 0, !is_source);
        assert_eq!(cluster.world.snapshots, built + u64::from(is_source));
        cluster.heal_and_check();
    }
}

#[test]
fn a_transfer_outpaced_by_writes_retains_its_limit_of_log_and_then_backs_off() {
    // The first chunk arrives before the log has reached its limit, and the last long after that.
    let (mut cluster, absent, replica) = with_an_absent_follower(400 * MILLIS..500 * MILLIS);
    let leader = cluster.leader();
    let mut kept = Vec::new();
    let mut failures = 0;
    let mut blocked = false;
    for number in 0..1500 {
        cluster.write(leader, &format!("k{}", number % 4), &"v".repeat(1000));
        cluster.run(10 * MILLIS);
        let Some(transfer) = transfer_of(&cluster.world, replica) else { continue };
        if let Some(TransferFailure::LogOverrun { kept_bytes }) = transfer.last_failure {
            kept.push(kept_bytes);
            let now = cluster.world.nodes[leader].clock.local(cluster.world.now);
            let pause = transfer.next_attempt.map(|at| at.since(now));
            // The first backoff after any other failure is 200 ms.
            blocked |=
                transfer.failures == 1 && pause.is_some_and(|pause| pause.as_millis() >= 600);
        }
        failures = failures.max(transfer.failures);
    }
    kept.dedup();
    assert_eq!(kept, [cluster.world.setup.settings.log_transfer_bytes_max]);
    assert!(blocked, "it waits for as long as the attempt took");
    assert!((2..11).contains(&failures), "{failures} failures");
    // The transfer completes once the writes stop.
    cluster
        .wait_within(90 * SECONDS, "the transfer to complete", |world| is_caught_up(world, absent));
    cluster.wait_until("the transfer state to be cleared", |world| {
        transfer_of(world, replica).is_none()
    });
    cluster.heal_and_check();
}

#[test]
fn failed_transfers_back_off_exponentially() {
    let (mut cluster, absent, replica) = with_an_absent_follower(100 * MILLIS..110 * MILLIS);
    let leader = cluster.leader();
    // Keep deleting the leader's snapshot files, so that the follower accepts each offer but gets
    // no chunk.
    let mut pauses = Vec::new();
    for _ in 0..400 {
        cluster.run(20 * MILLIS);
        cluster.world.nodes[leader].disk.snapshot_files.clear();
        let Some(transfer) = transfer_of(&cluster.world, replica) else { continue };
        if let (Some(TransferFailure::SnapshotMissing), Some(at)) =
            (transfer.last_failure, transfer.next_attempt)
        {
            let now = cluster.world.nodes[leader].clock.local(cluster.world.now);
            pauses.push((at, at.since(now).as_millis()));
        }
    }
    pauses.dedup_by_key(|(at, _)| *at);
    let pauses: Vec<u128> = pauses.into_iter().map(|(_, pause)| pause).collect();
    assert!(pauses.len() >= 4, "{pauses:?}");
    // The backoff is 200, 400, 800, 1600 and then 2000 ms. It is observed up to 60 ms after it
    // starts.
    for (pause, expected) in pauses.iter().zip([200, 400, 800, 1600, 2000, 2000, 2000]) {
        assert!((expected - 60..=expected).contains(pause), "{pauses:?}");
    }
    cluster
        .wait_within(20 * SECONDS, "the transfer to complete", |world| is_caught_up(world, absent));
    cluster.heal_and_check();
}

#[test]
fn small_transfers_do_not_wait_for_round_trips() {
    let settings = Settings { log_truncate_bytes: 1 << 10, ..Settings::default() };
    let setup = Setup { partition_bits: 6, spares: 1, settings, ..Setup::scripted(3) };
    let mut cluster = TestCluster::with(setup);
    for partition in (0..64).map(PartitionId::new) {
        // Write more than the log retains, so that a new replica needs a snapshot.
        for _ in 0..8 {
            let leader = cluster
                .world
                .leader(GroupId::of_partition(partition))
                .expect("the group has a leader");
            let key = format!("k{partition}");
            let request = cluster.world.put(leader, partition, &key, &"v".repeat(500));
            cluster.await_response(request);
        }
    }
    let join = cluster.join(3);
    let began = cluster.world.now;
    cluster.plan(&[join]);
    cluster.wait_within(10 * SECONDS, "the new ring", |world| {
        world.oracle.cluster().is_some_and(|state| state.epoch().get() == 2)
    });
    assert_eq!(cluster.world.snapshots, 48);
    // Eight transfers run at a time. Each waits for a few ticks of its leader and of group 0's
    // leader.
    let rounds = 48 / 8;
    let taken = cluster.world.now - began;
    assert!(taken < (rounds + 2) * 500 * MILLIS, "{} ms", taken / MILLIS);
    cluster.heal_and_check();
}

#[test]
fn a_small_move_waits_for_few_ticks() {
    let mut cluster = TestCluster::with(Setup { spares: 1, ..Setup::scripted(3) });
    let join = cluster.join(3);
    cluster.plan(&[join]);
    let began = cluster.world.now;

    cluster.wait_until("the new ring", |world| {
        world.oracle.cluster().is_some_and(|state| state.epoch().get() == 2)
    });

    let taken = cluster.world.now - began;
    assert!(taken < 300 * MILLIS, "{} ms", taken / MILLIS);
    cluster.heal_and_check();
}
