//! The rolling upgrade from the last release, under load.

use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterRejection};
use kvcore::{GroupId, Level};

use super::test_cluster::{TestCluster, serving_leader};
use crate::simulation::profile::SECONDS;
use crate::simulation::{Profile, Setup};

/// Starts three nodes of the last release, with clients.
fn last_release() -> TestCluster {
    let setup = Setup { level: Level::FLOOR, profile: Profile::calm(), ..Setup::scripted(1) };
    let mut cluster = TestCluster::with(setup);
    cluster.world.upgrade.old_binaries.extend(0..3);
    cluster
}

/// Restarts nodes one at a time. Clients must be served after each restart.
fn roll(cluster: &mut TestCluster, nodes: &[usize], level: Level) {
    for node in nodes {
        cluster.world.restart_with_binary(*node, level);
        let acknowledged = cluster.world.counters.writes_acknowledged;
        cluster.run(2 * SECONDS);
        assert!(cluster.world.counters.writes_acknowledged > acknowledged);
    }
    cluster.wait_until("a leader", |world| serving_leader(world, GroupId::CLUSTER).is_some());
}

#[test]
fn nodes_are_upgraded_go_back_and_are_upgraded_again_before_the_finish() {
    let mut cluster = last_release();
    roll(&mut cluster, &[0, 1, 2], Level::NEWEST);
    roll(&mut cluster, &[2, 1, 0], Level::FLOOR);
    roll(&mut cluster, &[0, 1, 2], Level::NEWEST);
    assert_eq!(cluster.world.counters.nodes_downgraded, 3);
    assert_eq!(cluster.cluster_state().level, Level::FLOOR);

    let (leader, view) = cluster.world.group0_leader().unwrap();
    cluster.world.finish_upgrade(leader, &view);
    cluster.wait_until("the newest level on all nodes", |world| {
        (0..3).all(|node| world.view_of(node).is_some_and(|view| view.level == Level::NEWEST))
    });

    roll(&mut cluster, &[0], Level::NEWEST);
    cluster.heal_and_check();
}

#[test]
fn a_node_of_the_last_release_blocks_the_finish() {
    let mut cluster = last_release();
    roll(&mut cluster, &[0, 1], Level::NEWEST);

    let supported_by = [cluster.id(0), cluster.id(1)].into();
    let outcome = cluster.execute(ClusterCommand::RaiseLevel { to: Level::NEWEST, supported_by });

    let rejection = ClusterRejection::LevelNotConfirmed { node: cluster.id(2) };
    assert_eq!(outcome, ClusterOutcome::Rejected(rejection));
    roll(&mut cluster, &[0, 1], Level::FLOOR);
    assert_eq!(cluster.cluster_state().level, Level::FLOOR);
    cluster.heal_and_check();
}
