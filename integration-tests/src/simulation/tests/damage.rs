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
