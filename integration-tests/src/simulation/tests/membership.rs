//! Membership scenarios: adding, promoting, replacing and removing replicas.

use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange, rollback_order};
use kvcore::decisions::links;
use kvcore::faults::Hold;
use kvcore::group::Role;
use kvcore::message::PeerMessage;
use kvcore::partition::{Command, Condition, WriteOutcome};
use kvcore::{Event, GroupId, Level, Rejection, Reply, Term};
use migration::Step;
use placement::Change;
use raft::eraftpb::{Message, MessageType};

use super::stage::{FOR_EVER, PARTITION, Stage, group, serving_leader, stored};
use crate::simulation::profile::{MILLIS, SECONDS, Setup};
use crate::simulation::world::World;

#[test]
fn only_a_rollback_reuses_the_gate_at_which_the_old_replica_agreed() {
    for (level, is_rollback, is_reused) in
        [(Level::NEWEST, true, true), (Level::NEWEST, false, false), (Level::SHARDS, true, false)]
    {
        let mut stage = Stage::with(Setup { spares: 1, level, ..Setup::scripted(1) });
        let old = stage.followers()[0];
        let plan = stage.plan(&[stage.replace(old, 3)]);
        stage.await_step(Step::Serving);
        stage.write(stage.leader(), "k", "written to the new owners");
        if is_rollback {
            let order = rollback_order(&stage.cluster(), plan, 0).expect("it serves");
            stage.ordered(ClusterCommand::Apply(Box::new(order)));
        } else {
            stage.plan(&[stage.replace(3, old)]);
        }
        stage.await_step(Step::Serving);
        let state = stage.cluster();
        let [first, second] = [&state.plans[0], &state.plans[1]].map(|it| &it.moves);
        for (first, second) in first.iter().zip(second) {
            assert!(second.gate.is_some());
            assert_eq!(first.gate == second.gate, is_reused, "{level} {is_rollback}: {second:?}");
        }
        stage.ends_well();
    }
}

#[test]
fn the_gate_waits_briefly_for_an_old_replica_that_is_late() {
    for (silence, is_compared) in [(2 * SECONDS, true), (FOR_EVER, false)] {
        let mut stage = Stage::of(3, 1);
        let (leader, old) = (stage.leader(), stage.followers()[0]);
        stage.hold(Some(Hold::At(Step::Copying)));
        stage.plan(&[stage.replace(old, 3)]);
        stage.await_step(Step::Copying);
        let until = stage.world.now.saturating_add(silence);
        stage.world.network.cut(old, leader, until);
        stage.run(1200 * MILLIS);
        stage.hold(None);
        let gated = |world: &World| {
            let mut moves = world.oracle.cluster()?.plans[0].moves.iter();
            moves.find(|it| it.partition == PARTITION && it.gate.is_some()).cloned()
        };
        stage.until("the gate", |world| gated(world).is_some());
        let moved = gated(&stage.world).unwrap();
        assert_eq!(moved.gate_of_old_replica().is_some(), is_compared, "{moved:?}");
    }
}

#[test]
fn a_replica_takes_the_place_of_another_and_the_way_back_keeps_what_was_written() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.write(leader, "k", "v");
    let old = stage.followers()[0];
    let old_replica = stage.replica(old);
    let plan = stage.plan(&[stage.replace(old, 3)]);
    stage.await_step(Step::Serving);
    let replica = stage.replica(3);
    assert!(stage.voters().contains(&replica) && !stage.voters().contains(&old_replica));
    let leader = stage.leader();
    let version = stage.write(leader, "k", "written to the new owners");
    let order = rollback_order(&stage.cluster(), plan, 0).expect("it serves");
    let outcome = stage.ordered(ClusterCommand::Apply(Box::new(order)));
    let ClusterOutcome::Planned(back) = outcome else { panic!("{outcome:?}") };
    stage.await_step(Step::Serving);
    assert_eq!(stage.replica(old), old_replica, "nothing was copied");
    assert!(!stage.voters().contains(&replica) && stage.voters().contains(&old_replica));
    assert_eq!(stage.cluster().epoch().get(), 3, "epochs never go back");
    stage.end_grace(back);
    stage.await_end(back);
    assert!(stage.world.summary(3, group()).is_none(), "its replica is destroyed");
    assert_eq!(stage.stored(old, "k").map(|record| record.version), Some(version));
    stage.ends_well();
}

