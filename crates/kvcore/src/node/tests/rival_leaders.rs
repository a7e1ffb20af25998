//! A follower that hears from two leaders with different histories, as after disks were cloned.

use raft::eraftpb::{Message, MessageType};

use super::harness::{Trio, node_id};
use super::invalid_messages::{entry, message};
use super::{group, with_leader};
use crate::event::{Effect, Event};
use crate::ids::Term;
use crate::log_summary::LogSummary;
use crate::message::PeerMessage;

fn deliver(trio: &mut Trio, from: usize, to: usize, message: PeerMessage) -> Vec<Effect<u64>> {
    trio.inject(to, Event::Peer { from: node_id(from), messages: vec![message] });
    trio.isolated_turn(to)
}

/// Returns whether a follower accepts the first heartbeat of a rival whose log it has compared.
fn follows_rival(commits_meanwhile: bool) -> bool {
    let (mut trio, leader) = with_leader(0);
    (0..50).for_each(|_| trio.step());
    let (follower, rival) = ((leader + 1) % 3, (leader + 2) % 3);
    let replicas = [0, 1, 2].map(|number| trio.summary(number, group()).expect("it runs").replica);
    let initial = trio.summary(follower, group()).expect("it runs");
    let to = initial.replica;
    let raft = |from: usize, message: Message| PeerMessage::Raft {
        group: group(),
        message: Message { from: replicas[from].get(), to: to.get(), ..message },
    };

    let term = Term(initial.term.get() + 1);
    let log_summary = LogSummary { term, ..LogSummary::default() };
    let summary =
        PeerMessage::LogSummary { group: group(), from: replicas[rival], to, log_summary };
    deliver(&mut trio, rival, follower, summary);

    let next = initial.last.next().get();
    let append = message(MessageType::MsgAppend, |it| {
        (it.term, it.log_term) = (initial.term.get(), initial.last_term.get());
        it.index = initial.last.get();
        it.entries = vec![entry(next, initial.term.get(), b"")].into();
        it.commit = if commits_meanwhile { next } else { initial.commit.get() };
    });
    deliver(&mut trio, leader, follower, raft(leader, append));

    let heartbeat = message(MessageType::MsgHeartbeat, |it| it.term = term.get());
    let effects = deliver(&mut trio, rival, follower, raft(rival, heartbeat));
    let follows = trio.summary(follower, group()).expect("it runs").term == term;

    let is_request = |effect: &Effect<u64>| {
        matches!(effect, Effect::Send { message: PeerMessage::LogSummaryRequest { .. }, .. })
    };
    assert_eq!(effects.iter().any(is_request), !follows);
    follows
}

#[test]
fn logs_are_compared_again_if_another_leader_has_committed_entries_meanwhile() {
    assert!(follows_rival(false));
    assert!(!follows_rival(true));
}
