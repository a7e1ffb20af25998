//! Election timeout changes: no leader may be elected while another holds a lease.

use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange};
use kvcore::{GroupId, Reply};

use super::test_cluster::{FOREVER, SHORT_DELAY, TestCluster, group, serving_leader};
use crate::simulation::profile::{MILLIS, SECONDS};

const SHORT_MS: u64 = 800;
const LONG_MS: u64 = 8000;

impl TestCluster {
    pub fn set_timeout(&mut self, millis: u64) {
        self.wait_within(30 * SECONDS, "group 0 to serve", |it| {
            serving_leader(it, GroupId::CLUSTER).is_some()
        });
        let change =
            SettingsChange { election_timeout_ms: Some(millis), ..SettingsChange::default() };
        assert_eq!(self.execute(ClusterCommand::Configure(change)), ClusterOutcome::Done);
    }

    /// Creates three nodes that all use the long timeout.
    fn slow() -> Self {
        let mut cluster = Self::with_leases(3, 0);
        cluster.set_timeout(LONG_MS);
        cluster.run(LONG_MS * MILLIS);
        cluster
    }

    /// Makes the leader acquire a new lease, and returns the leader.
    fn renew_lease(&mut self) -> usize {
        let leader = self.leader();
        while self.holds_lease(leader) {
            self.run(10 * MILLIS);
        }
        let read = self.read(leader);
        assert_eq!(self.await_response(read), Reply::Readable);
        assert!(self.holds_lease(leader));
        leader
    }

    /// Waits for the successor of an isolated leader. Returns how long the old leader kept its
    /// lease.
    fn await_successor(&mut self, old: usize) -> u64 {
        let (began, mut lease) = (self.world.now, 0);
        while self.world.leader(group()).is_none_or(|it| it == old) {
            assert!(self.world.now < began + 60 * SECONDS, "{}", self.world.dump_state());
            if self.holds_lease(old) {
                lease = self.world.now - began;
            }
            self.run(5 * MILLIS);
        }
        assert!(!self.holds_lease(old), "elected while the old leader holds its lease");
        lease
    }
}

#[test]
fn leases_and_elections_follow_the_timeout() {
    let mut cluster = TestCluster::slow();
    let leader = cluster.renew_lease();
    cluster.isolate(leader);
    let lease = cluster.await_successor(leader);
    assert!(lease > LONG_MS * MILLIS / 2, "{} ms", lease / MILLIS);
    cluster.heal_and_check();
}

#[test]
fn a_leader_that_misses_a_shorter_timeout_is_waited_for() {
    let mut cluster = TestCluster::slow();
    // Move group 0's leadership to another node, so that the followers learn of the change
    // immediately.
    let leader = cluster.leader();
    if cluster.world.leader(GroupId::CLUSTER) == Some(leader) {
        let to = cluster.id(cluster.followers()[0]);
        cluster.submit(leader, |reply| kvcore::Event::TransferLeadership {
            group: GroupId::CLUSTER,
            to,
            reply,
        });
        cluster.run(SHORT_DELAY);
    }
    assert_eq!(cluster.renew_lease(), leader);
    assert_ne!(cluster.world.leader(GroupId::CLUSTER), Some(leader));
    cluster.isolate(leader);
    cluster.set_timeout(SHORT_MS);
    let followers = cluster.followers();
    cluster.wait_until("both followers to know it", |world| {
        let timeout = |node: &usize| world.view_of(*node)?.settings.election_timeout_ms;
        followers.iter().all(|node| timeout(node) == Some(SHORT_MS))
    });
    // A restarted follower loses its promise not to vote, but still knows the promise's maximum
    // duration.
    cluster.run(SHORT_DELAY);
    assert!(cluster.holds_lease(leader));
    for follower in followers {
        cluster.world.crash(follower, 0, MILLIS);
    }
    cluster.await_successor(leader);
    cluster.heal_and_check();
}

#[test]
fn a_lease_is_no_longer_than_a_follower_has_promised() {
    let mut cluster = TestCluster::with_leases(3, 0);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    // This follower cannot persist the longer timeout, so it keeps promising the short one.
    cluster.world.stall(followers[0], 5 * SECONDS);
    cluster.set_timeout(LONG_MS);
    cluster.run(SHORT_DELAY);
    cluster.world.network.cut(leader, followers[1], FOREVER);
    cluster.world.network.cut(followers[1], leader, FOREVER);
    cluster.run(500 * MILLIS);
    assert_eq!(cluster.renew_lease(), leader);
    cluster.run(SHORT_MS * MILLIS);
    assert!(!cluster.holds_lease(leader));
    cluster.heal_and_check();
}

#[test]
fn a_node_that_misses_a_longer_timeout_disturbs_nobody() {
    let mut cluster = TestCluster::of(3, 0);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    cluster.isolate(follower);
    cluster.run(3 * SECONDS);
    cluster.set_timeout(LONG_MS);
    cluster.run(LONG_MS * MILLIS);
    let term = cluster.world.summary(leader, group()).map(|it| it.term);
    cluster.world.network.heal();
    for _ in 0..20 {
        cluster.write(leader, "k", "v");
        cluster.run(500 * MILLIS);
    }
    assert_eq!(cluster.world.summary(leader, group()).map(|it| it.term), term);
    cluster.heal_and_check();
}

#[test]
fn a_shorter_timeout_brings_quick_elections_back() {
    let mut cluster = TestCluster::slow();
    cluster.set_timeout(SHORT_MS);
    cluster.run(LONG_MS * MILLIS);
    let leader = cluster.leader();
    cluster.world.crash(cluster.followers()[0], 0, MILLIS);
    cluster.isolate(leader);
    let began = cluster.world.now;
    cluster.await_successor(leader);
    assert!(cluster.world.now - began < 3 * SECONDS);
    cluster.heal_and_check();
}
