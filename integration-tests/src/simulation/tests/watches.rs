//! Watches while a node fails.

use kvcore::partition::Command;
use kvcore::watch::events::SILENCE_MAX;
use kvcore::{GroupId, Level};

use super::test_cluster::{PARTITION, TestCluster, group, serving_leader};
use crate::measure::key_in;
use crate::simulation::Setup;
use crate::simulation::profile::SECONDS;
use crate::simulation::watchers::Connection;

const NODES: usize = 4;

#[test]
fn a_watch_leaves_a_hung_node_while_watches_open_on_new_prefixes() {
    // As on real nodes, the other replicas stay current through one election.
    let setup = Setup {
        initial_nodes: NODES,
        level: Level::NEWEST,
        watch_silence_max: SILENCE_MAX,
        ..Setup::scripted(1)
    };
    let mut cluster = TestCluster::with(setup);
    let hung = cluster.leader();
    let followers = cluster.followers();
    let outsider = (0..NODES).find(|node| *node != hung && !followers.contains(node)).unwrap();
    let key = format!("{{{}}}/key", key_in(PARTITION, 2, "tag"));

    // A node without a replica polls the leader.
    let connection = cluster.world.new_connection(key.clone().into(), 60 * SECONDS);
    let connection = Connection { new_prefixes_per_mille: 1000, ..connection };
    cluster.world.serve_watch(outsider, connection);
    cluster.run(SECONDS);
    cluster.write(hung, &key, "before");
    cluster.wait_within(SECONDS, "the first event", |world| world.counters.events_delivered == 1);

    cluster.world.pause(hung, 30 * SECONDS, false);
    let successor = |world: &_| serving_leader(world, group()).filter(|node| *node != hung);
    cluster.wait_until("a new leader", |world| successor(world).is_some());
    cluster.write(successor(&cluster.world).unwrap(), &key, "after");
    cluster.wait_within(SECONDS, "the second event", |world| world.counters.events_delivered == 2);

    cluster.heal_and_check();
}

#[test]
fn a_token_from_before_a_recovery_has_expired() {
    let mut cluster = TestCluster::with(Setup { level: Level::NEWEST, ..Setup::scripted(1) });
    let survivor = cluster.leader();
    let watch = |cluster: &mut TestCluster| {
        let connection = cluster.world.new_connection("".into(), SECONDS);
        cluster.world.serve_watch(survivor, connection);
        cluster.run(2 * SECONDS);
    };
    // The token must not expire for its age.
    for partition in cluster.cluster_state().ring.partition_bits().partitions() {
        let leader = cluster.world.leader(GroupId::of_partition(partition)).unwrap();
        let keep = Command::KeepEvents { millis: 100_000, with_touches: true, bytes_max: 0 };
        cluster.world.write(leader, partition, keep);
    }
    watch(&mut cluster);
    watch(&mut cluster);
    assert_eq!(cluster.world.counters.watches_restarted, 0);

    for node in cluster.followers() {
        cluster.world.kill(node, 0);
        cluster.world.nodes[node].lost = true;
    }
    for _ in 0..3 {
        cluster.run(5 * SECONDS);
        cluster.world.recover();
    }
    assert!(!cluster.cluster_state().recoveries.is_empty());

    watch(&mut cluster);
    assert_eq!(cluster.world.counters.watches_restarted, 1);
}
