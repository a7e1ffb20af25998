//! Slow disks and links, on all nodes or on a few.

use kvcore::cluster::ClusterCommand;
use kvcore::faults::Hold;
use kvcore::{Event, Reply};
use migration::{Awaited, Step};

use super::test_cluster::{TestCluster, group};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::slowness::Slowness;

impl TestCluster {
    /// Writes without a pause. Returns the longest time without a leader.
    fn write_for(&mut self, length: u64) -> u64 {
        let (end, mut led_at, mut longest) = (self.world.now + length, self.world.now, 0);
        while self.world.now < end {
            if let Some(leader) = self.world.leader(group()) {
                self.put(leader, "k", &self.world.now.to_string());
                longest =
                    longest.max(self.world.now - std::mem::replace(&mut led_at, self.world.now));
            }
            self.run(4 * MILLIS);
        }
        longest
    }
}

#[test]
fn leadership_leaves_and_returns_under_constant_writes() {
    for (sync, link) in [(10 * MILLIS, 0), (80 * MILLIS, 0), (0, 15 * MILLIS)] {
        let mut cluster = TestCluster::of(3, 0);
        for node in &mut cluster.world.nodes {
            node.slowness = Slowness { sync, link, read: 0 };
        }
        let primary = cluster.leader();
        cluster.write_for(SECONDS);
        for on in [true, false] {
            cluster.send_command(ClusterCommand::SetMaintenance { node: cluster.id(primary), on });
            let leaderless = cluster.write_for(3 * SECONDS);
            assert!(leaderless < 300 * MILLIS, "{sync}, {link}: {leaderless}");
            assert_eq!(cluster.leader() != primary, on, "{sync}, {link}");
        }
        assert!(!cluster.world.responses.values().any(|it| *it == Reply::Unknown));
        cluster.heal_and_check();
    }
}

#[test]
fn a_new_leader_on_slow_disks_hands_over_without_a_failed_election() {
    for led_for in (0..400).step_by(20) {
        let mut cluster = TestCluster::of(3, 0);
        for node in &mut cluster.world.nodes {
            node.slowness = Slowness { sync: 80 * MILLIS, link: 0, read: 0 };
        }
        cluster.write_for(SECONDS);
        let (old, new) = (cluster.leader(), cluster.followers()[0]);
        cluster.transfer(old, new);
        cluster.wait_until("the new leader", |world| world.leader(group()) == Some(new));
        cluster.write_for(led_for * MILLIS);
        cluster.submit(new, |_| Event::HandOver);
        let leaderless = cluster.write_for(3 * SECONDS);
        assert!(leaderless < 300 * MILLIS && cluster.leader() != new, "{led_for}: {leaderless}");
    }
}

#[test]
fn an_outlier_leads_only_if_no_better_voter_can() {
    let slow = |sync, link, read| Slowness {
        sync: sync * MILLIS,
        link: link * MILLIS,
        read: read * MILLIS,
    };
    for slowness in [slow(100, 0, 0), slow(0, 50, 0), slow(0, 0, 100)] {
        let mut cluster = TestCluster::of(3, 0);
        let (sick, others) = (cluster.leader(), cluster.followers());
        cluster.run(10 * SECONDS);
        cluster.world.nodes[sick].slowness = slowness;
        cluster.run(12 * SECONDS);
        assert_ne!(cluster.leader(), sick, "{slowness:?}");
        for on in [true, false] {
            for &other in &others {
                cluster
                    .send_command(ClusterCommand::SetMaintenance { node: cluster.id(other), on });
                cluster.run(3 * SECONDS);
            }
            assert_eq!(cluster.leader() == sick, on, "{slowness:?}");
        }
        cluster.world.nodes[sick].slowness = Slowness::default();
        cluster.run(9 * SECONDS);
        assert_ne!(cluster.leader(), sick, "{slowness:?}: on probation");
        cluster.run(9 * SECONDS);
        assert_eq!(cluster.leader(), sick, "{slowness:?}");
        cluster.heal_and_check();
    }
}

#[test]
fn leadership_stays_if_all_nodes_slow_down() {
    let mut cluster = TestCluster::of(3, 0);
    cluster.run(10 * SECONDS);
    let term = |it: &TestCluster| it.world.summary(it.leader(), group()).expect("it leads").term;
    let before = term(&cluster);
    for delay in [40 * MILLIS, 0] {
        for node in &mut cluster.world.nodes {
            node.slowness = Slowness { sync: delay, link: delay / 2, read: delay };
        }
        cluster.run(20 * SECONDS);
    }
    assert_eq!(term(&cluster), before);
}

#[test]
fn leadership_leaves_a_node_before_its_replica() {
    let mut cluster = TestCluster::of(3, 1);
    let old = cluster.leader();
    cluster.hold(Some(Hold::At(Step::Copying)));
    cluster.plan(&[cluster.replace(old, 3)]);
    cluster.run(2 * SECONDS);
    assert_ne!(cluster.leader(), old);
    cluster.heal_and_check();
}

const HUNG_READS: Slowness = Slowness { sync: 0, link: 0, read: 3600 * SECONDS };

#[test]
fn a_node_whose_reads_hang_is_replaced() {
    let mut cluster = TestCluster::of(3, 1);
    let sick = cluster.leader();
    cluster.write(sick, "k", "v");
    cluster.run(SECONDS);
    cluster.world.nodes[sick].slowness = HUNG_READS;
    let plan = cluster.plan(&[cluster.replace(sick, 3)]);
    cluster.await_step(Step::Serving);
    cluster.end_grace(plan);
    cluster.await_end(plan);
    cluster.heal_and_check();
}

#[test]
fn the_gate_waits_for_a_staying_owner_and_names_it() {
    let mut cluster = TestCluster::of(3, 1);
    let [sick, old] = cluster.followers()[..] else { panic!("there are two followers") };
    cluster.world.nodes[sick].slowness = HUNG_READS;
    cluster.plan(&[cluster.replace(old, 3)]);
    cluster.run(30 * SECONDS);
    cluster.await_step(Step::CatchingUp);
    let leader = cluster.world.summary(cluster.leader(), group()).expect("it leads");
    assert_eq!(leader.stalled_on, Some(Awaited::Digest(cluster.id(sick))));
    cluster.heal_and_check();
}