#[test]
fn nodes_that_are_a_little_behind_are_sent_what_they_missed_and_not_the_whole_view() {
    let mut stage = Stage::of(3, 2);
    let before = stage.world.counters;
    for grace_ms in 1..=5 {
        let setting = SettingsChange { grace_ms: Some(grace_ms), ..SettingsChange::default() };
        assert_eq!(stage.ordered(ClusterCommand::Configure(setting)), ClusterOutcome::Done);
    }
    let revision = stage.cluster().revision;
    stage.until("the spares to know", |world| {
        (3..5).all(|node| {
            let process = world.nodes[node].process.as_ref();
            process.and_then(|it| it.core.view()).is_some_and(|view| view.revision == revision)
        })
    });
    let now = &stage.world.counters;
    assert!(now.views_sent_as_changes >= before.views_sent_as_changes + 2);
    assert_eq!(now.views_sent_whole, before.views_sent_whole);

    // After a restart, the node resumes from the view on its disk, which may be slightly older.
    stage.world.kill(4, SECONDS);
    stage.until("the spare to know again", |world| {
        let process = world.nodes[4].process.as_ref();
        process.and_then(|it| it.core.view()).is_some_and(|view| view.revision == revision)
    });
    stage.ends_well();
}

#[test]
fn a_leader_killed_in_the_joint_state_leaves_a_group_that_goes_on() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.write(leader, "k", "v");
    stage.hold(Some(Hold::Joint));
    let plan = stage.plan(&[stage.replace(leader, 3)]);
    stage.within(10 * SECONDS, "a joint configuration", |world| {
        world.summary(leader, group()).is_some_and(|it| it.configuration.is_joint())
    });
    stage.world.crash(leader, 0, 4 * SECONDS);
    stage.hold(None);
    stage.until("another leader", |world| {
        serving_leader(world, group()).is_some_and(|it| it != leader)
    });
    let next = stage.leader();
    stage.write(next, "k", "w");
    stage.await_step(Step::Serving);
    stage.end_grace(plan);
    stage.await_end(plan);
    stage.ends_well();
}

#[test]
fn a_leader_outside_its_configuration_serves_nothing_and_hands_on() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.write(leader, "k", "v");
    let going = stage.followers()[0];
    stage.hold(Some(Hold::Joint));
    stage.plan(&[stage.replace(going, 3)]);
    stage.within(10 * SECONDS, "a joint configuration", |world| {
        world.summary(going, group()).is_some_and(|it| it.configuration.is_joint())
    });
    // Only the outgoing voter receives the entry that leaves the joint configuration, so no other replica can be elected.
    for other in (0..4).filter(|node| ![leader, going].contains(node)) {
        stage.world.network.cut(leader, other, FOR_EVER);
    }
    stage.world.tell(leader, Event::Hold(None));
    stage.run(150 * MILLIS);
    stage.world.kill(leader, 6 * SECONDS);
    stage.until("it to lead from outside", |world| world.leads_from_outside(going, group()));
    let write = stage.put(going, "k", "from outside");
    let read = stage.read(going);
    assert!(!stage.holds_lease(going));
    assert!(matches!(stage.await_answer(write), Reply::Refused(Rejection::NotLeader { .. })));
    assert!(matches!(stage.await_answer(read), Reply::Refused(Rejection::NotLeader { .. })));
    stage.within(2 * SECONDS, "a voter to lead", |world| {
        serving_leader(world, group()).is_some_and(|it| it != going)
    });
    let next = stage.leader();
    stage.write(next, "k", "from inside");
    stage.ends_well();
}

#[test]
fn of_two_plans_for_one_epoch_one_is_taken() {
    let mut stage = Stage::of(3, 2);
    let (one, other) = (stage.join(3), stage.join(4));
    assert_eq!(stage.ordered(ClusterCommand::Stage(one.clone())), ClusterOutcome::Done);
    let orders = [stage.order_of(&[one]), stage.order_of(&[other])];
    let requests = orders.map(|order| stage.order(order));
    let replies = requests.map(|request| stage.await_answer(request));
    let is_taken = |reply: &&Reply| matches!(reply, Reply::Cluster(ClusterOutcome::Planned(_)));
    assert_eq!(replies.iter().filter(is_taken).count(), 1, "{replies:?}");
    stage.ends_well();
}

