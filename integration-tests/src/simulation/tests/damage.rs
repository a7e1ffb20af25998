//! A replica with unreadable data gets one snapshot, although it has the whole log and would be the
//! best leader.

use bytes::Bytes;
use kvcore::cluster::ClusterCommand;
use kvcore::partition::{Command, Condition};

use super::test_cluster::{PARTITION, TestCluster, group};
use crate::simulation::profile::{MILLIS, Profile, SECONDS, Setup};

/// Returns an idle cluster with one key, whose snapshots take several election timeouts.
fn with_slow_snapshots() -> TestCluster {
    let profile = Profile { clients: 0, chunk: 400 * MILLIS..500 * MILLIS, ..Profile::calm() };
    let mut cluster = TestCluster::with(Setup { profile, ..Setup::scripted(1) });

    cluster.write(cluster.leader(), "k", "1");
    cluster.run(SECONDS);
    cluster
}

/// Damages a node's replica, and checks that one snapshot repairs it.
fn damage_and_repair(cluster: &mut TestCluster, damaged: usize) {
    // Only a conditional write reads the existing record.
    assert!(cluster.world.nodes[damaged].disk.damage(PARTITION));
    let delete = Command::Delete { key: Bytes::from_static(b"k"), condition: Condition::Present };
    cluster.world.write(cluster.leader(), PARTITION, delete);

    cluster.wait_within(10 * SECONDS, "the data to be replaced", |world| {
        !world.nodes[damaged].disk.is_damaged(PARTITION)
    });
    cluster.run(5 * SECONDS);

    assert_eq!(cluster.world.snapshots, 1);
    assert_eq!(cluster.world.counters.snapshots_broken_off, 0);
}

fn term(cluster: &TestCluster) -> u64 {
    cluster.world.summary(cluster.leader(), group()).expect("it leads").term.get()
}

#[test]
fn a_damaged_follower_of_an_idle_partition_needs_one_snapshot() {
    let mut cluster = with_slow_snapshots();
    let follower = cluster.followers()[0];

    damage_and_repair(&mut cluster, follower);
    cluster.heal_and_check();
}

#[test]
fn a_repaired_replica_is_compared_with_the_others() {
    let mut cluster = with_slow_snapshots();
    let follower = cluster.followers()[0];
    let record = |cluster: &TestCluster| {
        cluster.world.nodes[follower].disk.visible().replicas[&group()].record.clone()
    };
    let compared_before = record(&cluster).compared.at_ms;

    damage_and_repair(&mut cluster, follower);
    cluster.run(5 * SECONDS);
    let record = record(&cluster);
    assert!(record.compared.at_ms > compared_before);
    assert!(!record.needs_comparison && record.copied_from.is_none());
    cluster.heal_and_check();
}

#[test]
fn a_replica_that_is_damaged_again_and_again_is_repaired_less_and_less_often() {
    let mut cluster = with_slow_snapshots();
    let follower = cluster.followers()[0];

    // The comparison after each repair finds the next damage.
    cluster.world.nodes[follower].disk.damage(PARTITION);
    let delete = Command::Delete { key: Bytes::from_static(b"x"), condition: Condition::Present };
    cluster.world.write(cluster.leader(), PARTITION, delete);
    for _ in 0..6000 {
        cluster.run(100 * MILLIS);
        cluster.world.nodes[follower].disk.damage(PARTITION);
    }

    let repairs = cluster.world.counters.damage_mended;
    assert!((5..=13).contains(&repairs), "{repairs} repairs in ten minutes");
}

#[test]
fn a_damaged_primary_leads_again_only_after_its_repair() {
    for do_others_avoid_leading in [false, true] {
        let mut cluster = with_slow_snapshots();
        let primary = cluster.leader();
        if do_others_avoid_leading {
            for follower in cluster.followers() {
                let node = cluster.id(follower);
                cluster.execute(ClusterCommand::SetMaintenance { node, on: true });
            }
            cluster.run(3 * SECONDS);
        }
        let term_before = term(&cluster);

        damage_and_repair(&mut cluster, primary);
        assert_eq!(cluster.leader(), primary);
        assert_eq!(term(&cluster), term_before + 2, "the leadership leaves and returns once");
        cluster.heal_and_check();
    }
}
