//! What must be durable, and what must wait for durability. Random crashes rarely hit these
//! windows.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, Message, MessageType,
};

use super::harness::{Trio, node_id};
use super::invalid_messages::{entry, message};
use super::{group, with_leader};
use crate::cluster::{AccessToken, AccessTokenId, Scopes};
use crate::event::{Effect, Event};
use crate::group::{GroupSummary, Role};
use crate::ids::{Revision, Term};
use crate::log_summary::LogSummary;
use crate::message::PeerMessage;

/// A follower that receives only the events that the test injects.
struct Follower {
    trio: Trio,
    number: usize,
    leader: usize,
    /// The follower's state at the start of the test.
    initial: GroupSummary,
}

impl Follower {
    fn new() -> Self {
        let (mut trio, leader) = with_leader(0);
        (0..50).for_each(|_| trio.step());
        let number = (leader + 1) % 3;
        trio.isolated_turn(number);
        let initial = trio.summary(number, group()).expect("it runs");
        Self { trio, number, leader, initial }
    }

    fn summary(&self) -> Option<GroupSummary> {
        self.trio.summary(self.number, group())
    }

    fn inject(&mut self, event: Event<u64>) -> Vec<Effect<u64>> {
        self.trio.inject(self.number, event);
        self.trio.isolated_turn(self.number)
    }

    /// Delivers a message from the leader that continues from the follower's initial last entry.
    fn receive(&mut self, mut message: Message) -> Vec<Effect<u64>> {
        let leader = self.trio.summary(self.leader, group()).expect("it runs");
        (message.from, message.to) = (leader.replica.get(), self.initial.replica.get());
        (message.index, message.log_term) = (self.initial.last.get(), self.initial.last_term.get());
        message.term = message.term.max(self.initial.term.get());
        let log_summary = LogSummary { term: Term(message.term), ..LogSummary::default() };
        let log_summary = PeerMessage::LogSummary {
            group: group(),
            from: leader.replica,
            to: self.initial.replica,
            log_summary,
        };
        let messages = vec![log_summary, PeerMessage::Raft { group: group(), message }];
        self.inject(Event::Peer { from: node_id(self.leader), messages })
    }

    /// Appends `count` empty entries of `term`.
    fn append(&mut self, count: u64, term: u64) -> Vec<Effect<u64>> {
        let entries =
            (1..=count).map(|it| entry(self.initial.last.get() + it, term, b"")).collect();
        self.receive(message(MessageType::MsgAppend, |it| (it.term, it.entries) = (term, entries)))
    }

    fn ticks(&mut self, count: usize) -> Vec<Effect<u64>> {
        let tick = |_| {
            self.trio.now = self.trio.now + self.trio.settings.tick;
            self.trio.isolated_turn(self.number)
        };
        (0..count).flat_map(tick).collect()
    }

    /// Completes the last sync that these effects request.
    fn sync(&mut self, effects: &[Effect<u64>]) -> Vec<Effect<u64>> {
        let last = effects.iter().rfind(|it| matches!(it, Effect::Sync { .. }));
        let Some(&Effect::Sync { sync }) = last else { panic!("no sync was requested") };
        self.inject(Event::Synced { sync })
    }

    fn restart(&mut self) {
        self.trio.restart(self.number);
    }
}

fn sends(effects: &[Effect<u64>], kind: MessageType) -> bool {
    effects.iter().any(|effect| {
        let Effect::Send { message: PeerMessage::Raft { message, .. }, .. } = effect else {
            return false;
        };
        message.get_msg_type() == kind
    })
}

#[test]
fn a_sole_voter_sends_its_learners_nothing_before_its_vote_is_durable() {
    let mut voter = Follower::new();
    let configuration = &mut voter.trio.record_mut(voter.number, group()).configuration;
    (configuration.voters, configuration.learners) =
        configuration.voters.iter().partition(|it| **it == voter.initial.replica);
    voter.restart();
    let effects = voter.ticks(20);
    assert_eq!(voter.summary().unwrap().role, Role::Leader);
    assert!(!sends(&effects, MessageType::MsgAppend));
    // The sync hung long enough to mute the leader, which resumes in the turn after the sync
    // completes.
    voter.sync(&effects);
    assert!(sends(&voter.ticks(3), MessageType::MsgHeartbeat));
}

#[test]
fn overwritten_entries_do_not_return_after_a_restart() {
    let mut follower = Follower::new();
    follower.append(3, 8);
    follower.append(1, 9);
    follower.restart();
    assert_eq!(follower.summary().unwrap().last, follower.initial.last.next());
}

#[test]
fn a_removed_replica_stays_removed_although_the_view_still_includes_it() {
    let mut follower = Follower::new();
    let GroupSummary { replica, last, term, .. } = follower.initial;
    let mut remove = ConfChangeSingle { node_id: replica.get(), ..ConfChangeSingle::default() };
    remove.set_change_type(ConfChangeType::RemoveNode);
    let change = ConfChangeV2 { changes: vec![remove].into(), ..ConfChangeV2::default() };
    let change = entry(last.get() + 1, term.get(), &change.write_to_bytes().unwrap());
    let change = Entry { entry_type: EntryType::EntryConfChangeV2, ..change };
    let effects = follower.receive(message(MessageType::MsgAppend, |it| {
        (it.commit, it.entries) = (change.index, vec![change].into());
    }));
    follower.sync(&effects);
    follower.ticks(2);
    assert!(follower.summary().is_none());
    follower.restart();
    assert!(follower.summary().is_none());
    follower.ticks(2);
    assert!(follower.summary().is_none());
}

#[test]
fn a_token_that_was_just_revoked_is_not_valid_again_after_a_restart() {
    let mut follower = Follower::new();
    // Wait out the write interval, so that the first of the two views is written regardless of its
    // contents.
    follower.ticks(10);
    let mut revoked = (**follower.trio.view(follower.number)).clone();
    let (mut granted, scopes) = (revoked.clone(), Scopes::default());
    let token = AccessToken { name: "t".to_owned(), hash: [0; 32], scopes, expires_at_ms: None };
    granted.access_tokens.by_id.insert(AccessTokenId(1), token);
    (granted.revision, revoked.revision) = (Revision(1000), Revision(1001));
    for view in [granted, revoked] {
        follower.inject(Event::AdoptView(Arc::new(view)));
    }
    follower.restart();
    assert_eq!(follower.trio.view(follower.number).revision, Revision(1001));
}
