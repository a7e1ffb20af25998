//! Snapshot transfers that are slow, interrupted, or outpaced by writes.

use kvcore::group::CopyState;
use kvcore::message::CopyFailure;
use kvcore::{GroupId, ReplicaId, Reply, Settings};
use placement::PartitionId;

use super::stage::*;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::{Profile, Setup, World};

/// The initial and the maximum log retention for a transfer, in bytes. See `small_limits`.
const LOG_KEPT: [u64; 2] = [40 << 10, 80 << 10];

/// Sets up a follower that restarts after the entries it needs were truncated. `chunk` is the time per snapshot chunk.
fn with_an_absent_follower(chunk: std::ops::Range<u64>) -> (Stage, usize, ReplicaId) {
    let profile = Profile { clients: 0, chunk, ..Profile::calm() };
    let mut stage = Stage::with(Setup { profile, spares: 0, ..Setup::scripted(3) });
    let leader = stage.leader();
    let absent = stage.followers()[0];
    let replica = stage.replica(absent);
    let last = stage.world.summary(absent, group()).expect("it holds a replica").last;
    stage.world.kill(absent, 4 * SECONDS);
    for number in 0..60 {
        stage.write(leader, &format!("k{}", number % 4), &"v".repeat(1000));
    }
    stage.until("truncation past the follower's log", |world| {
        world.summary(leader, group()).is_some_and(|it| it.first > last.next())
    });
    stage.within(10 * SECONDS, "it to be back", |world| {
        world.nodes[absent].is_running() && world.leader(group()) == Some(leader)
    });
    (stage, absent, replica)
}

fn copy_of(world: &World, replica: ReplicaId) -> Option<CopyState> {
    let leader = world.leader(group())?;
    world.nodes[leader].process.as_ref()?.core.copy_of(group(), replica)
}

fn is_caught_up(world: &World, node: usize) -> bool {
    let leader = world.leader(group()).and_then(|leader| world.summary(leader, group()));
    let here = world.summary(node, group());
    leader.zip(here).is_some_and(|(leader, here)| here.applied == leader.last)
}

#[test]
fn a_slow_copy_is_not_taken_for_a_stalled_one() {
    // Each chunk takes several times as long as the stall timeout.
    let (mut stage, absent, replica) = with_an_absent_follower(3 * SECONDS..4 * SECONDS);
    let mut seen = Vec::new();
    stage.within(60 * SECONDS, "the transfer to complete", |world| {
        seen.extend(copy_of(world, replica));
        is_caught_up(world, absent)
    });
    seen.dedup();
    assert!(seen.iter().all(|copy| copy.attempts == 1), "{seen:?}");
    assert!(seen.iter().all(|copy| copy.last_failure.is_none()), "{seen:?}");
    assert!(seen.iter().any(|copy| 0 < copy.bytes_done && copy.bytes_done < copy.bytes_total));
    assert!(seen.is_sorted_by_key(|copy| copy.bytes_done), "{seen:?}");
    assert_eq!(stage.world.counters.snapshots_broken_off, 0);
    stage.until("the transfer state to be cleared", |world| copy_of(world, replica).is_none());
    stage.ends_well();
}

#[test]
fn a_copy_goes_on_under_another_leader() {
    let (mut stage, absent, replica) = with_an_absent_follower(900 * MILLIS..SECONDS);
    let leader = stage.leader();
    stage.within(10 * SECONDS, "some chunks", |world| {
        copy_of(world, replica).is_some_and(|copy| copy.bytes_done > 0)
    });
    let built = stage.world.snapshots;
    let next = stage.followers().into_iter().find(|node| *node != absent).expect("three nodes");
    // Retry, because right after a quorum check the leader considers no follower recently active.
    let is_transferred = (0..5).any(|_| {
        stage.run(50 * MILLIS);
        let request = stage.transfer(leader, next);
        stage.await_answer(request) == Reply::Done
    });
    assert!(is_transferred);
    stage.until("the next leader to track the transfer", |world| {
        world.leader(group()) == Some(next) && copy_of(world, replica).is_some()
    });
    stage.within(20 * SECONDS, "the transfer to complete", |world| is_caught_up(world, absent));
    assert_eq!(stage.world.snapshots, built, "no snapshot was built for nothing");
    assert_eq!(stage.world.counters.snapshots_broken_off, 0);
    stage.ends_well();
}

