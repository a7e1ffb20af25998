//! Disaster recovery: nodes are lost permanently until groups have no majority, and the operator
//! recovers those groups from the surviving replicas.
//!
//! The survivors always have every entry that a client could have seen, so the oracle stays valid
//! after the recovery.

use kvcore::cluster::{ClusterCommand, Continuation, RecoveryId, RecoveryProposal};
use kvcore::configuration::Configuration;
use kvcore::decisions::recovery::Findings;
use kvcore::{Event, GroupId, Level};
use placement::PartitionId;

use super::profile::MILLIS;
use super::wall_clocks::ClockFaults;
use super::world::{Requester, World};

/// The maximum number of attempts to draw nodes whose loss costs a group its majority.
const DRAWS_MAX: usize = 20;

impl World {
    /// Loses several nodes permanently, if the survivors have every entry that is known to be
    /// committed.
    pub(super) fn lose_majority(&mut self) {
        // The survivors recover at the feature level of their own views.
        let is_upgraded = |node| self.view_of(node).is_none_or(|view| view.level == Level::NEWEST);
        let level = self.oracle.cluster().map(|state| state.level);
        if level != Some(Level::NEWEST)
            || !(0..self.nodes.len()).all(is_upgraded)
            || !self.losses_are_repaired()
        {
            return;
        }
        let groups: Vec<GroupId> = self.initial_state.groups().collect();
        for _ in 0..DRAWS_MAX {
            let Some((lost, survivors)) = self.draw_losses() else { return };
            let has_replica =
                |group: &GroupId| survivors.iter().any(|it| self.has_all_committed(*it, *group));
            let keeps_majority = |group: &GroupId| {
                let configuration = self.oracle.configuration(*group);
                configuration
                    .is_none_or(|configuration| self.is_majority(&survivors, configuration))
            };
            // With only two clocks left, the wrong one cannot be identified.
            let is_time_known = survivors.len() > 2
                || self.wall_clocks.faults != ClockFaults::OneWrong
                || self.nodes.iter().all(|node| node.wall_error_ms == 0);
            if is_time_known && groups.iter().all(has_replica) && !groups.iter().all(keeps_majority)
            {
                self.counters.majorities_lost += 1;
                self.counters.nodes_lost += lost.len() as u64;
                for node in lost {
                    self.kill(node, MILLIS);
                    self.nodes[node].lost = true;
                }
                return;
            }
        }
    }

    /// Randomly splits the nodes that are not yet lost into victims and survivors.
    fn draw_losses(&mut self) -> Option<(Vec<usize>, Vec<usize>)> {
        let mut survivors: Vec<usize> =
            (0..self.nodes.len()).filter(|it| !self.nodes[*it].lost).collect();
        let most = survivors.len().checked_sub(2).filter(|most| *most > 0)?;
        let lost = (0..2 + self.rng.index(most))
            .map(|_| survivors.swap_remove(self.rng.index(survivors.len())))
            .collect();
        Some((lost, survivors))
    }

    /// Returns whether these nodes hold a majority of a group's voters.
    fn is_majority(&self, nodes: &[usize], configuration: &Configuration) -> bool {
        configuration.has_majority(|node| nodes.iter().any(|it| self.nodes[*it].id == node))
    }

    /// Returns whether a node's replica durably has every committed entry.
    fn has_all_committed(&self, number: usize, group: GroupId) -> bool {
        let last = self.oracle.last(group);
        let tables = self.nodes[number].disk.durable();
        let Some(table) = tables.replicas.get(&group) else { return false };
        let Some(state) = self.oracle.cluster() else { return false };
        let is_allocated = state.may_be_member(group, table.record.replica);
        let has_last = || {
            let entry = tables.log.get(&(group, last));
            entry.is_some_and(|entry| self.oracle.is_committed(group, entry))
        };
        let applied = table.progress.applied.index.get();
        is_allocated && applied > 0 && (applied >= last || has_last())
    }

    /// Recovers every group without a majority from its most recent surviving replica. Does nothing
    /// until all surviving nodes are running.
    pub(super) fn recover(&mut self) {
        let is_down = |node: &super::node::SimNode| !node.lost && !node.is_running();
        if !self.nodes.iter().any(|node| node.lost) || self.nodes.iter().any(is_down) {
            return;
        }
        let running = (0..self.nodes.len()).filter(|number| !self.nodes[*number].lost);
        let views = running.filter_map(|number| Some((self.view_of(number)?, number)));
        let Some((view, _)) = views.max_by_key(|(view, _)| view.revision) else { return };
        let survivors: Vec<usize> =
            (0..self.nodes.len()).filter(|it| !self.nodes[*it].lost).collect();
        let found = self.findings(&view, &survivors);
        if found.group0.is_some() {
            return self.recover_group0(&found, &survivors);
        }
        let partitions = found.continuations().filter(|(_, from)| *from != Continuation::Empty);
        let partitions: Vec<_> = partitions.collect();
        if let Some(leader) = self.leader(GroupId::CLUSTER).filter(|_| !partitions.is_empty()) {
            let command = self.recovery_command(found, partitions);
            self.send_command(leader, command);
        }
    }

    pub(super) fn recovery_command(
        &mut self,
        Findings { lost_nodes: lost, non_voting, .. }: Findings,
        partitions: Vec<(PartitionId, Continuation)>,
    ) -> ClusterCommand {
        ClusterCommand::RecoverPartitions(RecoveryProposal {
            id: RecoveryId(self.rng.draw()),
            lost_nodes: lost,
            partitions,
            non_voting,
            at_ms: self.now / MILLIS,
        })
    }

    /// Recovers group 0 from the survivor that the findings selected.
    pub(super) fn recover_group0(&mut self, found: &Findings, survivors: &[usize]) {
        let Some(&from) = survivors.iter().find(|it| Some(self.nodes[**it].id) == found.group0)
        else {
            return;
        };
        let lost = found.lost_nodes.clone();
        let _ = self.submit(from, GroupId::CLUSTER, Requester::Script, |reply| {
            Event::RecoverGroup0 { lost_nodes: lost, reply }
        });
    }

    /// Allows lost and evicted nodes to restart with their old disks. The cluster must ignore them.
    pub(super) fn lost_nodes_return(&mut self) {
        let Some(state) = self.oracle.cluster().cloned() else { return };
        for node in self.nodes.iter_mut().filter(|node| node.lost && state.is_evicted(node.id)) {
            node.has_returned = true;
            self.counters.lost_nodes_returned += 1;
        }
    }
}
