//! Invalid messages from cluster members: they change nothing, and their sender is reported.

use std::sync::Arc;

use migration::Phase;
use placement::{Change, Weight};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::harness::{Trio, node_id};
use super::{group, order_scrub, with_leader, write};
use crate::cluster::{ClusterCommand, Departure, PlanProposal};
use crate::codec;
use crate::configuration::Configuration;
use crate::event::{Event, Reply};
use crate::ids::{GroupId, LogIndex, Revision, SnapshotId, Version};
use crate::message::{GroupHeartbeat, Implausible, LedPartitions, NodeHeartbeat, PeerMessage};
use crate::partition::PartitionState;
use crate::snapshot::SnapshotManifest;
use crate::time::Time;

pub(super) fn message(kind: MessageType, change: impl FnOnce(&mut Message)) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    change(&mut message);
    message
}

pub(super) fn entry(index: u64, term: u64, data: &[u8]) -> Entry {
    Entry { index, term, data: data.to_vec().into(), ..Entry::default() }
}

/// Delivers a message between two replicas. A message without a term gets the receiver's term.
fn deliver(trio: &mut Trio, of: GroupId, from: usize, to: usize, mut message: Message) {
    let replica = |trio: &Trio, number| trio.summary(number, of).expect("it runs");
    let (sender, receiver) = (replica(trio, from), replica(trio, to));
    message.from = if message.from == 0 { sender.replica.get() } else { message.from };
    message.to = receiver.replica.get();
    message.term = if message.term == 0 { receiver.term.get() } else { message.term };
    trio.deliver(to, from, PeerMessage::Raft { group: of, message });
    trio.step();
}

/// Asserts that a message is rejected without changing the group, and returns the reason.
fn is_refused(
    trio: &mut Trio,
    of: GroupId,
    (from, to): (usize, usize),
    message: Message,
) -> Implausible {
    let seen = |trio: &Trio| {
        let summary = trio.summary(to, of).expect("it runs");
        (summary.term, summary.last, summary.commit, summary.role)
    };
    let (before, text) = (seen(trio), format!("{message:?}"));
    deliver(trio, of, from, to, message);
    assert_eq!(seen(trio), before, "{text}");
    let (sender, group, why) = trio.refused.pop().unwrap_or_else(|| panic!("{text} was accepted"));
    assert!(trio.refused.is_empty() && sender == node_id(from) && group == of);
    why
}