#[test]
fn a_transfer_resumes_after_a_restart_of_its_target_and_starts_over_after_one_of_its_source() {
    for is_source in [false, true] {
        let (mut stage, absent, replica) = with_an_absent_follower(900 * MILLIS..SECONDS);
        stage.within(10 * SECONDS, "some chunks", |world| {
            copy_of(world, replica).is_some_and(|copy| copy.bytes_done > 0)
        });
        let built = stage.world.snapshots;
        stage.world.kill(if is_source { stage.leader() } else { absent }, 500 * MILLIS);
        stage.within(60 * SECONDS, "the transfer to complete", |world| is_caught_up(world, absent));
        assert_eq!(stage.world.counters.snapshots_resumed > 0, !is_source);
        assert_eq!(stage.world.snapshots, built + u64::from(is_source));
        stage.ends_well();
    }
}

#[test]
fn a_copy_that_the_writes_outrun_gets_more_log_and_then_waits() {
    let (mut stage, absent, replica) = with_an_absent_follower(3 * SECONDS..4 * SECONDS);
    let leader = stage.leader();
    let mut kept = Vec::new();
    let mut attempts = 0;
    let mut blocked = false;
    for number in 0..1500 {
        stage.write(leader, &format!("k{}", number % 4), &"v".repeat(1000));
        stage.run(10 * MILLIS);
        let Some(copy) = copy_of(&stage.world, replica) else { continue };
        if let Some(CopyFailure::FellOffTheLog { kept_bytes }) = copy.last_failure {
            kept.push(kept_bytes);
            let now = stage.world.nodes[leader].clock.local(stage.world.now);
            let pause = copy.next_attempt.map(|at| at.since(now));
            blocked |= pause.is_some_and(|pause| pause.as_secs() >= 2);
        }
        attempts = attempts.max(copy.attempts);
    }
    kept.dedup();
    assert_eq!(kept, LOG_KEPT, "the bound doubles up to its limit");
    assert!(blocked, "after the limit it waits");
    assert!((3..12).contains(&attempts), "{attempts} attempts");
    // The transfer completes once the writes stop.
    stage.within(90 * SECONDS, "the transfer to complete", |world| is_caught_up(world, absent));
    stage.until("the transfer state to be cleared", |world| copy_of(world, replica).is_none());
    stage.ends_well();
}

#[test]
fn failures_are_followed_by_pauses_that_double() {
    let (mut stage, absent, replica) = with_an_absent_follower(100 * MILLIS..110 * MILLIS);
    let leader = stage.leader();
    // Keep deleting the leader's snapshot files, so that the follower accepts each offer but gets no chunk.
    let mut pauses = Vec::new();
    for _ in 0..400 {
        stage.run(20 * MILLIS);
        stage.world.nodes[leader].disk.files.clear();
        let Some(copy) = copy_of(&stage.world, replica) else { continue };
        if let (Some(CopyFailure::SourceGone), Some(at)) = (copy.last_failure, copy.next_attempt) {
            let now = stage.world.nodes[leader].clock.local(stage.world.now);
            pauses.push((at, at.since(now).as_millis()));
        }
    }
    pauses.dedup_by_key(|(at, _)| *at);
    let pauses: Vec<u128> = pauses.into_iter().map(|(_, pause)| pause).collect();
    assert!(pauses.len() >= 4, "{pauses:?}");
    // The backoff is 200, 400, 800, 1600 and then 2000 ms. It is observed up to 60 ms after it starts.
    for (pause, expected) in pauses.iter().zip([200, 400, 800, 1600, 2000, 2000, 2000]) {
        assert!((expected - 60..=expected).contains(pause), "{pauses:?}");
    }
    stage.within(20 * SECONDS, "the transfer to complete", |world| is_caught_up(world, absent));
    stage.ends_well();
}

#[test]
fn small_copies_do_not_wait_for_round_trips() {
    let settings = Settings { log_truncate_bytes: 1 << 10, ..Settings::default() };
    let setup = Setup { partition_bits: 6, spares: 1, settings, ..Setup::scripted(3) };
    let mut stage = Stage::with(setup);
    for partition in (0..64).map(PartitionId::new) {
        // Write more than the log retains, so that a new replica needs a snapshot.
        for _ in 0..8 {
            let leader = stage
                .world
                .leader(GroupId::of_partition(partition))
                .expect("the group has a leader");
            let key = format!("k{partition}");
            let request = stage.world.put(leader, partition, &key, &"v".repeat(500));
            stage.await_answer(request);
        }
    }
    let join = stage.join(3);
    let began = stage.world.now;
    stage.plan(&[join]);
    stage.within(10 * SECONDS, "the new ring", |world| {
        world.oracle.cluster().is_some_and(|state| state.epoch().get() == 2)
    });
    assert_eq!(stage.world.snapshots, 48);
    // Eight transfers run at a time. Each waits for a few ticks of its leader and of group 0's leader.
    let rounds = 48 / 8;
    let taken = stage.world.now - began;
    assert!(taken < (rounds + 2) * 500 * MILLIS, "{} ms", taken / MILLIS);
    stage.ends_well();
}
