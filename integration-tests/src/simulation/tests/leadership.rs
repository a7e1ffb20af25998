//! Leadership scenarios: leaders that are killed, paused or isolated, and leadership transfers.

use std::assert_matches;

use kvcore::{Event, GroupId, Rejection, Reply, Version};

use super::test_cluster::{
    FAILOVER_BOUND, FOREVER, SHORT_DELAY, TestCluster, group, serving_leader, stored,
};
use crate::simulation::profile::{MILLIS, SECONDS};

#[test]
fn a_leader_killed_before_its_own_write_is_durable_loses_nothing() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    cluster.world.stall(leader, 300 * MILLIS);
    let write = cluster.put(leader, "k", "committed");
    cluster.run(SHORT_DELAY);
    // The followers have synced, so the entry is committed. The leader has not, so it cannot apply
    // the entry or respond. It restarts well within the election timeout.
    let summary = cluster.world.summary(leader, group()).expect("it leads");
    assert_eq!((summary.commit, cluster.response(write)), (summary.last, None));
    cluster.world.crash(leader, 0, 50 * MILLIS);
    cluster.wait_until("another leader", |world| serving_leader(world, group()).is_some());
    let next = cluster.leader();
    let kept = cluster.stored(next, "k").map(|record| record.value);
    assert_eq!(kept, Some("committed".into()));
    cluster.wait_until("the old leader to have it", |world| stored(world, leader, "k").is_some());
    cluster.heal_and_check();
}

#[test]
fn a_paused_leader_serves_nothing_stale_when_it_resumes() {
    let mut cluster = TestCluster::with_leases(3, 0);
    let leader = cluster.leader();
    cluster.write(leader, "k", "old");
    let read = cluster.read(leader);
    assert_eq!(cluster.await_response(read), Reply::Readable);
    assert!(cluster.holds_lease(leader));
    cluster.world.pause(leader, 5 * SECONDS, true);
    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    cluster.wait_until("a failover", |world| world.leader(group()).is_some_and(|it| it != leader));
    cluster.wait_until("it to serve", |world| serving_leader(world, group()).is_some());
    let next = cluster.leader();
    assert!(followers.contains(&next));
    cluster.write(next, "k", "new");
    // The paused leader handles these requests when it resumes.
    let write = cluster.put(leader, "k", "queued");
    let read = cluster.read(leader);
    cluster.run(5 * SECONDS);
    assert!(!cluster.holds_lease(leader));
    for request in [write, read] {
        let reply = cluster.response(request).cloned();
        let rejected = matches!(reply, Some(Reply::Rejected(_)));
        assert!(rejected, "{reply:?}");
    }
    assert_eq!(cluster.stored(next, "k").map(|record| record.value), Some("new".into()));
    cluster.heal_and_check();
}

#[test]
fn a_leader_that_reaches_clients_but_no_followers_acknowledges_nothing() {
    // The old leader learns that its entry was overwritten when it applies the new leader's entry.
    assert_eq!(write_to_an_isolated_leader(0), Reply::Rejected(Rejection::Overwritten));
    // Without a leader it cannot learn the outcome, and responds rather than keep the client
    // waiting.
    assert_eq!(write_to_an_isolated_leader(2 * SECONDS), Reply::Unknown);
}

/// Returns the response to a write whose leader stays isolated for `isolated_for` after the
/// failover.
fn write_to_an_isolated_leader(isolated_for: u64) -> Reply {
    let mut cluster = TestCluster::with_leases(3, 0);
    let leader = cluster.leader();
    cluster.isolate(leader);
    let write = cluster.put(leader, "k", "lost");
    let read = cluster.read(leader);
    cluster.wait_within(FAILOVER_BOUND, "the others to take over", |world| {
        world.leader(group()).is_some_and(|it| it != leader)
            && serving_leader(world, group()).is_some()
    });
    let next = cluster.leader();
    let version = cluster.write(next, "k", "kept");
    cluster.run(isolated_for);
    assert!(!cluster.holds_lease(leader), "it cannot hold a lease without followers");
    assert_matches!(
        cluster.response(read),
        None | Some(Reply::Rejected(Rejection::NotLeader { .. }))
    );
    cluster.world.network.heal();
    let reply = cluster.await_response(write);
    cluster.wait_until("the old leader to follow", |world| {
        stored(world, leader, "k").is_some_and(|record| record.version == version)
    });
    cluster.heal_and_check();
    reply
}

#[test]
fn a_leader_that_can_send_but_not_receive_is_replaced() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    // Cut only the links to the leader. Its own messages still arrive.
    for node in (0..3).filter(|node| *node != leader) {
        cluster.world.network.cut(node, leader, FOREVER);
    }
    cluster.wait_within(4 * SECONDS, "another leader", |world| {
        world.leader(group()).is_some_and(|it| it != leader)
            && serving_leader(world, group()).is_some()
    });
    let next = cluster.leader();
    cluster.write(next, "k", "v");
    cluster.heal_and_check();
}

#[test]
fn a_read_that_arrives_before_the_leader_committed_in_its_term_is_served() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    cluster.world.kill(leader, FOREVER / 2);
    cluster.wait_until("a leader that has committed nothing yet", |world| {
        let next = world.leader(group()).filter(|it| *it != leader);
        let summary = next.and_then(|next| world.summary(next, group()));
        summary.is_some_and(|it| it.applied < it.last)
    });
    let next = cluster.world.leader(group()).expect("it was just seen");
    let read = cluster.read(next);
    assert_eq!(cluster.await_response(read), Reply::Readable);
}

