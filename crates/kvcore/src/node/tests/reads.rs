//! What the gate shows to reads, when a lease ends early, and what reads wait for.

use std::sync::Arc;
use std::time::Duration;

use raft::CAMPAIGN_TRANSFER;
use raft::eraftpb::{Message, MessageType};

use super::harness::{Trio, node_id};
use super::{PARTITION, group, put, with_leader, with_node_drained};
use crate::cluster::{ClusterCommand, ClusterOutcome, SettingsChange};
use crate::event::{Event, Reply};
use crate::group::Role;
use crate::ids::GroupId;
use crate::message::PeerMessage;
use crate::quorum::LeaderConfirmation;

pub(super) fn set_leases(trio: &mut Trio, is_enabled: bool) {
    let change = SettingsChange { read_leases: Some(is_enabled), ..SettingsChange::default() };
    let command = ClusterCommand::Configure(change);
    let leader = trio.run_until("group 0's leader", |trio| trio.leader(GroupId::CLUSTER));
    let reply = trio.request(leader, |reply| Event::Cluster { command, reply });
    assert_eq!(reply, Reply::Cluster(ClusterOutcome::Done));

    let is_known = |trio: &Trio| (0..3).all(|it| trio.view(it).settings.read_leases == is_enabled);
    trio.run_until("the setting", |trio| is_known(trio).then_some(()));
}

fn read(trio: &mut Trio, number: usize) {
    let reply = trio.request(number, |reply| Event::Read { partition: PARTITION, reply });
    assert_eq!(reply, Reply::Readable);
}

fn is_gate_open(trio: &Trio, number: usize) -> bool {
    trio.gate(number, group()).begin_read(trio.now, Duration::ZERO).is_some()
}

#[test]
fn a_round_grants_a_lease_only_while_the_setting_is_on() {
    let (mut trio, leader) = with_leader(0);
    read(&mut trio, leader);
    assert!(!is_gate_open(&trio, leader));

    for is_enabled in [true, false] {
        set_leases(&mut trio, is_enabled);
        read(&mut trio, leader);
        assert_eq!(is_gate_open(&trio, leader), is_enabled);
    }
}

#[test]
fn a_voter_stops_confirming_its_leader_before_its_vote_is_sent() {
    let (mut trio, leader) = with_leader(0);
    read(&mut trio, leader);
    let [target, voter] = [1, 2].map(|step| (leader + step) % 3);
    let replica = |number| trio.summary(number, group()).expect("it runs").replica;
    let term = trio.summary(leader, group()).expect("it runs").term;
    let following = LeaderConfirmation { replica: replica(voter), leader: replica(leader), term };
    assert_eq!(trio.gate(voter, group()).confirmation(), Some(following));

    let last = trio.summary(leader, group()).expect("it runs").last;
    let message = Message {
        msg_type: MessageType::MsgRequestVote,
        from: replica(target).get(),
        to: replica(voter).get(),
        term: term.get() + 1,
        log_term: term.get(),
        index: last.get(),
        context: CAMPAIGN_TRANSFER.into(),
        ..Message::default()
    };
    trio.deliver(voter, target, PeerMessage::Raft { group: group(), message });

    // The vote waits for a sync that never completes.
    trio.isolated_turn(voter);
    assert_eq!(trio.gate(voter, group()).confirmation(), None);
}

#[test]
fn a_new_leader_begins_no_read_before_it_has_committed_in_its_term() {
    let (mut trio, old) = with_leader(0);
    trio.stop(old);
    let leads = |trio: &Trio, number| {
        trio.summary(number, group()).is_some_and(|it| it.role == Role::Leader)
    };
    let new =
        trio.run_until("a new leader", |trio| (0..3).find(|it| *it != old && leads(trio, *it)));
    let elected = trio.summary(new, group()).expect("it runs");
    assert!(elected.commit < elected.last, "its first entry is not committed yet");
    assert!(trio.gate(new, group()).begin_unconfirmed_read().is_none());

    let read = trio.run_until("a read", |trio| trio.gate(new, group()).begin_unconfirmed_read());
    assert!(read.index >= elected.last);
}

#[test]
fn a_lease_ends_when_the_voters_change() {
    let (mut trio, leader) = with_leader(0);
    set_leases(&mut trio, true);
    let view = with_node_drained(trio.view(leader), node_id((leader + 1) % 3));
    trio.inject(leader, Event::AdoptView(Arc::new(view)));
    for _ in 0..300 {
        let was_open = is_gate_open(&trio, leader);
        trio.inject(leader, Event::RenewLease { partition: PARTITION });
        trio.step();
        if trio.summary(leader, group()).expect("it runs").configuration.is_joint() {
            assert_eq!((was_open, is_gate_open(&trio, leader)), (true, false));
            return;
        }
    }
    panic!("the voters did not change");
}

#[test]
fn reads_wait_until_committed_entries_are_applied() {
    let (mut trio, _) = with_leader(0);
    set_leases(&mut trio, true);
    // Apply one entry per turn.
    (trio.settings.entry_bytes_max, trio.settings.turn_bytes_max) = (1, 1);
    (0..3).for_each(|number| trio.restart(number));
    let leader = trio.run_until("a leader", |trio| trio.leader(group()));
    read(&mut trio, leader);
    for _ in 0..20 {
        let command = put("k", "v");
        trio.send(leader, |reply| Event::write(PARTITION, command, reply));
    }
    let behind = trio.run_until("a backlog", |trio| {
        trio.summary(leader, group()).filter(|it| it.applied.get() + 10 < it.commit.get())
    });
    assert!(!is_gate_open(&trio, leader));
    let gate = trio.gate(leader, group());
    let unconfirmed = gate.begin_unconfirmed_read().expect("it leads");
    assert!(gate.confirm(unconfirmed.index).is_none());
    read(&mut trio, leader);
    assert!(trio.applied(leader, group()) >= behind.commit);
}

#[test]
fn tiny_rows_count_against_the_size_of_a_turn() {
    let (mut trio, _) = with_leader(0);
    // The values alone add up to less than this limit.
    (trio.settings.entry_bytes_max, trio.settings.turn_bytes_max) = (1, 1000);
    (0..3).for_each(|number| trio.restart(number));
    let leader = trio.run_until("a leader", |trio| trio.leader(group()));
    read(&mut trio, leader);
    for number in 0..30 {
        let command = put(&number.to_string(), "v");
        trio.send(leader, |reply| Event::write(PARTITION, command, reply));
    }
    let behind = trio.run_until("a backlog", |trio| {
        trio.summary(leader, group()).filter(|it| it.applied.get() + 10 < it.commit.get())
    });
    read(&mut trio, leader);
    assert!(trio.applied(leader, group()) >= behind.commit);
}
