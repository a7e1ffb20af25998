//! Recovery scenarios: a majority is declared permanently lost, and later returns anyway.

use std::collections::BTreeSet;

use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState, Health};
use kvcore::decisions::survey::Survey;
use kvcore::faults::Hold;
use kvcore::report::{RaftRole, ReplicaReport, Reports};
use kvcore::{Event, GroupId, Reply};
use migration::Step;
use placement::{Change, NodeId, PartitionId};

use super::test_cluster::{PARTITION, TestCluster, group, serving_leader};
use crate::simulation::Setup;
use crate::simulation::profile::SECONDS;

/// Longer than any test.
const LONG_DOWNTIME: u64 = 100_000 * SECONDS;

impl TestCluster {
    fn ids(&self, nodes: &[usize]) -> BTreeSet<NodeId> {
        nodes.iter().map(|node| self.id(*node)).collect()
    }

    /// Recovers the partitions without a majority from the replicas on node `from`.
    fn recover(&mut self, from: usize, lost: &[usize]) -> ClusterOutcome {
        let state = self.cluster_state();
        let stuck: Vec<PartitionId> = state.without_majority().into_keys().collect();
        let survivors = stuck.into_iter().filter_map(|partition| {
            let summary = self.world.summary(from, GroupId::of_partition(partition))?;
            Some((partition, summary.replica))
        });
        let survivors = survivors.collect();
        self.execute(ClusterCommand::Recover { lost_nodes: self.ids(lost), survivors, at_ms: 0 })
    }

    /// Checks that a replica which the recovery has left out does not make the partition look stuck
    /// again, although it has applied as much as the survivor and has a higher term.
    fn check_superseded_replica_is_ignored(&self, survivor: usize, mut superseded: ReplicaReport) {
        let state = self.cluster_state();
        let mut reports = self.world.reports();
        let replicas = &mut reports.get_mut(&self.id(survivor)).unwrap().replicas;
        let recovered = replicas.iter_mut().find(|it| it.partition == PARTITION).unwrap();
        recovered.raft.role = RaftRole::Follower;
        superseded.raft.role = RaftRole::Follower;
        superseded.raft.applied = recovered.raft.applied;
        superseded.raft.term = recovered.raft.term + 1;

        let availability = |reports: &Reports| {
            let is_live = |node| reports.contains_key(&node);
            Survey { state: &state, reports, is_live }.partitions()
        };
        let expected = availability(&reports);
        let (_, other) = reports.iter_mut().find(|(node, _)| **node != self.id(survivor)).unwrap();
        other.replicas.push(superseded);
        other.replicas.sort_by_key(|it| it.partition);
        assert_eq!(availability(&reports), expected);
    }

    /// Restarts the old majority, and checks that none of its nodes leads or begins a read.
    fn old_majority_returns(&mut self, lost: &[usize]) {
        for node in lost {
            self.start(*node);
        }
        for _ in 0..100 {
            self.run(SECONDS / 10);
            for node in lost {
                assert!(!self.begins_reads(*node), "n{node} serves again");
                let leads = self
                    .world
                    .summary(*node, group())
                    .is_some_and(|it| it.role == kvcore::group::Role::Leader);
                assert!(!leads, "n{node} leads again");
            }
        }
    }
}

