//! Keeps this node's data out of reach of a history that does not include it.
//!
//! A node that would lose data by a view does not adopt the view. It is fenced instead, and its directory keeps the
//! history that the data belongs to.

use placement::{NodeId, PartitionId};

use super::core::Core;
use crate::cluster::{ClusterCommand, ClusterState, Parting, Recovery};
use crate::event::Effect;
use crate::group::{Birth, Machine, Replica, Turn, Work};
use crate::identity::{Fence, Incarnation};
use crate::ids::{Generation, GroupId};
use crate::level::Level;
use crate::storage::{BootReplica, Progress, WriteOp};
use crate::time::Time;

impl<R> Core<R> {
    /// Whether the recoveries in a view allow this node to adopt it. `from` is the node that sent the view.
    pub(super) fn may_follow(
        &mut self,
        next: &ClusterState,
        from: Option<NodeId>,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        let Some(current) = self.view.clone().filter(|it| it.cluster == next.cluster) else {
            return true;
        };
        if current.recoveries == next.recoveries || turn.faults.recoveries_believed() {
            return true;
        }
        let parting = Parting::of(&current.refoundings(), &next.refoundings());
        let is_later =
            parting.as_ref().map_or(next.revision > current.revision, |it| it.theirs.is_some());
        if !is_later {
            return false;
        }
        let added: Vec<&Recovery> = current.recoveries_added_by(next).collect();
        if let Some(parting) = parting {
            let is_overruled = self.provenance.decisions.chosen_ms(&parting) > 0;
            let by_copy =
                added.iter().find(|it| self.is_by_copy(it, from, turn.now)).map(|it| it.name());
            if let Some(ignored) = by_copy.or(parting.theirs.clone().filter(|_| is_overruled)) {
                turn.effects.push(Effect::RecoveryIgnored(ignored));
                return false;
            }
            if parting.is_rivalry() {
                self.fence(Fence::Rival { parting, overruled_ms: 0 }, turn);
                return false;
            }
            if let Some(recovery) = parting.theirs.filter(|_| next.is_barred(self.node)) {
                self.fence(Fence::Barred { recovery }, turn);
                return false;
            }
        }
        // The data of a barred node is never touched.
        let added = || added.iter().filter(|_| !next.is_barred(self.node));
        // One `kvctl recover` can be two recoveries that leave out the same replicas.
        let accepted = added().filter(|it| self.provenance.decisions.accepts(it.id()));
        let given_up: Vec<_> = accepted.flat_map(|it| self.left_out_by(it, next)).collect();
        let left_out = added().find_map(|recovery| {
            let mut partitions = self.left_out_by(recovery, next);
            partitions.retain(|partition| !given_up.contains(partition));
            (!partitions.is_empty())
                .then(|| Fence::LeftOut { recovery: recovery.name(), partitions })
        });
        left_out.map(|fence| self.fence(fence, turn)).is_none()
    }

    /// Whether a recovery of group 0 was made by a copy of a node, and not by the node that is admitted here.
    fn is_by_copy(&self, recovery: &Recovery, from: Option<NodeId>, now: Time) -> bool {
        let made_by = recovery.origin.as_ref().and_then(|origin| origin.incarnation);
        let Some((survivor, incarnation)) = recovery.group0.zip(made_by) else { return false };
        // The survivor has the recovery in its view from the moment that it is made.
        let runs_without_it = self.is_fit(survivor, now)
            && self.last_heartbeat(survivor).is_some_and(|it| it.revision < recovery.revision);
        let is_other = |admitted: &Incarnation| {
            *admitted != incarnation && (admitted.is_sibling_of(incarnation) || runs_without_it)
        };
        survivor == self.node
            || (from != Some(survivor)
                && self.provenance.admitted.get(&survivor).is_some_and(is_other))
    }

    /// The partitions of the replicas here that may have writes which a recovery lacks.
    fn left_out_by(&self, recovery: &Recovery, next: &ClusterState) -> Vec<PartitionId> {
        // This needs no record of what the recovery knew, so it holds at any feature level.
        let is_stranger = recovery.group0.is_some()
            && !next.nodes.contains_key(&self.node)
            && !next.departed.contains_key(&self.node);
        let left_out = |replica: &Replica<R>| {
            let (partition, remnant) = (replica.group().partition()?, replica.summary().remnant());
            remnant.rank()?;
            (is_stranger || recovery.leaves_out(partition, &remnant)).then_some(partition)
        };
        self.replicas.iter().filter_map(left_out).collect()
    }