#[test]
fn a_plan_that_met_a_damaged_copy_goes_on_when_the_copy_is_replaced() {
    // Damage a replica that stays, or the replaced one. The replaced one stops voting, but a rollback may need it.
    for (level, is_going) in
        [(Level::INITIAL, false), (Level::NEWEST, false), (Level::NEWEST, true)]
    {
        let mut stage = Stage::with(Setup { level, founders: 3, spares: 1, ..Setup::scripted(1) });
        let leader = stage.leader();
        stage.write(leader, "k", "v");
        let [old, staying] = stage.followers()[..] else { panic!("three replicas") };
        stage.hold(Some(Hold::At(Step::Swapping)));
        let plan = stage.plan(&[stage.replace(old, 3)]);
        stage.await_step(Step::Swapping);
        let damaged = if is_going { old } else { staying };
        assert!(stage.world.nodes[damaged].disk.damage(PARTITION));
        stage.hold(None);
        stage.until("the replica to be replaced", |world| {
            !world.nodes[damaged].disk.is_damaged(PARTITION)
        });
        stage.end_grace(plan);
        stage.await_end(plan);
        stage.ends_well();
    }
}

#[test]
fn a_plan_goes_on_when_a_digest_cannot_be_read_before_publication() {
    for damaged in [3, 0, 1, 2] {
        let mut stage = Stage::of(3, 1);
        stage.write(stage.leader(), "k", "v");
        stage.hold(Some(Hold::At(Step::CatchingUp)));
        let plan = stage.plan(&[stage.replace(stage.followers()[0], 3)]);
        stage.until("the learner to catch up", |world| stored(world, 3, "k").is_some());
        assert!(stage.world.nodes[damaged].disk.damage(PARTITION));
        stage.hold(None);
        stage.await_step(Step::Serving);
        assert!(!stage.world.nodes[3].disk.is_damaged(PARTITION));
        stage.end_grace(plan);
        stage.ends_well();
    }
}

#[test]
fn a_node_that_is_cut_from_the_leader_of_group_0_alone_has_a_witness() {
    let mut stage = Stage::of(3, 0);
    let leader = stage.world.leader(GroupId::CLUSTER).expect("it has one");
    let (cut, third) = (stage.id((leader + 1) % 3), stage.id((leader + 2) % 3));
    stage.world.network.cut(leader, (leader + 1) % 3, FOR_EVER);
    stage.world.network.cut((leader + 1) % 3, leader, FOR_EVER);
    stage.run(15 * SECONDS);
    assert!(stage.cluster().is_down(cut));
    assert_eq!(links::witness(&stage.world.reports(), cut), Some(third));
    stage.world.kill((leader + 1) % 3, 5 * SECONDS);
    stage.run(2 * SECONDS);
    assert_eq!(links::witness(&stage.world.reports(), cut), None);
    stage.ends_well();
}

#[test]
fn a_cancelled_join_leaves_nothing_and_the_next_one_finds_nothing_stale() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.write(leader, "deleted", "v");
    stage.hold(Some(Hold::At(Step::CatchingUp)));
    let plan = stage.plan(&[stage.replace(stage.followers()[0], 3)]);
    stage.await_step(Step::CatchingUp);
    let cancelled = stage.ordered(ClusterCommand::Cancel { plan, at_ms: 0 });
    assert_eq!(cancelled, ClusterOutcome::Done);
    stage.await_end(plan);
    assert!(stage.world.summary(3, group()).is_none());
    let leader = stage.leader();
    let delete = Command::Delete { key: "deleted".into(), condition: Condition::Always };
    let delete = stage.world.write(leader, PARTITION, delete);
    assert!(matches!(stage.await_answer(delete), Reply::Written(WriteOutcome::Deleted(_))));
    stage.hold(None);
    stage.plan(&[stage.replace(stage.followers()[0], 3)]);
    stage.await_step(Step::Serving);
    assert!(stage.stored(3, "deleted").is_none(), "a deleted key came back");
    stage.ends_well();
}

