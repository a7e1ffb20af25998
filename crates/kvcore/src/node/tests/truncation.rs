//! When logs are truncated.

use std::assert_matches;
use std::time::Duration;

use super::harness::{Trio, node_id};
use super::{PARTITION, group, put, with_leader, write};
use crate::cluster::ClusterCommand;
use crate::event::{Event, Reply};
use crate::flow::log_space::DiskHeadroom;
use crate::ids::GroupId;
use crate::level::Level;
use crate::message::FreeSpace;
use crate::settings::Settings;

#[test]
fn large_writes_carry_the_truncation_of_the_entries_before_them() {
    let (mut trio, leader) = with_leader(0);
    let (value, before) = ("x".repeat(16 << 10), trio.applied(leader, group()));
    for _ in 0..3 {
        let command = put("k", &value);
        let reply = trio.request(leader, |reply| Event::write(PARTITION, command, reply));
        assert_matches!(reply, Reply::Written(_));
        trio.step();
    }
    let applied = trio.applied(leader, group());
    assert_eq!(applied.get(), before.get() + 3, "a truncation took an entry of its own");
    assert_eq!(trio.record_mut(leader, group()).truncated.index.next(), applied);
}

#[test]
fn more_log_is_kept_for_a_node_in_maintenance() {
    for on in [false, true] {
        let settings = Settings { log_retain_bytes_max: 256 << 10, ..Settings::default() };
        let mut trio = Trio::bootstrap_with(settings, Level::NEWEST, 0);
        let leader = trio.run_until("a leader of group 0", |trio| trio.leader(GroupId::CLUSTER));
        let away = (leader + 1) % 3;
        let command = ClusterCommand::SetMaintenance { node: node_id(away), on };
        trio.request(leader, |reply| Event::Cluster { command, reply });
        trio.run_for(Duration::from_secs(2));
        let needed = trio.applied(away, group()).next();
        trio.stop(away);
        let leader = trio.run_until("a leader", |trio| trio.leader(group()));
        (0..16).for_each(|_| drop(write(&mut trio, leader, "k", &"x".repeat(64 << 10))));
        trio.run_for(Duration::from_secs(1));
        assert_eq!(trio.record_mut(leader, group()).truncated.index < needed, on);
    }
}

/// Writes 4 MiB while one node is down, and returns the largest log size on the other two. `small`
/// selects the node that has a log budget of 1 MiB.
fn log_after_an_outage(small: impl Fn(usize, usize) -> Option<usize>) -> usize {
    let mut trio = Trio::bootstrap(0);
    trio.run_for(Duration::from_secs(5));
    let leader = trio.leader(group()).expect("there was time for an election");
    let (follower, away) = ((leader + 1) % 3, (leader + 2) % 3);
    let headroom = DiskHeadroom { spare_bytes: 2 << 20, reserve_bytes: 0 };
    small(leader, follower).inspect(|node| trio.inject(*node, Event::DiskHeadroom(headroom)));
    trio.stop(away);
    trio.run_for(Duration::from_secs(2));
    let mut longest = 0;
    for _ in 0..64 {
        assert_matches!(write(&mut trio, leader, "k", &"x".repeat(64 << 10)), Reply::Written(_));
        longest = longest.max(trio.log_disk_bytes(leader)).max(trio.log_disk_bytes(follower));
    }
    longest
}

#[test]
fn the_log_for_an_absent_replica_follows_the_smallest_disk_that_stores_it() {
    assert!(log_after_an_outage(|_, _| None) > 4 << 20);
    assert!(log_after_an_outage(|leader, _| Some(leader)) < 1 << 20);
    assert!(log_after_an_outage(|_, follower| Some(follower)) < 1 << 20);
}

#[test]
fn the_log_for_a_replica_that_responds_but_rejects_entries_follows_the_disk_too() {
    let mut trio = Trio::bootstrap(0);
    trio.run_for(Duration::from_secs(5));
    let leader = trio.leader(group()).expect("there was time for an election");
    let headroom = DiskHeadroom { spare_bytes: 2 << 20, reserve_bytes: 0 };
    trio.inject(leader, Event::DiskHeadroom(headroom));
    trio.inject((leader + 1) % 3, Event::FreeSpace(FreeSpace::Full));
    trio.run_for(Duration::from_secs(2));
    let mut longest = 0;
    for _ in 0..64 {
        assert_matches!(write(&mut trio, leader, "k", &"x".repeat(64 << 10)), Reply::Written(_));
        longest = longest.max(trio.log_disk_bytes(leader));
        trio.run_for(Duration::from_millis(50));
    }
    assert!(((256 << 10)..(2 << 20)).contains(&longest), "the log grew to {longest} bytes");
}

#[test]
fn a_follower_that_drops_a_few_appends_needs_no_snapshot_even_without_a_log_budget() {
    let mut trio = Trio::bootstrap(0);
    trio.run_for(Duration::from_secs(5));
    let leader = trio.leader(group()).expect("there was time for an election");
    let follower = (leader + 1) % 3;
    trio.inject(leader, Event::DiskHeadroom(DiskHeadroom { spare_bytes: 0, reserve_bytes: 0 }));
    // Each episode has its own grace period.
    for _ in 0..2 {
        write(&mut trio, leader, "k", "wakes the partition");
        trio.run_for(Duration::from_millis(100));
        trio.inject(follower, Event::FreeSpace(FreeSpace::Full));
        for _ in 0..3 {
            write(&mut trio, leader, "k", &"x".repeat(256 << 10));
            trio.run_for(Duration::from_millis(100));
        }
        let applied = trio.applied(follower, group());
        assert!(applied < trio.applied(leader, group()), "the follower dropped nothing");
        assert!(trio.record_mut(leader, group()).truncated.index <= applied);
        trio.inject(follower, Event::FreeSpace(FreeSpace::Enough));
        trio.run_for(Duration::from_secs(2));
    }
}

#[test]
fn no_log_is_kept_for_an_absent_replica_that_needs_a_snapshot_anyway() {
    let settings = Settings { log_retain_bytes_max: 1 << 20, ..Settings::default() };
    let mut trio = Trio::bootstrap_with(settings, Level::NEWEST, 0);
    trio.run_for(Duration::from_secs(5));
    let leader = trio.leader(group()).expect("there was time for an election");
    trio.stop((leader + 1) % 3);
    trio.run_for(Duration::from_secs(2));
    (0..28).for_each(|_| drop(write(&mut trio, leader, "k", &"x".repeat(64 << 10))));
    assert!(trio.log_disk_bytes(leader) < 256 << 10, "{}", trio.log_disk_bytes(leader));
}
