//! Membership scenarios: adding, promoting, replacing and removing replicas.

use std::assert_matches;

use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange, rollback_proposal};
use kvcore::decisions::links;
use kvcore::faults::Hold;
use kvcore::group::Role;
use kvcore::message::PeerMessage;
use kvcore::partition::{Command, Condition, WriteOutcome};
use kvcore::{Event, GroupId, Level, Rejection, Reply, Term};
use migration::Step;
use placement::Change;
use raft::eraftpb::{Message, MessageType};

use super::test_cluster::{FOREVER, PARTITION, TestCluster, group, serving_leader, stored};
use crate::simulation::profile::{MILLIS, SECONDS, Setup};
use crate::simulation::world::World;

#[test]
fn only_a_rollback_reuses_the_gate_at_which_the_old_replica_agreed() {
    for (level, is_rollback, is_reused) in
        [(Level::NEWEST, true, true), (Level::NEWEST, false, false), (Level::FLOOR, true, true)]
    {
        let mut cluster = TestCluster::with(Setup { spares: 1, level, ..Setup::scripted(1) });
        let old = cluster.followers()[0];
        let plan = cluster.plan(&[cluster.replace(old, 3)]);
        cluster.await_step(Step::Serving);
        cluster.write(cluster.leader(), "k", "written to the new owners");
        if is_rollback {
            let command = rollback_proposal(&cluster.cluster_state(), plan, 0).expect("it serves");
            cluster.execute(ClusterCommand::Apply(Box::new(command)));
        } else {
            cluster.plan(&[cluster.replace(3, old)]);
        }
        cluster.await_step(Step::Serving);
        let state = cluster.cluster_state();
        let [first, second] = [&state.plans[0], &state.plans[1]].map(|it| &it.moves);
        for (first, second) in first.iter().zip(second) {
            assert!(second.gate.is_some());
            assert_eq!(first.gate == second.gate, is_reused, "{level} {is_rollback}: {second:?}");
        }
        cluster.heal_and_check();
    }
}

#[test]
fn the_gate_waits_briefly_for_an_old_replica_that_is_late() {
    for (silence, is_compared) in [(2 * SECONDS, true), (FOREVER, false)] {
        let mut cluster = TestCluster::of(3, 1);
        let (leader, old) = (cluster.leader(), cluster.followers()[0]);
        cluster.hold(Some(Hold::At(Step::Copying)));
        cluster.plan(&[cluster.replace(old, 3)]);
        cluster.await_step(Step::Copying);
        let until = cluster.world.now.saturating_add(silence);
        cluster.world.network.cut(old, leader, until);
        cluster.run(1200 * MILLIS);
        cluster.hold(None);
        let gated = |world: &World| {
            let mut moves = world.oracle.cluster()?.plans[0].moves.iter();
            moves.find(|it| it.partition == PARTITION && it.gate.is_some()).cloned()
        };
        cluster.wait_until("the gate", |world| gated(world).is_some());
        let moved = gated(&cluster.world).unwrap();
        assert_eq!(moved.gate_of_old_replica().is_some(), is_compared, "{moved:?}");
    }
}

#[test]
fn rolling_back_a_replacement_keeps_later_writes() {
    let mut cluster = TestCluster::of(3, 1);
    let leader = cluster.leader();
    cluster.write(leader, "k", "v");
    let old = cluster.followers()[0];
    let old_replica = cluster.replica(old);
    let plan = cluster.plan(&[cluster.replace(old, 3)]);
    cluster.await_step(Step::Serving);
    let replica = cluster.replica(3);
    assert!(cluster.voters().contains(&replica) && !cluster.voters().contains(&old_replica));
    let leader = cluster.leader();
    let version = cluster.write(leader, "k", "written to the new owners");
    let command = rollback_proposal(&cluster.cluster_state(), plan, 0).expect("it serves");
    let outcome = cluster.execute(ClusterCommand::Apply(Box::new(command)));
    let ClusterOutcome::Planned(back) = outcome else { panic!("{outcome:?}") };
    cluster.await_step(Step::Serving);
    assert_eq!(cluster.replica(old), old_replica, "nothing was copied");
    assert!(!cluster.voters().contains(&replica) && cluster.voters().contains(&old_replica));
    assert_eq!(cluster.cluster_state().epoch().get(), 3, "epochs never go back");
    cluster.end_grace(back);
    cluster.await_end(back);
    assert!(cluster.world.summary(3, group()).is_none(), "its replica is destroyed");
    assert_eq!(cluster.stored(old, "k").map(|record| record.version), Some(version));
    cluster.heal_and_check();
}