    /// Whether a recovery has replaced a replica that was set aside. The view then shows that the operator has
    /// accepted that recovery here. Of group 0, no keys are at stake.
    pub(super) fn is_given_up(&self, replica: &Replica<R>) -> bool {
        let Some(partition) = replica.group().partition() else { return true };
        let mut recoveries = self.view.iter().flat_map(|view| &view.recoveries);
        recoveries.any(|recovery| recovery.supersedes(partition, replica.id()))
    }

    fn fence(&mut self, fence: Fence, turn: &mut Turn<'_, R>) {
        if !std::mem::replace(&mut self.is_fenced, true) {
            turn.effects.push(Effect::Fenced(fence));
        }
    }

    /// A fenced node serves no read and wants no turn.
    pub(super) fn fall_silent(&mut self, now: Time) {
        self.replicas.iter().for_each(|replica| replica.gate().close());
        self.dirty.clear();
        self.transferring.clear();
        self.next_tick = now + self.settings.tick;
    }

    pub(super) fn peer_admitted(&mut self, node: NodeId, incarnation: Incarnation) {
        let Some(before) = self.provenance.admitted.insert(node, incarnation) else { return };
        for replica in self.replicas.iter_mut() {
            if incarnation.declared_ms > before.declared_ms {
                replica.forget_acknowledged(node);
            }
            let was_led = replica.leader().is_some();
            replica.peer_replaced(node);
            if was_led && replica.leader().is_none() {
                self.dirty.insert(replica.group());
            }
        }
    }

    /// After a restore from disk snapshots, a node may have a view that group 0's log no longer leads to. Its leader
    /// then raises the revision until every node takes the real state for newer.
    pub(super) fn overtake_lost_views(&mut self, turn: &mut Turn<'_, R>) {
        let Some(replica) = self.replicas.get(GroupId::CLUSTER) else { return };
        let is_idle = replica.leads_with_authority()
            && replica.log().progress.applied.index == replica.log().last();
        let Some(state) = replica.cluster_state().filter(|it| is_idle && it.level >= Level::EIGHTH)
        else {
            return;
        };
        let heard = state.nodes.keys().filter(|node| self.is_fit(**node, turn.now));
        let heard = heard.filter_map(|node| Some(self.last_heartbeat(*node)?.revision));
        let mut revisions = heard.chain([self.view_revision()]);
        if revisions.any(|revision| revision > state.revision && state.is_same_era(revision))
            && let Some(replica) = self.touch(GroupId::CLUSTER)
        {
            replica.submit(Work::Cluster(ClusterCommand::Overtake), None, turn);
        }
    }

    /// Deletes the log and data of a replica that was set aside. It then takes a snapshot, and has no vote until then.
    pub(super) fn empty_replica(&mut self, group: GroupId, turn: &mut Turn<'_, R>) {
        let Some(old) = self.replicas.remove(group) else { return };
        let (log, generation) = (old.log(), Generation(old.generation_max().get() + 1));
        let (record, empty) = Birth::Later.records(old.id(), log.record.rank, generation);
        let progress = Progress { term: log.progress.term, vote: log.progress.vote, ..empty };
        turn.write(WriteOp::DropEntries {
            group,
            from: log.record.truncated.index,
            to: log.last().next(),
        });
        turn.write(WriteOp::Replica { group, record: record.clone() });
        turn.write(WriteOp::Progress { group, progress });
        turn.sync_needed = true;
        let machine = match group.partition() {
            Some(partition) => {
                let generation = log.record.generation;
                turn.after_sync.push(Effect::SweepGeneration { partition, generation });
                Machine::partition()
            }
            None => Machine::Cluster(None),
        };
        let boot =
            BootReplica { group, record, progress, tail: Vec::new(), generation_max: generation };
        self.begin(boot, machine, turn);
    }
}
