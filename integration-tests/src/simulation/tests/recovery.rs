//! Recovery scenarios: a majority is declared permanently lost, and later returns anyway.

use std::collections::BTreeSet;

use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterRefusal, ClusterState, Health};
use kvcore::faults::Hold;
use kvcore::{Event, GroupId, Reply};
use migration::Step;
use placement::{Change, NodeId, PartitionId};

use super::stage::{PARTITION, Stage, group, serving_leader};
use crate::simulation::Setup;
use crate::simulation::profile::SECONDS;

/// Longer than any test.
const AWAY: u64 = 100_000 * SECONDS;

impl Stage {
    fn ids(&self, nodes: &[usize]) -> BTreeSet<NodeId> {
        nodes.iter().map(|node| self.id(*node)).collect()
    }

    /// Recovers the partitions without a majority from the replicas on node `from`.
    fn recover(&mut self, from: usize, gone: &[usize]) -> ClusterOutcome {
        let state = self.cluster();
        let stuck: Vec<PartitionId> = state.without_majority().into_keys().collect();
        let survivors = stuck.into_iter().filter_map(|partition| {
            let summary = self.world.summary(from, GroupId::of_partition(partition))?;
            Some((partition, summary.replica))
        });
        let survivors = survivors.collect();
        self.ordered(ClusterCommand::Recover { gone: self.ids(gone), survivors, at_ms: 0 })
    }

    /// Restarts the old majority, and checks that none of its nodes leads or holds a lease.
    fn old_majority_returns(&mut self, gone: &[usize]) {
        for node in gone {
            self.start(*node);
        }
        for _ in 0..100 {
            self.run(SECONDS / 10);
            for node in gone {
                assert!(!self.holds_lease(*node), "n{node} serves again");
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
fn a_partition_goes_on_from_the_copy_that_is_left_and_its_old_majority_is_none_any_more() {
    let mut stage = Stage::with(Setup { founders: 5, spares: 0, ..Setup::scripted(1) });
    let leader = stage.leader();
    stage.write(leader, "k", "v");
    stage.run(SECONDS);
    let state = stage.cluster();
    let owners: Vec<usize> = state
        .replicas_of(PARTITION)
        .iter()
        .map(|member| stage.world.number_of(member.node).unwrap())
        .collect();
    let votes = |node: &usize| state.group0.iter().any(|it| it.node == stage.id(*node));
    // Group 0 keeps its majority.
    let mut gone = owners.clone();
    gone.sort_by_key(|node| votes(node));
    let left = gone.pop().unwrap();
    assert!(gone.iter().filter(|node| votes(node)).count() < 2, "another ring would do");
    for node in &gone {
        stage.world.kill(*node, AWAY);
    }
    stage.within(20 * SECONDS, "the partition to lose its majority", |world| {
        world.oracle.cluster().is_some_and(|it| it.without_majority().contains_key(&PARTITION))
    });
    let early = stage.recover(left, &gone[..1]);
    let needed = ClusterRefusal::StillNeeded { node: stage.id(gone[1]) };
    assert_eq!(early, ClusterOutcome::Refused(needed));

    assert_eq!(stage.recover(left, &gone), ClusterOutcome::Done);
    stage.until("a leader", |world| serving_leader(world, group()) == Some(left));
    assert!(stage.stored(left, "k").is_some());
    stage.write(left, "k", "after the recovery");
    stage.old_majority_returns(&gone);

    let changes: Vec<Change> = gone.iter().map(|node| Change::Remove(stage.id(*node))).collect();
    let plan = stage.plan(&changes);
    stage.await_step(Step::Serving);
    stage.await_end(plan);
    assert_eq!(stage.voters().len(), 3);
    stage.ends_well();
}

#[test]
fn group_0_goes_on_from_one_node_and_the_others_follow_it() {
    let mut stage = Stage::with(Setup { founders: 3, spares: 2, ..Setup::scripted(1) });
    let leader = stage.leader();
    stage.write(leader, "k", "v");
    stage.run(SECONDS);
    let (left, gone) = (0, [1, 2]);
    for node in gone {
        stage.world.kill(node, AWAY);
    }
    stage.run(10 * SECONDS);
    let ids = stage.ids(&gone);
    let request = stage.ask(left, |reply| Event::RecoverGroup0 { gone: ids, reply });
    assert_eq!(stage.await_answer(request), Reply::Done);
    stage.until("group 0 to be led", |world| serving_leader(world, GroupId::CLUSTER) == Some(left));
    assert_eq!(stage.recover(left, &gone), ClusterOutcome::Done);
    stage.until("a leader", |world| serving_leader(world, group()) == Some(left));
    stage.write(left, "k", "after the recovery");
    stage.old_majority_returns(&gone);

    let mut changes: Vec<Change> = gone.iter().map(|it| Change::Remove(stage.id(*it))).collect();
    changes.extend([stage.join(3), stage.join(4)]);
    let plan = stage.plan(&changes);
    stage.await_step(Step::Serving);
    stage.await_end(plan);
    assert_eq!(stage.voters().len(), 3);
    stage.ends_well();
}

#[test]
fn a_recovery_during_a_swap_also_evicts_the_old_voter_that_has_died() {
    let mut stage = Stage::with(Setup { founders: 3, spares: 2, ..Setup::scripted(1) });
    stage.hold(Some(Hold::At(Step::Swapping)));
    stage.plan(&[stage.replace(0, 3), stage.replace(1, 4)]);
    stage.await_step(Step::Swapping);
    let mut state = ClusterState::clone(&stage.cluster());
    for node in [0, 3, 4] {
        state.nodes.get_mut(&stage.id(node)).expect("it is registered").health = Health::Down;
    }
    // The replicas finish the swap, but `state` does not record it.
    stage.hold(None);
    stage.await_step(Step::Serving);
    let found = stage.world.findings(&state, &[1, 2]);
    assert_eq!(found.gone, stage.ids(&[0, 3, 4]));
}