#[test]
fn nodes_that_are_slightly_behind_receive_view_changes_instead_of_the_whole_view() {
    let mut cluster = TestCluster::of(3, 2);
    let before = cluster.world.counters;
    for grace_ms in 1..=5 {
        let setting = SettingsChange { grace_ms: Some(grace_ms), ..SettingsChange::default() };
        assert_eq!(cluster.execute(ClusterCommand::Configure(setting)), ClusterOutcome::Done);
    }
    let revision = cluster.cluster_state().revision;
    cluster.wait_until("the spares to know", |world| {
        (3..5).all(|node| {
            let process = world.nodes[node].process.as_ref();
            process.and_then(|it| it.core.view()).is_some_and(|view| view.revision == revision)
        })
    });
    let now = &cluster.world.counters;
    assert!(now.views_sent_as_changes >= before.views_sent_as_changes + 2);
    assert_eq!(now.views_sent_whole, before.views_sent_whole);

    // After a restart, the node resumes from the view on its disk, which may be slightly older.
    cluster.world.kill(4, SECONDS);
    cluster.wait_until("the spare to know again", |world| {
        let process = world.nodes[4].process.as_ref();
        process.and_then(|it| it.core.view()).is_some_and(|view| view.revision == revision)
    });
    cluster.heal_and_check();
}

#[test]
fn a_group_survives_losing_its_leader_in_a_joint_configuration() {
    let mut cluster = TestCluster::of(3, 1);
    let leader = cluster.leader();
    cluster.write(leader, "k", "v");
    cluster.hold(Some(Hold::Joint));
    let plan = cluster.plan(&[cluster.replace(leader, 3)]);
    cluster.wait_within(10 * SECONDS, "a joint configuration", |world| {
        world.summary(leader, group()).is_some_and(|it| it.configuration.is_joint())
    });
    cluster.world.crash(leader, 0, 4 * SECONDS);
    cluster.hold(None);
    cluster.wait_until("another leader", |world| {
        serving_leader(world, group()).is_some_and(|it| it != leader)
    });
    let next = cluster.leader();
    cluster.write(next, "k", "w");
    cluster.await_step(Step::Serving);
    cluster.end_grace(plan);
    cluster.await_end(plan);
    cluster.heal_and_check();
}

#[test]
fn a_leader_outside_its_configuration_serves_nothing_and_transfers_leadership() {
    let mut cluster = TestCluster::of(3, 1);
    let leader = cluster.leader();
    cluster.write(leader, "k", "v");
    let leaving = cluster.followers()[0];
    cluster.hold(Some(Hold::Joint));
    cluster.plan(&[cluster.replace(leaving, 3)]);
    cluster.wait_within(10 * SECONDS, "a joint configuration", |world| {
        world.summary(leaving, group()).is_some_and(|it| it.configuration.is_joint())
    });
    // Only the outgoing voter receives the entry that leaves the joint configuration, so no other
    // replica can be elected.
    for other in (0..4).filter(|node| ![leader, leaving].contains(node)) {
        cluster.world.network.cut(leader, other, FOREVER);
    }
    cluster.world.deliver(leader, Event::Hold(None));
    cluster.run(150 * MILLIS);
    cluster.world.kill(leader, 6 * SECONDS);
    cluster
        .wait_until("it to lead from outside", |world| world.leads_from_outside(leaving, group()));
    let write = cluster.put(leaving, "k", "from outside");
    let read = cluster.read(leaving);
    assert!(!cluster.begins_reads(leaving));
    assert_matches!(cluster.await_response(write), Reply::Rejected(Rejection::NotLeader { .. }));
    assert_matches!(cluster.await_response(read), Reply::Rejected(Rejection::NotLeader { .. }));
    cluster.wait_within(2 * SECONDS, "a voter to lead", |world| {
        serving_leader(world, group()).is_some_and(|it| it != leaving)
    });
    let next = cluster.leader();
    cluster.write(next, "k", "from inside");
    cluster.heal_and_check();
}

