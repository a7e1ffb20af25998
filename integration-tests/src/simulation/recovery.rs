//! Disaster recovery: nodes are lost permanently until groups have no majority, and the operator recovers those groups from the surviving replicas.
//!
//! The survivors always have every entry that a client could have seen, so the oracle stays valid after the recovery.

use kvcore::cluster::{ClusterCommand, Continuation, RecoveryId, RecoveryOrder};
use kvcore::configuration::Configuration;
use kvcore::decisions::recovery::Findings;
use kvcore::{Event, GroupId, Level};
use placement::PartitionId;

use super::profile::MILLIS;
use super::world::{Asker, World};

/// The maximum number of attempts to draw nodes whose loss costs a group its majority.
const DRAWS_MAX: usize = 20;

impl World {
    /// Loses several nodes permanently, if the survivors have every entry that is known to be committed.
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
        let groups: Vec<GroupId> = self.founding.groups().collect();
        for _ in 0..DRAWS_MAX {
            let Some((gone, left)) = self.draw_losses() else { return };
            let has_copy = |group: &GroupId| left.iter().any(|it| self.has_everything(*it, *group));
            let keeps_majority = |group: &GroupId| {
                let now = self.oracle.configuration(*group);
                now.is_none_or(|now| self.is_majority(&left, now))
            };
            // With only two clocks left, the wrong one cannot be identified.
            let is_time_known =
                left.len() > 2 || self.nodes.iter().all(|node| node.wall_error_ms == 0);
            if is_time_known && groups.iter().all(has_copy) && !groups.iter().all(keeps_majority) {
                self.counters.majorities_lost += 1;
                self.counters.nodes_lost += gone.len() as u64;
                for node in gone {
                    self.kill(node, MILLIS);
                    self.nodes[node].lost = true;
                }
                return;
            }
        }
    }

    /// Randomly splits the nodes that are not yet lost into victims and survivors.
    fn draw_losses(&mut self) -> Option<(Vec<usize>, Vec<usize>)> {
        let mut left: Vec<usize> =
            (0..self.nodes.len()).filter(|it| !self.nodes[*it].lost).collect();
        let most = left.len().checked_sub(2).filter(|most| *most > 0)?;
        let gone = (0..2 + self.rng.index(most))
            .map(|_| left.swap_remove(self.rng.index(left.len())))
            .collect();
        Some((gone, left))
    }

    /// Returns whether these nodes hold a majority of a group's voters.
    fn is_majority(&self, nodes: &[usize], now: &Configuration) -> bool {
        now.has_majority(|node| nodes.iter().any(|it| self.nodes[*it].id == node))
    }

    /// Returns whether a node's replica durably has every committed entry.
    fn has_everything(&self, number: usize, group: GroupId) -> bool {
        let last = self.oracle.last(group);
        let tables = self.nodes[number].disk.durable();
        let Some(table) = tables.replicas.get(&group) else { return false };
        let Some(state) = self.oracle.cluster() else { return false };
        let is_there = state.has_place(group, table.record.replica);
        let has_last = || {
            let entry = tables.log.get(&(group, last));
            entry.is_some_and(|entry| self.oracle.is_committed(group, entry))
        };
        let applied = table.progress.applied.index.get();
        is_there && applied > 0 && (applied >= last || has_last())
    }

    /// Recovers every group without a majority from its most recent surviving replica. Does nothing until all surviving nodes are running.
    pub(super) fn recover(&mut self) {
        let is_away = |node: &super::node::SimNode| !node.lost && !node.is_running();
        if !self.nodes.iter().any(|node| node.lost) || self.nodes.iter().any(is_away) {
            return;
        }
        let running = (0..self.nodes.len()).filter(|number| !self.nodes[*number].lost);
        let views = running.filter_map(|number| Some((self.view_of(number)?, number)));
        let Some((view, _)) = views.max_by_key(|(view, _)| view.revision) else { return };
        let left: Vec<usize> = (0..self.nodes.len()).filter(|it| !self.nodes[*it].lost).collect();
        let found = self.findings(&view, &left);
        if found.group0.is_some() {
            return self.recover_group0(&found, &left);
        }
        let partitions = found.continuations().filter(|(_, from)| *from != Continuation::Empty);
        let partitions: Vec<_> = partitions.collect();
        if let Some(leader) = self.leader(GroupId::CLUSTER).filter(|_| !partitions.is_empty()) {
            let command = self.recovery_command(found, partitions);
            self.order(leader, command);
        }
    }

    pub(super) fn recovery_command(
        &mut self,
        Findings { gone, voteless, .. }: Findings,
        partitions: Vec<(PartitionId, Continuation)>,
    ) -> ClusterCommand {
        RecoveryOrder {
            id: RecoveryId(self.rng.draw()),
            gone,
            partitions,
            voteless,
            at_ms: self.now / MILLIS,
        }
        .command(Level::NEWEST)
    }

    /// Recovers group 0 from the survivor that the findings selected.
    pub(super) fn recover_group0(&mut self, found: &Findings, left: &[usize]) {
        let Some(&from) = left.iter().find(|it| Some(self.nodes[**it].id) == found.group0) else {
            return;
        };
        let gone = found.gone.clone();
        let _ = self.ask(from, GroupId::CLUSTER, Asker::Script, |reply| Event::RecoverGroup0 {
            gone,
            reply,
        });
    }

    /// Allows lost and evicted nodes to restart with their old disks. The cluster must ignore them.
    pub(super) fn lost_nodes_return(&mut self) {
        let Some(state) = self.oracle.cluster().cloned() else { return };
        for node in self.nodes.iter_mut().filter(|node| node.lost && state.is_barred(node.id)) {
            node.returns = true;
            self.counters.lost_nodes_returned += 1;
        }
    }
}
