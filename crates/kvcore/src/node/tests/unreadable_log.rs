//! Log entries that the disk cannot read.

use std::assert_matches;
use std::time::Duration;

use super::harness::{Trio, node_id};
use super::{PARTITION, group, put, with_leader, write};
use crate::cluster::ClusterCommand;
use crate::event::{Event, Reply};
use crate::ids::{GroupId, LogIndex};

fn report(trio: &mut Trio, number: usize, group: GroupId) {
    let through = LogIndex(u64::MAX);
    let reply = trio.request(number, |it| Event::LogUnreadable { group, through, reply: Some(it) });
    assert_matches!(reply, Reply::Done);
}

#[test]
fn a_follower_catches_up_without_the_applied_entries_that_were_kept_for_it() {
    let (mut trio, leader) = with_leader(0);
    let away = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3];
    trio.stop(away);
    write(&mut trio, leader, "k", "v");
    trio.run_for(Duration::from_secs(3));
    let cluster_leader = trio.leader(GroupId::CLUSTER).expect("there was time for an election");
    let command = ClusterCommand::SetMaintenance { node: node_id(away), on: true };
    trio.request(cluster_leader, |reply| Event::Cluster { command, reply });
    trio.run_for(Duration::from_secs(1));

    let groups = [GroupId::CLUSTER, group()];
    let missed = groups.map(|group| trio.applied(leader, group));
    for number in others {
        trio.restart(number);
        for (group, missed) in groups.into_iter().zip(missed) {
            report(&mut trio, number, group);
            assert!(trio.record_mut(number, group).truncated.index >= missed);
        }
    }

    trio.start(away);
    // The harness transfers no snapshots of partitions.
    let has_caught_up = |trio: &Trio| trio.applied(away, GroupId::CLUSTER) >= missed[0];
    trio.run_until("a snapshot of group 0", |trio| has_caught_up(trio).then_some(()));
}

#[test]
fn unapplied_entries_are_kept() {
    let (mut trio, leader) = with_leader(0);
    trio.stop((leader + 1) % 3);
    trio.stop((leader + 2) % 3);
    trio.send(leader, |reply| Event::write(PARTITION, put("k", "v"), reply));
    trio.step();
    let unapplied = (group(), trio.applied(leader, group()).next().get());
    let entry = trio.disk(leader).log[&unapplied].clone();

    report(&mut trio, leader, group());
    assert_eq!(trio.disk(leader).log[&unapplied], entry);
}