#[test]
fn only_one_of_two_plans_for_an_epoch_is_accepted() {
    let mut cluster = TestCluster::of(3, 2);
    let (one, other) = (cluster.join(3), cluster.join(4));
    assert_eq!(cluster.execute(ClusterCommand::Stage(one.clone())), ClusterOutcome::Done);
    let commands = [cluster.apply_command(&[one]), cluster.apply_command(&[other])];
    let requests = commands.map(|command| cluster.send_command(command));
    let replies = requests.map(|request| cluster.await_response(request));
    let is_accepted = |reply: &&Reply| matches!(reply, Reply::Cluster(ClusterOutcome::Planned(_)));
    assert_eq!(replies.iter().filter(is_accepted).count(), 1, "{replies:?}");
    cluster.heal_and_check();
}

#[test]
fn a_plan_continues_after_a_damaged_replica_is_replaced() {
    // Damage a replica that stays, or the replaced one. The replaced one stops voting, but a
    // rollback may need it.
    for (level, is_leaving) in
        [(Level::FLOOR, false), (Level::NEWEST, false), (Level::NEWEST, true)]
    {
        let mut cluster =
            TestCluster::with(Setup { level, initial_nodes: 3, spares: 1, ..Setup::scripted(1) });
        let leader = cluster.leader();
        cluster.write(leader, "k", "v");
        let [old, staying] = cluster.followers()[..] else { panic!("three replicas") };
        cluster.hold(Some(Hold::At(Step::Swapping)));
        let plan = cluster.plan(&[cluster.replace(old, 3)]);
        cluster.await_step(Step::Swapping);
        let damaged = if is_leaving { old } else { staying };
        assert!(cluster.world.nodes[damaged].disk.damage(PARTITION));
        cluster.hold(None);
        cluster.wait_until("the replica to be replaced", |world| {
            !world.nodes[damaged].disk.is_damaged(PARTITION)
        });
        cluster.end_grace(plan);
        cluster.await_end(plan);
        cluster.heal_and_check();
    }
}

#[test]
fn a_plan_continues_when_a_digest_cannot_be_read_before_publication() {
    for damaged in [3, 0, 1, 2] {
        let mut cluster = TestCluster::of(3, 1);
        cluster.write(cluster.leader(), "k", "v");
        cluster.hold(Some(Hold::At(Step::CatchingUp)));
        let plan = cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
        cluster.wait_until("the learner to catch up", |world| stored(world, 3, "k").is_some());
        assert!(cluster.world.nodes[damaged].disk.damage(PARTITION));
        cluster.hold(None);
        cluster.await_step(Step::Serving);
        assert!(!cluster.world.nodes[3].disk.is_damaged(PARTITION));
        cluster.end_grace(plan);
        cluster.heal_and_check();
    }
}

#[test]
fn a_node_that_is_cut_from_the_leader_of_group_0_alone_has_a_witness() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.world.leader(GroupId::CLUSTER).expect("it has one");
    let (cut, third) = (cluster.id((leader + 1) % 3), cluster.id((leader + 2) % 3));
    cluster.world.network.cut(leader, (leader + 1) % 3, FOREVER);
    cluster.world.network.cut((leader + 1) % 3, leader, FOREVER);
    cluster.run(15 * SECONDS);
    assert!(cluster.cluster_state().is_down(cut));
    assert_eq!(links::witness(&cluster.world.reports(), cut), Some(third));
    cluster.world.kill((leader + 1) % 3, 5 * SECONDS);
    cluster.run(2 * SECONDS);
    assert_eq!(links::witness(&cluster.world.reports(), cut), None);
    cluster.heal_and_check();
}

#[test]
fn a_cancelled_join_leaves_nothing_and_the_next_one_finds_nothing_stale() {
    let mut cluster = TestCluster::of(3, 1);
    let leader = cluster.leader();
    cluster.write(leader, "deleted", "v");
    cluster.hold(Some(Hold::At(Step::CatchingUp)));
    let plan = cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
    cluster.await_step(Step::CatchingUp);
    let cancelled = cluster.execute(ClusterCommand::Cancel { plan, at_ms: 0 });
    assert_eq!(cancelled, ClusterOutcome::Done);
    cluster.await_end(plan);
    assert!(cluster.world.summary(3, group()).is_none());
    let leader = cluster.leader();
    let delete = Command::Delete { key: "deleted".into(), condition: Condition::Always };
    let delete = cluster.world.write(leader, PARTITION, delete);
    assert_matches!(cluster.await_response(delete), Reply::Written(WriteOutcome::Deleted(_)));
    cluster.hold(None);
    cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
    cluster.await_step(Step::Serving);
    assert!(cluster.stored(3, "deleted").is_none(), "a deleted key came back");
    cluster.heal_and_check();
}

