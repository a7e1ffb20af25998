//! Idle partitions sleep, and wake in time for requests, failures and expiry.

use kvcore::Reply;
use kvcore::partition::{Action, Command, Condition, Lifetime, Write};

use super::seeds::{run_all, seeds};
use super::stage::{FOR_EVER, PARTITION, Stage, group, serving_leader};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::{Profile, Setup, World, run};

/// Returns whether all partition replicas on the running nodes are asleep. Group 0 never sleeps.
pub fn all_sleep(world: &World) -> bool {
    world.nodes.iter().filter_map(|node| node.process.as_ref()).all(|it| it.core.awake() <= 1)
}

impl Stage {
    fn asleep(partition_bits: u8) -> Self {
        let mut stage = Self::with(Setup { partition_bits, ..Setup::scripted(1) });
        stage.write(stage.leader(), "k", "v");
        stage.until("all partitions to sleep", all_sleep);
        stage
    }

    /// Returns for how many milliseconds the replica on a node may have missed writes.
    fn staleness_ms(&self, node: usize) -> u128 {
        let node = &self.world.nodes[node];
        let gate = &node.process.as_ref().expect("it runs").gates[&group()];
        let complete_at = gate.complete_at().expect("it has caught up");
        node.clock.local(self.world.now).since(complete_at).as_millis()
    }
}

#[test]
fn sleeping_replicas_stay_fresh_and_hold_no_lease() {
    let mut stage = Stage::asleep(4);
    let (leader, elections) = (stage.leader(), stage.world.counters.leader_changes);
    for step in 0..400 {
        stage.run(25 * MILLIS);
        assert!((0..3).all(|node| stage.staleness_ms(node) <= 1100), "at step {step}");
        if step == 200 {
            assert!(all_sleep(&stage.world) && !stage.holds_lease(leader));
            let read = stage.read(leader);
            assert_eq!(stage.await_answer(read), Reply::Readable);
            assert_eq!(stage.world.nodes[leader].process.as_ref().unwrap().core.awake(), 2);
        }
    }
    assert!(all_sleep(&stage.world));
    assert_eq!(stage.world.counters.leader_changes, elections);
    stage.ends_well();
}

#[test]
fn a_sleeping_leader_that_dies_is_replaced_within_two_seconds() {
    for downtime in [10 * MILLIS, 30 * SECONDS] {
        let mut stage = Stage::asleep(4);
        let (leader, term) = (stage.leader(), stage.world.summary(0, group()).unwrap().term);
        stage.world.kill(leader, downtime);
        stage.within(2 * SECONDS, "another leader", |world| {
            let leader = serving_leader(world, group());
            leader.and_then(|it| world.summary(it, group())).is_some_and(|it| it.term > term)
        });
        stage.ends_well();
    }
}

#[test]
fn replicas_that_are_cut_off_in_their_sleep_know_that_they_are_stale() {
    let mut stage = Stage::asleep(1);
    let (leader, followers) = (stage.leader(), stage.followers());
    // The leader can send only to one follower, and receive only from the other.
    stage.world.network.cut(leader, followers[1], FOR_EVER);
    stage.world.network.cut(followers[0], leader, FOR_EVER);
    stage.run(3 * SECONDS);
    assert!(stage.staleness_ms(leader) > 2000);
    assert!(stage.world.leader(group()).is_some_and(|it| it != leader));
    stage.ends_well();
}

#[test]
fn sleeping_partitions_are_confirmed_together_and_only_by_a_quorum() {
    let mut stage = Stage::asleep(4);
    let leader = stage.leader();
    for is_cut_off in [false, true] {
        if is_cut_off {
            stage.isolate(leader);
        }
        stage.run(50 * MILLIS);
        let began = stage.world.now;
        let confirm = stage.ask(leader, |reply| kvcore::Event::ConfirmSleeping { shard: 0, reply });
        assert_eq!(stage.await_answer(confirm), Reply::Done);
        let took_ms = u128::from((stage.world.now - began) / MILLIS);
        assert_eq!(stage.staleness_ms(leader) <= took_ms + 1, !is_cut_off);
        assert_eq!(all_sleep(&stage.world), !is_cut_off);
    }
    stage.ends_well();
}

#[test]
fn a_key_expires_in_a_sleeping_partition() {
    let mut stage = Stage::asleep(1);
    let leader = stage.leader();
    let command = Command::Write(Write {
        key: "lock".into(),
        action: Action::Put {
            value: "v".into(),
            content_type: None,
            lifetime: Lifetime::Millis(20_000),
        },
        condition: Condition::Always,
        once: None,
    });
    let put =
        stage.ask(leader, |reply| kvcore::Event::Write { partition: PARTITION, command, reply });
    stage.await_answer(put);
    stage.until("all partitions to sleep again", all_sleep);
    stage.run(15 * SECONDS);
    assert!(all_sleep(&stage.world) && stage.stored(leader, "lock").is_some());
    stage.run(5 * SECONDS);
    assert!((0..3).all(|node| stage.stored(node, "lock").is_none()));
    stage.ends_well();
}

/// Returns the setup for a seed, with clients so slow that groups sleep.
pub fn sleepy(seed: u64) -> Setup {
    let setup = Setup::of_seed(seed);
    let Profile { deed_every, length, .. } = setup.profile.clone();
    let deed_every = deed_every.start..deed_every.end.saturating_mul(3);
    let (think, length) = (100 * MILLIS..12 * SECONDS, 3 * length);
    let profile = Profile { think, deed_every, length, ..setup.profile };
    Setup { profile, level: kvcore::Level::NEWEST, ..setup }
}

#[test]
fn every_invariant_holds_while_groups_fall_asleep_and_wake() {
    let (_, failures) = run_all(seeds(120), sleepy, run);
    assert!(failures.is_empty(), "{} seeds failed: {failures:#?}", failures.len());
}