#[test]
fn a_transfer_that_times_out_is_aborted_and_disables_the_lease_for_its_term() {
    let mut cluster = TestCluster::with_leases(3, 0);
    let leader = cluster.leader();
    // The timeout follows the latency of this write.
    cluster.write(leader, "k", "before");
    let followers = cluster.followers();
    let read = cluster.read(leader);
    assert_eq!(cluster.await_response(read), Reply::Readable);
    assert!(cluster.holds_lease(leader));
    cluster.run(SHORT_DELAY);
    cluster.world.network.cut(leader, followers[0], cluster.world.now + 300 * MILLIS);
    let transfer = cluster.transfer(leader, followers[0]);
    cluster.run(MILLIS);
    assert!(!cluster.holds_lease(leader), "MsgTimeoutNow may be in flight");
    let write = cluster.put(leader, "k", "v");
    cluster
        .wait_within(200 * MILLIS, "a response", |world| world.responses.contains_key(&transfer));
    assert_eq!(cluster.response(transfer), Some(&Reply::Rejected(Rejection::NotNow)));
    assert!(matches!(cluster.await_response(write), Reply::Written(_)), "proposals continue");
    let read = cluster.read(leader);
    assert_eq!(cluster.await_response(read), Reply::Readable, "reads use quorum rounds");
    assert!(!cluster.holds_lease(leader), "no lease until the term changes");
    cluster.heal_and_check();
}

#[test]
fn leadership_is_not_handed_to_a_replica_that_lags() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    let followers = cluster.followers();
    cluster.world.stall(followers[0], 2 * SECONDS);
    cluster.write(leader, "k", "v");
    let transfer = cluster.transfer(leader, followers[0]);
    assert_eq!(cluster.await_response(transfer), Reply::Rejected(Rejection::NotNow));
    assert_eq!(cluster.leader(), leader);
    let transfer = cluster.transfer(leader, followers[1]);
    assert_eq!(cluster.await_response(transfer), Reply::Done);
    cluster.heal_and_check();
}

#[test]
fn a_planned_move_of_leadership_pauses_writes_for_less_than_fifty_milliseconds() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    let to = cluster.followers()[0];
    cluster.write(leader, "k", "before");
    let began = cluster.world.now;
    let transfer = cluster.transfer(leader, to);
    assert_eq!(cluster.await_response(transfer), Reply::Done);
    cluster
        .wait_until("the new leader to serve", |world| serving_leader(world, group()) == Some(to));
    cluster.write(to, "k", "after");
    let pause = cluster.world.now - began;
    assert!(pause < 50 * MILLIS, "{} ms", pause / MILLIS);
    cluster.heal_and_check();
}

#[test]
fn a_node_that_hands_over_leads_nothing_soon_after() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    cluster.world.deliver(leader, Event::HandOver);
    cluster.wait_within(SECONDS, "it to lead nothing", |world| {
        world.initial_state.groups().all(|group| world.leader(group) != Some(leader))
    });
    let groups: Vec<GroupId> = cluster.world.initial_state.groups().collect();
    for _ in 0..200 {
        cluster.run(10 * MILLIS);
        let leads = |group: &GroupId| cluster.world.leader(*group) == Some(leader);
        assert!(!groups.iter().any(leads), "it takes none back");
    }
    cluster.heal_and_check();
}

#[test]
fn a_restarted_voter_neither_votes_nor_campaigns_for_an_election_timeout() {
    let mut cluster = TestCluster::with_leases(3, 0);
    let leader = cluster.leader();
    let followers = cluster.followers();
    let read = cluster.read(leader);
    assert_eq!(cluster.await_response(read), Reply::Readable);
    // One follower is about to campaign. The other has just confirmed a heartbeat round, and
    // restarts.
    cluster.world.network.cut(leader, followers[0], FOREVER);
    cluster.run(600 * MILLIS);
    let read = cluster.read(leader);
    assert_eq!(cluster.await_response(read), Reply::Readable);
    cluster.isolate(leader);
    cluster.world.kill(followers[1], MILLIS);
    let term = cluster.world.summary(leader, group()).map(|it| it.term);
    let leased_until = cluster.world.now + 550 * MILLIS;
    while cluster.world.now < leased_until {
        cluster.run(10 * MILLIS);
        let elected = cluster.world.leader(group()).filter(|it| *it != leader);
        assert_eq!(elected, None, "elected while the old leader held its lease");
        assert_eq!(
            cluster.world.summary(followers[1], group()).map_or(term, |it| Some(it.term)),
            term
        );
    }
    cluster.wait_until("an election afterwards", |world| {
        world.leader(group()).is_some_and(|it| it != leader)
    });
    cluster.heal_and_check();
}

#[test]
fn a_power_failure_of_all_nodes_loses_no_acknowledged_write() {
    let mut cluster = TestCluster::of(3, 0);
    let mut last = Version(0);
    for round in 0..5 {
        cluster.wait_until("a leader", |world| serving_leader(world, group()).is_some());
        for write in 0..5 {
            let leader = cluster.leader();
            let version = cluster.write(leader, "k", &format!("{round}.{write}"));
            assert!(version > last, "versions never go back");
            last = version;
        }
        for node in 0..3 {
            cluster.world.crash(node, 0, 20 * MILLIS);
        }
        cluster.run(SHORT_DELAY);
    }
    cluster.heal_and_check();
}

#[test]
fn a_single_node_cluster_serves_and_survives_a_crash() {
    let mut cluster = TestCluster::of(1, 0);
    let first = cluster.write(0, "k", "1");
    cluster.world.crash(0, 0, MILLIS);
    cluster.wait_until("it to serve again", |world| serving_leader(world, group()) == Some(0));
    assert_eq!(cluster.stored(0, "k").map(|record| record.version), Some(first));
    assert!(cluster.write(0, "k", "2") > first);
    cluster.heal_and_check();
}