#[test]
fn a_caught_up_learner_does_not_count_toward_a_quorum() {
    let mut cluster = TestCluster::of(3, 1);
    let leader = cluster.leader();
    cluster.write(leader, "k", "v");
    cluster.hold(Some(Hold::At(Step::CatchingUp)));
    cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
    cluster.wait_until("the learner to catch up", |world| stored(world, 3, "k").is_some());
    for follower in (0..3).filter(|node| *node != leader) {
        cluster.world.kill(follower, FOREVER / 2);
    }
    let write = cluster.put(leader, "k", "w");
    cluster.run(3 * SECONDS);
    assert!(!matches!(cluster.response(write), Some(Reply::Written(_))), "a learner was counted");
    assert_eq!(cluster.world.summary(3, group()).map(|it| it.role), Some(Role::Learner));
    assert_eq!(serving_leader(&cluster.world, group()), None);
    cluster.heal_and_check();
}

#[test]
fn a_learner_without_its_snapshot_waits_and_never_campaigns() {
    let mut cluster = TestCluster::of(3, 1);
    let leader = cluster.leader();
    cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
    cluster.wait_until("it to be created", |world| world.summary(3, group()).is_some());
    cluster.isolate(3);
    cluster.run(4 * SECONDS);
    let summary = cluster.world.summary(3, group()).expect("it was created");
    assert_eq!((summary.role, summary.applied.get()), (Role::Learner, 0));
    assert_eq!(cluster.leader(), leader, "the others do not care");
    cluster.write(leader, "k", "v");
    cluster.heal_and_check();
}

#[test]
fn late_messages_to_a_removed_replica_are_ignored() {
    let mut cluster = TestCluster::of(3, 1);
    let leader = cluster.leader();
    cluster.hold(Some(Hold::At(Step::CatchingUp)));
    let plan = cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
    cluster.await_step(Step::CatchingUp);
    let removed = cluster.replica(3);
    cluster.execute(ClusterCommand::Cancel { plan, at_ms: 0 });
    cluster.await_end(plan);
    let late = |cluster: &mut TestCluster, kind: MessageType| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.to = removed.get();
        message.from = cluster.replica(leader).get();
        message.term = 99;
        let message = PeerMessage::Raft { group: group(), message };
        let from = cluster.world.nodes[leader].id;
        cluster.world.deliver(3, Event::Peer { from, messages: vec![message] });
        cluster.run(100 * MILLIS);
    };
    let kinds = [
        MessageType::MsgHeartbeat,
        MessageType::MsgAppend,
        MessageType::MsgRequestVote,
        MessageType::MsgTimeoutNow,
    ];
    for kind in kinds {
        late(&mut cluster, kind);
        assert!(cluster.world.summary(3, group()).is_none(), "a message creates nothing");
    }
    cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
    cluster.await_step(Step::CatchingUp);
    let again = cluster.replica(3);
    assert_ne!(again, removed, "an id is never used twice");
    for kind in kinds {
        late(&mut cluster, kind);
        let summary = cluster.world.summary(3, group()).expect("it was created again");
        assert_eq!(summary.replica, again);
        assert!(summary.term < Term(99), "it accepted a message for its predecessor");
    }
    cluster.heal_and_check();
}

#[test]
fn a_target_that_is_lost_after_publication_is_replaced_by_a_repair() {
    let mut cluster = TestCluster::of(3, 2);
    let leader = cluster.leader();
    cluster.write(leader, "k", "v");
    cluster.hold(Some(Hold::At(Step::Swapping)));
    let plan = cluster.plan(&[cluster.replace(cluster.followers()[0], 3)]);
    cluster.await_step(Step::Swapping);
    cluster.world.kill(3, FOREVER / 2);
    cluster.world.nodes[3].lost = true;
    cluster.hold(None);
    let leader = cluster.leader();
    cluster.write(leader, "k", "the old voters serve");
    let remove = Change::Remove(cluster.id(3));
    let repair = cluster.plan(&[remove]);
    for plan in [plan, repair] {
        cluster.wait_within(30 * SECONDS, "publication", |world| {
            let plan = world.oracle.cluster().and_then(|state| state.plan(plan).cloned());
            plan.is_some_and(|plan| !plan.is_moving())
        });
        cluster.end_grace(plan);
    }
    cluster.await_end(repair);
    cluster.await_end(plan);
    cluster.heal_and_check();
}