#[test]
fn a_learner_never_counts_whether_or_not_it_has_anything() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.write(leader, "k", "v");
    stage.hold(Some(Hold::At(Step::CatchingUp)));
    stage.plan(&[stage.replace(stage.followers()[0], 3)]);
    stage.until("the learner to catch up", |world| stored(world, 3, "k").is_some());
    for follower in (0..3).filter(|node| *node != leader) {
        stage.world.kill(follower, FOR_EVER / 2);
    }
    let write = stage.put(leader, "k", "w");
    stage.run(3 * SECONDS);
    assert!(!matches!(stage.answer(write), Some(Reply::Written(_))), "a learner was counted");
    assert_eq!(stage.world.summary(3, group()).map(|it| it.role), Some(Role::Learner));
    assert_eq!(serving_leader(&stage.world, group()), None);
    stage.ends_well();
}

#[test]
fn a_learner_without_its_snapshot_waits_and_never_campaigns() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.plan(&[stage.replace(stage.followers()[0], 3)]);
    stage.until("it to be created", |world| world.summary(3, group()).is_some());
    stage.isolate(3);
    stage.run(4 * SECONDS);
    let summary = stage.world.summary(3, group()).expect("it was created");
    assert_eq!((summary.role, summary.applied.get()), (Role::Learner, 0));
    assert_eq!(stage.leader(), leader, "the others do not care");
    stage.write(leader, "k", "v");
    stage.ends_well();
}

#[test]
fn what_is_said_to_a_removed_replica_too_late_changes_nothing() {
    let mut stage = Stage::of(3, 1);
    let leader = stage.leader();
    stage.hold(Some(Hold::At(Step::CatchingUp)));
    let plan = stage.plan(&[stage.replace(stage.followers()[0], 3)]);
    stage.await_step(Step::CatchingUp);
    let removed = stage.replica(3);
    stage.ordered(ClusterCommand::Cancel { plan, at_ms: 0 });
    stage.await_end(plan);
    let late = |stage: &mut Stage, kind: MessageType| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.to = removed.get();
        message.from = stage.replica(leader).get();
        message.term = 99;
        let message = PeerMessage::Raft { group: group(), message };
        let from = stage.world.nodes[leader].id;
        stage.world.tell(3, Event::Peer { from, messages: vec![message] });
        stage.run(100 * MILLIS);
    };
    let kinds = [
        MessageType::MsgHeartbeat,
        MessageType::MsgAppend,
        MessageType::MsgRequestVote,
        MessageType::MsgTimeoutNow,
    ];
    for kind in kinds {
        late(&mut stage, kind);
        assert!(stage.world.summary(3, group()).is_none(), "a message creates nothing");
    }
    stage.plan(&[stage.replace(stage.followers()[0], 3)]);
    stage.await_step(Step::CatchingUp);
    let again = stage.replica(3);
    assert_ne!(again, removed, "an id is never used twice");
    for kind in kinds {
        late(&mut stage, kind);
        let summary = stage.world.summary(3, group()).expect("it was created again");
        assert_eq!(summary.replica, again);
        assert!(summary.term < Term(99), "it accepted a message for its predecessor");
    }
    stage.ends_well();
}

#[test]
fn a_target_that_is_lost_after_publication_is_replaced_by_a_repair() {
    let mut stage = Stage::of(3, 2);
    let leader = stage.leader();
    stage.write(leader, "k", "v");
    stage.hold(Some(Hold::At(Step::Swapping)));
    let plan = stage.plan(&[stage.replace(stage.followers()[0], 3)]);
    stage.await_step(Step::Swapping);
    stage.world.kill(3, FOR_EVER / 2);
    stage.world.nodes[3].lost = true;
    stage.hold(None);
    let leader = stage.leader();
    stage.write(leader, "k", "the old voters serve");
    let remove = Change::Remove(stage.id(3));
    let repair = stage.plan(&[remove]);
    for plan in [plan, repair] {
        stage.within(30 * SECONDS, "publication", |world| {
            let plan = world.oracle.cluster().and_then(|state| state.plan(plan).cloned());
            plan.is_some_and(|plan| !plan.is_moving())
        });
        stage.end_grace(plan);
    }
    stage.await_end(repair);
    stage.await_end(plan);
    stage.ends_well();
}