#[test]
fn what_no_replica_says_is_not_taken_from_any() {
    for of in [group(), GroupId::CLUSTER] {
        let (mut trio, _) = with_leader(0);
        let leader = trio.leader(of).expect("there is one");
        let follower = (leader + 1) % 3;
        let (down, up) = ((leader, follower), (follower, leader));
        let here = trio.summary(follower, of).expect("it runs");
        let (last, term) = (here.last.get(), here.last_term.get());
        let append = |entries: Vec<Entry>| {
            message(MessageType::MsgAppend, |it| {
                (it.index, it.log_term, it.entries) = (last, term, entries.into());
            })
        };

        // A leader would append this to its log, and every replica would then fail to apply it.
        let garbage =
            || message(MessageType::MsgPropose, |it| it.entries = vec![entry(0, 0, b"?")].into());
        let kind = Implausible::Kind(MessageType::MsgPropose);
        assert_eq!(is_refused(&mut trio, of, up, garbage()), kind);
        for kind in [
            MessageType::MsgHup,
            MessageType::MsgBeat,
            MessageType::MsgCheckQuorum,
            MessageType::MsgReadIndex,
            MessageType::MsgReadIndexResp,
            MessageType::MsgTransferLeader,
            MessageType::MsgUnreachable,
            MessageType::MsgSnapStatus,
        ] {
            let refused = is_refused(&mut trio, of, up, message(kind, |_| ()));
            assert_eq!(refused, Implausible::Kind(kind));
        }

        let far = message(MessageType::MsgHeartbeat, |it| it.term = u64::MAX);
        assert_eq!(is_refused(&mut trio, of, down, far), Implausible::Number);
        let unheard = message(MessageType::MsgHeartbeat, |it| it.commit = last + 1000);
        let why = Implausible::Unheard(last + 1000);
        assert_eq!(is_refused(&mut trio, of, down, unheard), why);
        let stranger = trio.summary((leader + 2) % 3, of).expect("it runs").replica;
        let borrowed = message(MessageType::MsgHeartbeat, |it| it.from = stranger.get());
        assert_eq!(is_refused(&mut trio, of, down, borrowed), Implausible::OtherNode(stranger));

        {
            // The same forged sender in a coalesced heartbeat.
            let to = here.replica;
            let from = trio.summary(leader, of).expect("it runs").replica;
            let (group, term, commit, returned) = (of, here.term, here.commit, Time::ZERO);
            let heartbeats = vec![GroupHeartbeat { group, from, to, term, commit, returned }];
            let heartbeats = PeerMessage::GroupHeartbeats { sent: Time::ZERO, heartbeats };
            trio.deliver(follower, (leader + 2) % 3, heartbeats);
            trio.step();
            let (_, _, why) = trio.refused.pop().expect("the heartbeat is rejected");
            assert_eq!(why, Implausible::OtherNode(from));
        }

        let undecodable = append(vec![entry(last + 1, term, b"?")]);
        let why = Implausible::Undecodable(last + 1);
        assert_eq!(is_refused(&mut trio, of, down, undecodable), why);
        let gap = append(vec![entry(last + 2, term, b"")]);
        assert_eq!(is_refused(&mut trio, of, down, gap), Implausible::Entries);
        let later = append(vec![entry(last + 1, term + 9, b"")]);
        assert_eq!(is_refused(&mut trio, of, down, later), Implausible::Entries);
        let nowhere = message(MessageType::MsgAppend, |it| it.index = last + 100);
        assert_eq!(is_refused(&mut trio, of, down, nowhere), Implausible::Number);
        // Protobuf's decoder would recurse for each of these bytes.
        let mut nested = entry(last + 1, term, &[0x0b].repeat(1 << 20));
        nested.set_entry_type(EntryType::EntryConfChangeV2);
        assert_eq!(is_refused(&mut trio, of, down, append(vec![nested])), why);

        let unsent = message(MessageType::MsgAppendResponse, |it| it.index = last + 1000);
        assert_eq!(is_refused(&mut trio, of, up, unsent), Implausible::Unsent(last + 1000));
        let torn = message(MessageType::MsgSnapshot, |it| {
            let metadata = it.mut_snapshot().mut_metadata();
            (metadata.index, metadata.term) = (last + 5, term);
            metadata.mut_conf_state().set_voters(vec![here.replica.get(); 2]);
        });
        assert_eq!(is_refused(&mut trio, of, down, torn), Implausible::Configuration);
        let committed = trio.summary(follower, of).expect("it runs").commit;
        let other = message(MessageType::MsgSnapshot, |it| {
            let metadata = it.mut_snapshot().mut_metadata();
            (metadata.index, metadata.term) = (committed.get(), term + 1);
            metadata.mut_conf_state().set_voters(vec![here.replica.get()]);
            it.term = term + 1;
        });
        assert_eq!(is_refused(&mut trio, of, down, other), Implausible::Number);

        let leader = trio.leader(group()).expect("there is one");
        let reply = write(&mut trio, leader, "k", "v");
        assert!(
            matches!(reply, Reply::Written(_)),
            "the group stopped accepting writes: {reply:?}"
        );
    }
}

#[test]
fn a_snapshot_whose_state_nobody_can_start_from_is_refused() {
    let (mut trio, _) = with_leader(0);
    (0..50).for_each(|_| trio.step());
    for of in [group(), GroupId::CLUSTER] {
        let leader = trio.leader(of).expect("there is one");
        let follower = (leader + 1) % 3;
        let here = trio.summary(follower, of).expect("it runs");
        let (state, sound) = (trio.view(leader).clone(), here.configuration.clone());
        let mut snapshot = |configuration: Configuration, version: u64| {
            let manifest = SnapshotManifest {
                tenures: Vec::new(),
                id: SnapshotId(1),
                source: node_id(leader),
                configuration: configuration.clone(),
                state: PartitionState { version: Version(version), ..PartitionState::default() },
                chunks: 1,
                bytes: 1,
                checksum: 1,
                system_chunks: 0,
                is_streamed: false,
            };
            let data = match of == GroupId::CLUSTER {
                true => codec::encode(&(&*state, configuration)),
                false => codec::encode(&manifest),
            };
            let message = message(MessageType::MsgSnapshot, |it| {
                let snapshot = it.mut_snapshot();
                snapshot.set_data(data.into());
                let metadata = snapshot.mut_metadata();
                (metadata.index, metadata.term) = (here.last.get() + 5, here.last_term.get());
                metadata.set_conf_state(sound.to_conf_state());
            });
            is_refused(&mut trio, of, (leader, follower), message)
        };
        // raft-rs could not restart with this configuration.
        let voters = vec![here.replica; 2];
        let torn = Configuration { voters, ..here.configuration.clone() };
        assert_eq!(snapshot(torn, 1), Implausible::Snapshot);
        if of != GroupId::CLUSTER {
            assert_eq!(snapshot(here.configuration.clone(), u64::MAX), Implausible::Snapshot);
        }
    }
}