#[test]
fn of_conditional_writes_that_race_exactly_one_wins_per_version() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    let mut version = cluster.write(leader, "k", "0");
    for round in 0..5 {
        let requests: Vec<u64> = (0..10)
            .map(|client| {
                let condition = Condition::Version(version);
                cluster.write_if(leader, "k", &format!("{round}.{client}"), condition)
            })
            .collect();
        let replies: Vec<Reply> =
            requests.into_iter().map(|request| cluster.await_response(request)).collect();
        let won: Vec<kvcore::Version> = replies
            .iter()
            .filter_map(|reply| match reply {
                Reply::Written(WriteOutcome::Put(version)) => Some(*version),
                _ => None,
            })
            .collect();
        assert_eq!(won.len(), 1, "{replies:?}");
        let conflict = Reply::Written(WriteOutcome::ConditionFailed(Some(won[0])));
        assert_eq!(replies.iter().filter(|reply| **reply == conflict).count(), 9, "{replies:?}");
        version = won[0];
    }
    cluster.heal_and_check();
}

#[test]
fn a_write_whose_entry_a_snapshot_replaced_has_an_unknown_outcome() {
    let mut cluster = TestCluster::of(3, 0);
    let leader = cluster.leader();
    cluster.isolate(leader);
    let write = cluster.put(leader, "k0", "nobody will know");
    cluster.wait_until("another leader", |world| {
        serving_leader(world, group()).is_some_and(|it| it != leader)
    });
    for number in 0..250 {
        let next = cluster.leader();
        cluster.write(next, &format!("k{}", number % 10), &"x".repeat(200));
    }
    assert_eq!(cluster.response(write), None);
    cluster.world.network.heal();
    assert_eq!(cluster.await_response(write), Reply::Unknown);
    cluster.heal_and_check();
}

#[test]
fn a_sole_voter_that_lost_its_vote_does_not_lead_the_same_term_twice() {
    let mut cluster = TestCluster::of(1, 1);
    cluster.write(0, "k", "v");
    let hold = Some(Hold::At(Step::CatchingUp));
    cluster.hold(hold);
    cluster.plan(&[cluster.join(1)]);
    cluster.wait_until("the learner to catch up", |world| stored(world, 1, "k").is_some());
    for round in 0..20 {
        // The node elects itself while its sync hangs, sends messages, and then loses its unsynced
        // state.
        cluster.world.kill(0, MILLIS);
        cluster.run(10 * MILLIS);
        cluster.hold(hold);
        cluster.world.stall(0, 3 * SECONDS);
        cluster.run(1500 * MILLIS);
        cluster.put(0, "k", &round.to_string());
        cluster.run(20 * MILLIS);
        cluster.world.crash(0, 0, MILLIS);
        cluster.world.nodes[0].stalled_until = 0;
        cluster.run(10 * MILLIS);
        cluster.hold(hold);
        cluster.wait_until("it to lead again", |world| serving_leader(world, group()) == Some(0));
    }
    cluster.heal_and_check();
}

#[test]
fn a_difference_stays_on_record_when_only_some_replicas_are_compared_for_a_move() {
    let mut cluster = TestCluster::of(3, 1);
    let (leader, absent) = (cluster.leader(), cluster.followers()[0]);
    cluster.world.kill(absent, FOREVER / 2);
    cluster.run(5 * SECONDS);
    // Record a digest mismatch, as an earlier leader would have.
    let command = Command::RecordComparison { differ: true, verdict: None };
    let noted = cluster.submit(leader, |reply| Event::write(PARTITION, command, reply));
    cluster.await_response(noted);
    cluster.hold(Some(Hold::At(Step::Verified)));
    let Change::Replace { old, new } = cluster.replace(absent, 3) else { unreachable!() };
    cluster.plan(&[Change::ReplaceLost { old, new }]);
    cluster.await_step(Step::Verified);
    cluster.run(SECONDS);
    assert!(cluster.world.summary(leader, group()).expect("it runs").compared.differ);
}