#[test]
fn of_conditional_writes_that_race_exactly_one_wins_per_version() {
    let mut stage = Stage::of(3, 0);
    let leader = stage.leader();
    let mut version = stage.write(leader, "k", "0");
    for round in 0..5 {
        let requests: Vec<u64> = (0..10)
            .map(|client| {
                let condition = Condition::Version(version);
                stage.write_if(leader, "k", &format!("{round}.{client}"), condition)
            })
            .collect();
        let replies: Vec<Reply> =
            requests.into_iter().map(|request| stage.await_answer(request)).collect();
        let won: Vec<kvcore::Version> = replies
            .iter()
            .filter_map(|reply| match reply {
                Reply::Written(WriteOutcome::Put(version)) => Some(*version),
                _ => None,
            })
            .collect();
        assert_eq!(won.len(), 1, "{replies:?}");
        let told = Reply::Written(WriteOutcome::ConditionFailed(Some(won[0])));
        assert_eq!(replies.iter().filter(|reply| **reply == told).count(), 9, "{replies:?}");
        version = won[0];
    }
    stage.ends_well();
}

#[test]
fn an_entry_that_a_snapshot_took_the_place_of_is_unknown() {
    let mut stage = Stage::of(3, 0);
    let leader = stage.leader();
    stage.isolate(leader);
    let write = stage.put(leader, "k0", "nobody will know");
    stage.until("another leader", |world| {
        serving_leader(world, group()).is_some_and(|it| it != leader)
    });
    for number in 0..250 {
        let next = stage.leader();
        stage.write(next, &format!("k{}", number % 10), &"x".repeat(200));
    }
    assert_eq!(stage.answer(write), None);
    stage.world.network.mend();
    assert_eq!(stage.await_answer(write), Reply::Unknown);
    stage.ends_well();
}

#[test]
fn a_sole_voter_that_lost_its_vote_does_not_lead_the_same_term_twice() {
    let mut stage = Stage::of(1, 1);
    stage.write(0, "k", "v");
    let hold = Some(Hold::At(Step::CatchingUp));
    stage.hold(hold);
    stage.plan(&[stage.join(1)]);
    stage.until("the learner to catch up", |world| stored(world, 1, "k").is_some());
    for round in 0..20 {
        // The node elects itself while its sync hangs, sends messages, and then loses its unsynced state.
        stage.world.kill(0, MILLIS);
        stage.run(10 * MILLIS);
        stage.hold(hold);
        stage.world.stall(0, 3 * SECONDS);
        stage.run(1500 * MILLIS);
        stage.put(0, "k", &round.to_string());
        stage.run(20 * MILLIS);
        stage.world.crash(0, 0, MILLIS);
        stage.world.nodes[0].stalled_until = 0;
        stage.run(10 * MILLIS);
        stage.hold(hold);
        stage.until("it to lead again", |world| serving_leader(world, group()) == Some(0));
    }
    stage.ends_well();
}

#[test]
fn a_difference_stays_on_record_when_only_some_copies_are_compared_for_a_move() {
    let mut stage = Stage::of(3, 1);
    let (leader, away) = (stage.leader(), stage.followers()[0]);
    stage.world.kill(away, FOR_EVER / 2);
    stage.run(5 * SECONDS);
    // Record a digest mismatch, as an earlier leader would have.
    let command = Command::NoteCompared { differ: true };
    let noted = stage.ask(leader, |reply| Event::Write { partition: PARTITION, command, reply });
    stage.await_answer(noted);
    stage.hold(Some(Hold::At(Step::Verified)));
    let Change::Replace { old, new } = stage.replace(away, 3) else { unreachable!() };
    stage.plan(&[Change::ReplaceLost { old, new }]);
    stage.await_step(Step::Verified);
    stage.run(SECONDS);
    assert!(stage.world.summary(leader, group()).expect("it runs").compared.differ);
}