#[test]
fn a_change_that_the_configuration_does_not_allow_changes_nothing() {
    for of in [group(), GroupId::CLUSTER] {
        let (mut trio, _) = with_leader(0);
        let leader = trio.leader(of).expect("there is one");
        let follower = (leader + 1) % 3;
        let here = trio.summary(follower, of).expect("it runs");
        // This entry leaves a joint configuration that was never entered.
        let mut change = entry(here.last.get() + 1, here.term.get(), b"");
        change.set_entry_type(EntryType::EntryConfChangeV2);
        let append = message(MessageType::MsgAppend, |it| {
            (it.index, it.log_term) = (here.last.get(), here.last_term.get());
            (it.commit, it.entries) = (here.last.get() + 1, vec![change].into());
        });
        deliver(&mut trio, of, leader, follower, append);
        (0..3).for_each(|_| trio.step());
        let now = trio.summary(follower, of).expect("it runs");
        assert_eq!(now.applied, here.last.next());
        assert_eq!(now.configuration, here.configuration);
    }
}

#[test]
fn group_0s_leader_takes_any_number_in_a_heartbeat() {
    let (mut trio, _) = with_leader(0);
    let leader = trio.leader(GroupId::CLUSTER).expect("there is one");
    let view = Arc::clone(trio.view(leader));
    let changes = vec![Change::Reweight { node: node_id(0), weight: Weight::new(9).unwrap() }];
    let plan = placement::plan(&view.ring, &changes, &view.settings.rules()).unwrap();
    let order = Box::new(PlanProposal::of(&plan, 0));
    for command in [ClusterCommand::StageAll(changes), ClusterCommand::Apply(order)] {
        trio.ask(leader, |reply| Event::Cluster { command, reply });
    }
    let led = LedPartitions { count: u32::MAX, under_replicated: u32::MAX, backlog: u64::MAX };
    for _ in 0..100 {
        for from in (0..3).filter(|it| *it != leader) {
            let heartbeat = NodeHeartbeat { disk_ok: true, led, ..NodeHeartbeat::default() };
            trio.deliver(leader, from, PeerMessage::Heartbeat(heartbeat));
        }
        trio.step();
    }
    trio.run_until("the end of the plan", |trio| {
        let plan = trio.view(leader).last_plan()?;
        matches!(plan.phase, Phase::Finished { .. }).then_some(())
    });
}

#[test]
fn an_owner_is_not_destroyed_on_order() {
    let (mut trio, leader) = with_leader(0);
    let follower = (leader + 1) % 3;
    let here = trio.summary(follower, group()).expect("it runs");
    let order = PeerMessage::Destroy { group: group(), replica: here.replica, index: here.last };
    trio.deliver(follower, leader, order);
    trio.step();
    assert!(trio.summary(follower, group()).is_some());
}

#[test]
fn a_node_that_was_given_up_deposes_no_leader() {
    let (mut trio, leader) = with_leader(0);
    let lost = (leader + 1) % 3;
    let mut view = (**trio.view(leader)).clone();
    let name = view.nodes[&node_id(lost)].registration.name.clone();
    view.departed.insert(node_id(lost), Departure { name, is_lost: true, epoch: view.epoch() });
    view.revision = Revision(1000);
    trio.tell(leader, Event::AdoptView(Arc::new(view)));
    // Send a response, because a leader's message would also be held until the logs are compared.
    let response = message(MessageType::MsgHeartbeatResponse, |it| it.term = 99);
    deliver(&mut trio, group(), lost, leader, response);
    assert_eq!(trio.leader(group()), Some(leader));
}

#[test]
fn late_answers_to_an_earlier_comparison_do_not_count() {
    let (mut trio, leader) = with_leader(0);
    let summary = |trio: &Trio, number| trio.summary(number, group()).expect("it runs");
    order_scrub(&mut trio);
    for _ in 0..300 {
        for from in (0..3).filter(|it| *it != leader) {
            let (replica, index) = (summary(&trio, from).replica, LogIndex(1));
            let late = PeerMessage::Digest {
                group: group(),
                replica,
                index,
                digest: None,
                generation: Default::default(),
            };
            trio.deliver(leader, from, late);
        }
        trio.step();
    }
    let compared = summary(&trio, leader).compared;
    assert!(compared.at_ms > 0 && !compared.differ, "{compared:?}");
}
