//! Write pressure on followers, on leaders, and on a majority.

use std::assert_matches;
use std::time::Duration;

use super::harness::Trio;
use super::{PARTITION, group, write};
use crate::event::{Event, Reply};
use crate::flow::{Limit, Pressure};
use crate::rejection::Rejection;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster that is led by its primary, the leader, and the two followers.
fn stable_cluster() -> (Trio, usize, [usize; 2]) {
    let mut trio = Trio::bootstrap(0);
    trio.run_for(5 * SECOND);
    let leader = trio.leader(group()).expect("there was time for an election");
    (trio, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

fn set_pressure(trio: &mut Trio, node: usize, per_mille: u16) {
    trio.inject(node, Event::StorePressure(Pressure { per_mille, limit: Limit::Level0 }));
    trio.run_for(SECOND / 4);
}

fn is_written(trio: &mut Trio, node: usize, key: &str) -> bool {
    matches!(write(trio, node, key, "v"), Reply::Written(_))
}

#[test]
fn an_overloaded_follower_is_sent_nothing_and_catches_up_later() {
    let (mut trio, leader, [slow, _]) = stable_cluster();
    set_pressure(&mut trio, slow, 1200);
    assert!(is_written(&mut trio, leader, "first"));
    trio.run_for(SECOND);
    let sent = trio.entries_sent[slow];
    for _ in 0..50 {
        assert!(is_written(&mut trio, leader, "later"));
    }
    assert_eq!(trio.entries_sent[slow], sent);
    assert_eq!(trio.value(slow, PARTITION, b"first"), None);
    set_pressure(&mut trio, slow, 0);
    trio.run_until("catching up", |trio| trio.value(slow, PARTITION, b"later"));
    assert_eq!(trio.leader(group()), Some(leader));
}

#[test]
fn without_a_majority_that_keeps_up_writes_are_rejected_by_the_limit_and_the_leader_stays() {
    let (mut trio, leader, followers) = stable_cluster();
    let term = |trio: &Trio| trio.summary(leader, group()).map(|it| it.term);
    let before = term(&trio);
    followers.into_iter().for_each(|node| set_pressure(&mut trio, node, 1000));
    trio.run_for(20 * SECOND);
    let throttled = Reply::Rejected(Rejection::Throttled(Limit::Level0));
    assert_eq!(write(&mut trio, leader, "k", "v"), throttled);
    let read = trio.request(leader, |reply| Event::Read { partition: PARTITION, reply });
    assert_eq!(read, Reply::Readable);
    followers.into_iter().for_each(|node| set_pressure(&mut trio, node, 900));
    assert!(is_written(&mut trio, leader, "k"));
    assert_eq!(term(&trio), before);
}

#[test]
fn under_pressure_writes_are_delayed_before_any_is_rejected() {
    let (mut trio, leader, followers) = stable_cluster();
    followers.into_iter().for_each(|node| set_pressure(&mut trio, node, 900));
    let (began, value) = (trio.now, "x".repeat(1 << 20));
    for _ in 0..9 {
        assert_matches!(write(&mut trio, leader, "k", &value), Reply::Written(_));
    }
    // The rate limit is 4 MiB per second.
    assert!(trio.now.since(began) >= 7 * SECOND / 4, "{:?}", trio.now.since(began));
}

#[test]
fn an_overloaded_leader_hands_over_and_leads_again_when_it_has_recovered() {
    for pressure in [Pressure { per_mille: 1200, limit: Limit::Memtables }, Pressure::STALLED] {
        let (mut trio, leader, _) = stable_cluster();
        trio.inject(leader, Event::StorePressure(pressure));
        let next =
            trio.run_until("another", |trio| trio.leader(group()).filter(|it| *it != leader));
        trio.run_for(5 * SECOND);
        assert!(is_written(&mut trio, next, "k"));
        set_pressure(&mut trio, leader, 0);
        trio.run_for(12 * SECOND);
        assert_eq!(trio.leader(group()), Some(leader));
    }
}

#[test]
fn a_leader_whose_pressure_rises_fast_hands_over_before_it_rejects_a_write() {
    let (mut trio, leader, _) = stable_cluster();
    set_pressure(&mut trio, leader, 1500);
    let next = trio.leader(group()).expect("a transfer takes a few messages");
    assert!(next != leader && is_written(&mut trio, next, "k"));
}
