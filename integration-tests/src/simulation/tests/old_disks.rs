//! Clusters that start below the floor, at every old level. The simulator checks in each run that
//! replicas agree, that the level rises first, and that nothing is lost.

use std::collections::BTreeSet;

use kvcore::cluster::{ClusterCommand, ClusterOutcome, SettingsChange, is_repair};
use kvcore::partition::WriteOutcome;
use kvcore::{GroupId, Level, Reply};
use migration::{Phase, PlanId};

use super::test_cluster::{TestCluster, serving_leader};
use crate::simulation::old_disks::{Loss, OldDisks, old_levels};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::{Setup, World};

/// Returns a cluster of five members and two spares whose nodes are about to start.
fn stopped(level: Level, old_disks: OldDisks) -> TestCluster {
    println!("level {level}");
    let scripted = Setup::scripted(level.get().into());
    let setup =
        Setup { level, old_disks, initial_nodes: 5, spares: 2, partition_bits: 3, ..scripted };
    let cluster = TestCluster { world: World::new(setup) };
    assert_eq!(cluster.cluster_state().level, level);
    cluster
}

fn await_floor(cluster: &mut TestCluster) {
    cluster.wait_within(10 * SECONDS, "the floor on all live nodes", |world| {
        let mut live = (0..world.nodes.len()).filter(|node| !world.nodes[*node].lost);
        live.all(|node| world.view_of(node).is_some_and(|view| view.level == Level::FLOOR))
    });
}

fn await_publication(cluster: &mut TestCluster, plan: PlanId) {
    cluster.wait_within(30 * SECONDS, "the plan to be published", |world| {
        let plan = world.oracle.cluster().and_then(|state| state.plan(plan));
        plan.is_some_and(|it| matches!(it.phase, Phase::Published { .. } | Phase::Finished { .. }))
    });
}

#[test]
fn replicas_of_group_0_at_different_indexes_agree() {
    for level in old_levels() {
        let mut cluster = stopped(level, OldDisks::default());
        let disks = cluster.world.nodes.iter().map(|node| node.disk.durable());
        let replicas = disks.filter_map(|tables| tables.replicas.get(&GroupId::CLUSTER));
        let applied: BTreeSet<_> = replicas.map(|it| it.progress.applied.index).collect();
        assert_eq!(applied.len(), 3);

        await_floor(&mut cluster);

        assert_eq!(cluster.world.counters.floors_raised, 1);
        cluster.heal_and_check();
    }
}

#[test]
fn a_command_to_a_new_leader_does_not_overtake_the_floor() {
    for level in old_levels() {
        let mut cluster = stopped(level, OldDisks::default());
        while cluster.world.leader(GroupId::CLUSTER).is_none() {
            assert!(cluster.world.now < 10 * SECONDS, "group 0 has no leader");
            cluster.world.step().unwrap();
        }
        assert!(cluster.cluster_state().level < Level::FLOOR);

        // Commands arrive in each turn of the new leader, whichever it accepts.
        let change = SettingsChange { grace_ms: Some(7), ..SettingsChange::default() };
        while cluster.cluster_state().level < Level::FLOOR {
            assert!(cluster.world.now < 10 * SECONDS, "the level does not rise");
            cluster.send_command(ClusterCommand::Configure(change));
            cluster.run(MILLIS / 10);
        }

        assert_eq!(cluster.execute(ClusterCommand::Configure(change)), ClusterOutcome::Done);
        assert_eq!(cluster.world.counters.floors_raised, 1);
    }
}

#[test]
fn a_plan_continues_while_the_level_rises() {
    for level in old_levels() {
        let mut cluster = stopped(level, OldDisks { has_plan: true, loss: Loss::None });
        let plan = cluster.cluster_state().moving_plan().expect("a spare joins").clone();
        assert!(!plan.moves.is_empty());

        await_floor(&mut cluster);
        await_publication(&mut cluster, plan.id);

        cluster.heal_and_check();
    }
}

#[test]
fn a_repair_in_the_unapplied_tail_supersedes_a_plan_on_every_replica() {
    for level in old_levels() {
        let mut cluster = stopped(level, OldDisks { has_plan: true, loss: Loss::MemberInRepair });
        let old = cluster.world.old_data.as_ref().unwrap();
        let repair = old.state.last_plan().filter(|plan| is_repair(&plan.changes));
        let repair = repair.expect("the log ends with a repair").id;
        assert!(cluster.cluster_state().moving_plan().is_some_and(|join| join.id != repair));

        await_floor(&mut cluster);
        await_publication(&mut cluster, repair);

        assert_eq!(cluster.world.counters.plans_superseded, 1);
        cluster.heal_and_check();
    }
}

#[test]
fn a_dead_member_does_not_keep_the_level_down() {
    for level in old_levels() {
        let mut cluster = stopped(level, OldDisks { has_plan: false, loss: Loss::Member });
        let dead = cluster.world.nodes.iter().find(|node| node.lost).unwrap().id;

        await_floor(&mut cluster);

        assert!(cluster.cluster_state().ring.topology().get(dead).is_some());
        cluster.heal_and_check();
    }
}

#[test]
fn without_a_majority_of_group_0_partitions_serve_and_a_recovery_raises_the_level() {
    for level in old_levels() {
        let mut cluster = stopped(level, OldDisks { has_plan: false, loss: Loss::Majority });
        cluster.run(5 * SECONDS);

        let state = cluster.cluster_state();
        let mut served = 0;
        for partition in state.ring.partition_bits().partitions() {
            let owners = state.replicas_of(partition).iter();
            let numbers = owners.filter_map(|owner| cluster.world.number_of(owner.node));
            if numbers.filter(|number| cluster.world.nodes[*number].lost).count() > 1 {
                continue;
            }

            let group = GroupId::of_partition(partition);
            let leader = serving_leader(&cluster.world, group).expect("it has a majority");
            let request = cluster.world.put(leader, partition, &format!("new-{partition}"), "v");
            let reply = cluster.await_response(request);
            assert!(matches!(reply, Reply::Written(WriteOutcome::Put(_))), "{reply:?}");
            served += 1;
        }
        assert!(served > 0, "no partition has kept its majority");
        assert!(cluster.cluster_state().level < Level::FLOOR);

        cluster.world.recover();
        await_floor(&mut cluster);

        assert_eq!(cluster.world.counters.floors_raised_by_recoveries, 1);
        cluster.heal_and_check();
    }
}
