//! Prepares with priorities.

use super::*;

/// Returns a parallel prepare whose transaction began at `age`.
fn ranked(number: u64, age: u64, keys: &[&str]) -> Command {
    let priority = Priority { timestamp_ms: age, coordinator: node_id(0), sequence: 0 };
    prepare_with(number, keys, |it| (it.priority, it.is_ordered) = (Some(priority), false))
}

#[test]
fn only_an_older_prepare_wounds_and_it_goes_first_whatever_its_id() {
    let mut cluster = Cluster::new();
    cluster.submit(ranked(1, 20, &["n"]));
    let younger = cluster.submit(ranked(2, 30, &["n"]));
    assert_eq!(cluster.trio.wounded, []);
    let older = cluster.submit(ranked(3, 10, &["n"]));
    cluster.trio.run_for(SECOND / 5);
    assert_eq!(cluster.trio.wounded, [id(1)]);
    cluster.submit(resolve(1, None));
    assert_eq!((cluster.number(older), cluster.trio.reply(younger)), (1, None));
}

#[test]
fn a_holder_without_a_priority_is_wounded() {
    let mut cluster = Cluster::new();
    cluster.lock(1, &["n"]);
    cluster.submit(ranked(2, 30, &["n"]));
    assert_eq!(cluster.trio.wounded, [id(1)]);
}

#[test]
fn a_prepare_does_not_wait_behind_a_command_that_waits_for_a_younger_holder() {
    let mut cluster = Cluster::new();
    cluster.submit(ranked(1, 20, &["a"]));
    cluster.submit(Command::Batch(increments(&["a", "b", "c"])));
    let older = cluster.submit(ranked(2, 10, &["b"]));
    let younger = cluster.submit(ranked(3, 30, &["c"]));
    assert_eq!((cluster.number(older), cluster.trio.reply(younger)), (1, None));
}

#[test]
fn a_holder_that_overtakes_a_blocked_prepare_is_wounded_immediately() {
    let mut cluster = Cluster::new();
    cluster.submit(ranked(1, 10, &["a"]));
    cluster.send(ranked(2, 20, &["a", "b"]));
    cluster.submit(ranked(3, 30, &["b"]));
    assert_eq!(cluster.trio.wounded, [id(3)]);
}

#[test]
fn a_step_without_the_time_to_wait_still_wounds() {
    let mut cluster = Cluster::new();
    cluster.submit(ranked(1, 20, &["n"]));
    let (command, wait_until) = (ranked(2, 10, &["n"]), cluster.trio.now);
    let write =
        |reply| Event::Write { partition: PARTITION, command, reply, wait_until, stamp: None };
    let request = cluster.trio.send(cluster.leader, write);
    assert_eq!(Some(cluster.wait_for(request)), LOCKED);
    assert_eq!(cluster.trio.wounded, [id(1)]);
}
