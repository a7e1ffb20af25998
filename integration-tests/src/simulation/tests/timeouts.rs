//! Election timeout changes: no leader may be elected while another holds a lease.

use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange};
use kvcore::{GroupId, Reply};

use super::stage::{FOR_EVER, MOMENT, Stage, group, serving_leader};
use crate::simulation::profile::{MILLIS, SECONDS};

const SHORT_MS: u64 = 800;
const LONG_MS: u64 = 8000;

impl Stage {
    pub fn set_timeout(&mut self, millis: u64) {
        self.within(30 * SECONDS, "group 0 to serve", |it| {
            serving_leader(it, GroupId::CLUSTER).is_some()
        });
        let change =
            SettingsChange { election_timeout_ms: Some(millis), ..SettingsChange::default() };
        assert_eq!(self.ordered(ClusterCommand::Configure(change)), ClusterOutcome::Done);
    }

    /// Creates three nodes that all use the long timeout.
    fn slow() -> Self {
        let mut stage = Self::of(3, 0);
        stage.set_timeout(LONG_MS);
        stage.run(LONG_MS * MILLIS);
        stage
    }

    /// Makes the leader acquire a new lease, and returns the leader.
    fn renew_lease(&mut self) -> usize {
        let leader = self.leader();
        while self.holds_lease(leader) {
            self.run(10 * MILLIS);
        }
        let read = self.read(leader);
        assert_eq!(self.await_answer(read), Reply::Readable);
        assert!(self.holds_lease(leader));
        leader
    }

    /// Waits for the successor of an isolated leader. Returns how long the old leader kept its lease.
    fn await_successor(&mut self, old: usize) -> u64 {
        let (began, mut lease) = (self.world.now, 0);
        while self.world.leader(group()).is_none_or(|it| it == old) {
            assert!(self.world.now < began + 60 * SECONDS, "{}", self.world.picture());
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
    let mut stage = Stage::slow();
    let leader = stage.renew_lease();
    stage.isolate(leader);
    let lease = stage.await_successor(leader);
    assert!(lease > LONG_MS * MILLIS / 2, "{} ms", lease / MILLIS);
    stage.ends_well();
}

#[test]
fn a_leader_that_misses_a_shorter_timeout_is_waited_for() {
    let mut stage = Stage::slow();
    // Move group 0's leadership to another node, so that the followers learn of the change immediately.
    let leader = stage.leader();
    if stage.world.leader(GroupId::CLUSTER) == Some(leader) {
        let to = stage.id(stage.followers()[0]);
        stage.ask(leader, |reply| kvcore::Event::TransferLeadership {
            group: GroupId::CLUSTER,
            to,
            reply,
        });
        stage.run(MOMENT);
    }
    assert_eq!(stage.renew_lease(), leader);
    assert_ne!(stage.world.leader(GroupId::CLUSTER), Some(leader));
    stage.isolate(leader);
    stage.set_timeout(SHORT_MS);
    let followers = stage.followers();
    stage.until("both followers to know it", |world| {
        let timeout = |node: &usize| world.view_of(*node)?.settings.election_timeout_ms;
        followers.iter().all(|node| timeout(node) == Some(SHORT_MS))
    });
    // A restarted follower loses its promise not to vote, but still knows the promise's maximum duration.
    stage.run(MOMENT);
    assert!(stage.holds_lease(leader));
    for follower in followers {
        stage.world.crash(follower, 0, MILLIS);
    }
    stage.await_successor(leader);
    stage.ends_well();
}

#[test]
fn a_lease_is_no_longer_than_a_follower_has_promised() {
    let mut stage = Stage::of(3, 0);
    let (leader, followers) = (stage.leader(), stage.followers());
    // This follower cannot persist the longer timeout, so it keeps promising the short one.
    stage.world.stall(followers[0], 5 * SECONDS);
    stage.set_timeout(LONG_MS);
    stage.run(MOMENT);
    stage.world.network.cut(leader, followers[1], FOR_EVER);
    stage.world.network.cut(followers[1], leader, FOR_EVER);
    stage.run(500 * MILLIS);
    assert_eq!(stage.renew_lease(), leader);
    stage.run(SHORT_MS * MILLIS);
    assert!(!stage.holds_lease(leader));
    stage.ends_well();
}

#[test]
fn a_node_that_misses_a_longer_timeout_disturbs_nobody() {
    let mut stage = Stage::of(3, 0);
    let (leader, follower) = (stage.leader(), stage.followers()[0]);
    stage.isolate(follower);
    stage.run(3 * SECONDS);
    stage.set_timeout(LONG_MS);
    stage.run(LONG_MS * MILLIS);
    let term = stage.world.summary(leader, group()).map(|it| it.term);
    stage.world.network.mend();
    for _ in 0..20 {
        stage.write(leader, "k", "v");
        stage.run(500 * MILLIS);
    }
    assert_eq!(stage.world.summary(leader, group()).map(|it| it.term), term);
    stage.ends_well();
}

#[test]
fn a_shorter_timeout_brings_quick_elections_back() {
    let mut stage = Stage::slow();
    stage.set_timeout(SHORT_MS);
    stage.run(LONG_MS * MILLIS);
    let leader = stage.leader();
    stage.world.crash(stage.followers()[0], 0, MILLIS);
    stage.isolate(leader);
    let began = stage.world.now;
    stage.await_successor(leader);
    assert!(stage.world.now - began < 3 * SECONDS);
    stage.ends_well();
}
