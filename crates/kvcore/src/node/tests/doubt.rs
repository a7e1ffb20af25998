//! A replica whose log may have lost entries votes only once that cannot lose a write.

use std::time::Duration;

use super::harness::Trio;
use super::{PARTITION, group, with_leader, write};

const LONG: Duration = Duration::from_secs(10);

fn is_in_doubt(trio: &Trio, number: usize) -> bool {
    trio.summary(number, group()).expect("it has a replica").is_log_in_doubt
}

fn restart_in_doubt(trio: &mut Trio, number: usize) {
    trio.record_mut(number, group()).is_log_in_doubt = true;
    trio.restart(number);
}

#[test]
fn it_elects_no_lagging_voter_while_the_one_with_the_write_is_down() {
    let (mut trio, leader) = with_leader(0);
    let forgetful = (leader + 1) % 3;
    let lagging = (leader + 2) % 3;
    trio.run_for(Duration::from_secs(1));
    trio.stop(lagging);
    let before = trio.disk(forgetful);
    write(&mut trio, leader, "key", "acknowledged");

    trio.stop(leader);
    trio.restore_disk(forgetful, before);
    restart_in_doubt(&mut trio, forgetful);
    trio.start(lagging);
    trio.run_for(LONG);
    for number in [forgetful, lagging] {
        assert_eq!(trio.summary(number, group()).expect("it has a replica").leader, None);
    }

    trio.start(leader);
    trio.run_until("the end of the doubt", |trio| (!is_in_doubt(trio, forgetful)).then_some(()));
    trio.run_for(Duration::from_secs(1));
    assert!((0..3).all(|number| trio.value(number, PARTITION, b"key").is_some()));
}

#[test]
fn the_leader_of_an_idle_group_ends_the_doubt() {
    let (mut trio, leader) = with_leader(0);
    let follower = (leader + 1) % 3;
    trio.run_for(LONG);

    restart_in_doubt(&mut trio, follower);
    trio.run_until("the end of the doubt", |trio| (!is_in_doubt(trio, follower)).then_some(()));
    assert!(!trio.record_mut(follower, group()).is_log_in_doubt);
}

#[test]
fn voters_that_are_all_in_doubt_elect_the_longest_log() {
    let (mut trio, leader) = with_leader(0);
    trio.run_for(Duration::from_secs(1));
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let before = others.map(|number| trio.disk(number));
    write(&mut trio, leader, "key", "acknowledged");

    for (number, disk) in others.into_iter().zip(before) {
        trio.restore_disk(number, disk);
    }
    (0..3).for_each(|number| restart_in_doubt(&mut trio, number));
    let is_resolved = |trio: &Trio| (0..3).all(|number| !is_in_doubt(trio, number));
    trio.run_for(LONG);
    assert!(is_resolved(&trio));
    assert!((0..3).all(|number| trio.value(number, PARTITION, b"key").is_some()));
}
