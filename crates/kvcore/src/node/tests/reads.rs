//! When a lease ends early, and what reads wait for.

use std::sync::Arc;
use std::time::Duration;

use super::harness::{Trio, node_id};
use super::{PARTITION, group, put, with_leader, with_node_drained};
use crate::event::{Event, Reply};

fn read(trio: &mut Trio, number: usize) {
    let reply = trio.request(number, |reply| Event::Read { partition: PARTITION, reply });
    assert_eq!(reply, Reply::Readable);
}

fn is_gate_open(trio: &Trio, number: usize) -> bool {
    trio.gate(number, group()).begin_read(trio.now, Duration::ZERO).is_some()
}

#[test]
fn a_lease_ends_when_the_voters_change() {
    let (mut trio, leader) = with_leader(0);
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
