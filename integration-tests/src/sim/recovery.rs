//! The last resort: nodes are lost for good until groups have no majority, and the operator has those go on from what is
//! left.
//!
//! What is left has all that anybody could know of, so that the reference holds from then on as before.

use std::collections::BTreeSet;

use kvcore::cluster::{
    ClusterCommand, ClusterState, Continuation, RecoveryId, RecoveryOrder, newest_state,
};
use kvcore::configuration::Configuration;
use kvcore::{Event, GroupId, Level};
use placement::{NodeId, PartitionId};

use super::profile::MILLIS;
use super::world::{Asker, World};

/// How often nodes are drawn until one of the groups would lose its majority by their loss.
const DRAWS_MAX: usize = 20;

impl World {
    /// Loses several nodes at once for good, if the others have everything that is known to be committed.
    pub(super) fn lose_majority(&mut self) {
        let level = self.oracle.cluster().map(|state| state.level);
        if level != Some(Level::NEWEST) || !self.losses_are_repaired() {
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
            // Of two clocks nobody can tell which is right.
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

    /// Some of the nodes that are left, and all others of them.
    fn draw_losses(&mut self) -> Option<(Vec<usize>, Vec<usize>)> {
        let mut left: Vec<usize> =
            (0..self.nodes.len()).filter(|it| !self.nodes[*it].lost).collect();
        let most = left.len().checked_sub(2).filter(|most| *most > 0)?;
        let gone = (0..2 + self.rng.index(most))
            .map(|_| left.swap_remove(self.rng.index(left.len())))
            .collect();
        Some((gone, left))
    }

    /// Whether these nodes have a majority of a group's voters.
    fn is_majority(&self, nodes: &[usize], now: &Configuration) -> bool {
        now.has_majority(|node| nodes.iter().any(|it| self.nodes[*it].id == node))
    }

    /// Whether a node holds a replica that lacks nothing, and keeps it if its power fails.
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

    /// Has everything without a majority go on from the newest copy that is left, once all that can start has started.
    pub(super) fn recover(&mut self) {
        let is_away = |node: &super::node::SimNode| !node.lost && !node.is_running();
        if !self.nodes.iter().any(|node| node.lost) || self.nodes.iter().any(is_away) {
            return;
        }
        let running = (0..self.nodes.len()).filter(|number| !self.nodes[*number].lost);
        let views = running.filter_map(|number| Some((self.view_of(number)?, number)));
        let Some((view, _)) = views.max_by_key(|(view, _)| view.revision) else { return };
        let left: Vec<usize> = (0..self.nodes.len()).filter(|it| !self.nodes[*it].lost).collect();
        let gone = self.lost_members(&view);
        if self.is_stuck(&view, GroupId::CLUSTER, &left) {
            return self.recover_group0_from(&left, gone);
        }
        let mut partitions = self.continuations(&view, &left);
        partitions.retain(|(_, from)| *from != Continuation::Empty);
        if let Some(leader) = self.leader(GroupId::CLUSTER).filter(|_| !partitions.is_empty()) {
            let command = self.recovery_command(gone, partitions);
            self.order(leader, command);
        }
    }

    /// What each partition can continue from that has no majority among these nodes.
    pub(super) fn continuations(
        &self,
        view: &ClusterState,
        left: &[usize],
    ) -> Vec<(PartitionId, Continuation)> {
        let stuck =
            |partition: &PartitionId| self.is_stuck(view, GroupId::of_partition(*partition), left);
        let continuation = |partition: PartitionId| {
            let here = |it: &usize| {
                Some((
                    self.nodes[*it].id,
                    self.summary(*it, GroupId::of_partition(partition))?.remnant(),
                ))
            };
            let newest = view.newest_replica(partition, left.iter().filter_map(here));
            (
                partition,
                newest.map_or(Continuation::Empty, |(_, it)| {
                    Continuation::Replica(it.replica, it.last)
                }),
            )
        };
        view.ring.partition_bits().partitions().filter(stuck).map(continuation).collect()
    }

    pub(super) fn recovery_command(
        &mut self,
        gone: BTreeSet<NodeId>,
        partitions: Vec<(PartitionId, Continuation)>,
    ) -> ClusterCommand {
        RecoveryOrder {
            id: RecoveryId(self.rng.draw()),
            gone,
            partitions,
            voteless: BTreeSet::new(),
            at_ms: self.now / MILLIS,
        }
        .command(Level::NEWEST)
    }

    /// Whether a group has no majority among the nodes that are left, by the newest configuration there.
    fn is_stuck(&self, view: &ClusterState, group: GroupId, left: &[usize]) -> bool {
        let here = left.iter().filter_map(|number| self.summary(*number, group));
        let newest = here.filter(|it| it.applied.get() > 0).max_by_key(|it| (it.applied, it.term));
        let wanted = || Configuration::of_voters(&view.desired(group).voters);
        let now = newest.map_or_else(wanted, |it| it.configuration);
        !self.is_majority(left, &now)
    }

    /// The nodes that are lost, and that the cluster has yet to give up.
    fn lost_members(&self, view: &ClusterState) -> BTreeSet<NodeId> {
        let lost = self.nodes.iter().filter(|node| node.lost).map(|node| node.id);
        lost.filter(|id| view.nodes.contains_key(id) && !view.is_barred(*id)).collect()
    }

    /// Has group 0 continue from the one of these nodes that knows most.
    pub(super) fn recover_group0_from(&mut self, left: &[usize], gone: BTreeSet<NodeId>) {
        let knows = |number: &usize| {
            let replica = self.summary(*number, GroupId::CLUSTER).map(|it| it.remnant());
            Some((self.nodes[*number].id, self.view_of(*number)?.revision, replica))
        };
        let newest = newest_state(left.iter().filter_map(knows));
        let Some(&from) = left.iter().find(|it| Some(self.nodes[**it].id) == newest) else {
            return;
        };
        let _ = self.ask(from, GroupId::CLUSTER, Asker::Script, |reply| Event::RecoverGroup0 {
            gone,
            reply,
        });
    }

    /// The disks of nodes that were given up are found again, and started: nobody may listen to them.
    pub(super) fn lost_nodes_return(&mut self) {
        let Some(state) = self.oracle.cluster().cloned() else { return };
        for node in self.nodes.iter_mut().filter(|node| node.lost && state.is_barred(node.id)) {
            node.returns = true;
            self.counters.lost_nodes_returned += 1;
        }
    }
}