#[test]
fn a_partition_recovers_from_its_surviving_replica_and_ignores_the_old_majority() {
    let mut cluster =
        TestCluster::with(Setup { initial_nodes: 5, spares: 0, ..Setup::scripted(1) });
    let leader = cluster.leader();
    cluster.write(leader, "k", "v");
    cluster.run(SECONDS);
    let state = cluster.cluster_state();
    let owners: Vec<usize> = state
        .replicas_of(PARTITION)
        .iter()
        .map(|member| cluster.world.number_of(member.node).unwrap())
        .collect();
    let votes = |node: &usize| state.group0.iter().any(|it| it.node == cluster.id(*node));
    // Group 0 keeps its majority.
    let mut lost = owners.clone();
    lost.sort_by_key(|node| votes(node));
    let survivor = lost.pop().unwrap();
    assert!(lost.iter().filter(|node| votes(node)).count() < 2, "another ring would do");
    let replicas = cluster.world.reports().remove(&cluster.id(lost[0])).unwrap().replicas;
    let superseded = replicas.into_iter().find(|it| it.partition == PARTITION).unwrap();
    for node in &lost {
        cluster.world.kill(*node, LONG_DOWNTIME);
    }
    cluster.wait_within(20 * SECONDS, "the partition to lose its majority", |world| {
        world.oracle.cluster().is_some_and(|it| it.without_majority().contains_key(&PARTITION))
    });
    let early = cluster.recover(survivor, &lost[..1]);
    let needed = ClusterRejection::StillNeeded { node: cluster.id(lost[1]) };
    assert_eq!(early, ClusterOutcome::Rejected(needed));

    assert_eq!(cluster.recover(survivor, &lost), ClusterOutcome::Done);
    cluster.wait_until("a leader", |world| serving_leader(world, group()) == Some(survivor));
    assert!(cluster.stored(survivor, "k").is_some());
    cluster.check_superseded_replica_is_ignored(survivor, superseded);
    let before = cluster.stored(survivor, "k").unwrap().version;
    cluster.write(survivor, "k", "after the recovery");
    let after = cluster.stored(survivor, "k").unwrap().version;
    assert!(after.get() > before.get() + (1 << 31), "{after} could be that of a lost write");
    cluster.old_majority_returns(&lost);

    let changes: Vec<Change> = lost.iter().map(|node| Change::Remove(cluster.id(*node))).collect();
    let plan = cluster.plan(&changes);
    cluster.await_step(Step::Serving);
    cluster.await_end(plan);
    assert_eq!(cluster.voters().len(), 3);
    cluster.heal_and_check();
}

#[test]
fn group_0_recovers_from_one_node_and_the_others_follow_it() {
    let mut cluster =
        TestCluster::with(Setup { initial_nodes: 3, spares: 2, ..Setup::scripted(1) });
    let leader = cluster.leader();
    cluster.write(leader, "k", "v");
    cluster.run(SECONDS);
    let (survivor, lost) = (0, [1, 2]);
    for node in lost {
        cluster.world.kill(node, LONG_DOWNTIME);
    }
    cluster.run(10 * SECONDS);
    let ids = cluster.ids(&lost);
    let request = cluster.submit(survivor, |reply| Event::RecoverGroup0 { lost_nodes: ids, reply });
    assert_eq!(cluster.await_response(request), Reply::Done);
    cluster.wait_until("group 0 to be led", |world| {
        serving_leader(world, GroupId::CLUSTER) == Some(survivor)
    });
    assert_eq!(cluster.recover(survivor, &lost), ClusterOutcome::Done);
    cluster.wait_until("a leader", |world| serving_leader(world, group()) == Some(survivor));
    cluster.write(survivor, "k", "after the recovery");
    cluster.old_majority_returns(&lost);

    let mut changes: Vec<Change> = lost.iter().map(|it| Change::Remove(cluster.id(*it))).collect();
    changes.extend([cluster.join(3), cluster.join(4)]);
    let plan = cluster.plan(&changes);
    cluster.await_step(Step::Serving);
    cluster.await_end(plan);
    assert_eq!(cluster.voters().len(), 3);
    cluster.heal_and_check();
}

#[test]
fn a_recovery_during_a_swap_also_evicts_the_old_voter_that_has_died() {
    let mut cluster =
        TestCluster::with(Setup { initial_nodes: 3, spares: 2, ..Setup::scripted(1) });
    cluster.hold(Some(Hold::At(Step::Swapping)));
    cluster.plan(&[cluster.replace(0, 3), cluster.replace(1, 4)]);
    cluster.await_step(Step::Swapping);
    let mut state = ClusterState::clone(&cluster.cluster_state());
    for node in [0, 3, 4] {
        state.nodes.get_mut(&cluster.id(node)).expect("it is registered").health = Health::Down;
    }
    // The replicas finish the swap, but `state` does not record it.
    cluster.hold(None);
    cluster.await_step(Step::Serving);
    let found = cluster.world.findings(&state, &[1, 2]);
    assert_eq!(found.lost_nodes, cluster.ids(&[0, 3, 4]));
}
