//! When logs are truncated.

use std::time::Duration;

use super::harness::{Trio, node_id};
use super::{PARTITION, group, put, with_leader, write};
use crate::cluster::ClusterCommand;
use crate::event::{Event, Reply};
use crate::ids::GroupId;
use crate::level::Level;
use crate::settings::Settings;

#[test]
fn large_writes_carry_the_truncation_of_the_entries_before_them() {
    let (mut trio, leader) = with_leader(0);
    let (value, before) = ("x".repeat(16 << 10), trio.applied(leader, group()));
    for _ in 0..3 {
        let command = put("k", &value);
        let reply = trio.ask(leader, |reply| Event::Write { partition: PARTITION, command, reply });
        assert!(matches!(reply, Reply::Written(_)), "{reply:?}");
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
        let mut trio = Trio::found_with(settings, Level::NEWEST, 0);
        let leader = trio.run_until("a leader of group 0", |trio| trio.leader(GroupId::CLUSTER));
        let away = (leader + 1) % 3;
        let command = ClusterCommand::SetMaintenance { node: node_id(away), on };
        trio.ask(leader, |reply| Event::Cluster { command, reply });
        trio.run_for(Duration::from_secs(2));
        let needed = trio.applied(away, group()).next();
        trio.stop(away);
        let leader = trio.run_until("a leader", |trio| trio.leader(group()));
        (0..16).for_each(|_| drop(write(&mut trio, leader, "k", &"x".repeat(64 << 10))));
        trio.run_for(Duration::from_secs(1));
        assert_eq!(trio.record_mut(leader, group()).truncated.index < needed, on);
    }
}
