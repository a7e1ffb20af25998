//! Protects this node's data from a recovered history that does not include it.
//!
//! A node does not adopt a view that would make it lose data. It is fenced instead, and its data
//! directory keeps the history that the data belongs to.

use std::collections::BTreeSet;
use std::sync::Arc;

use placement::{NodeId, PartitionId};

use super::Control;
use crate::cluster::{ClusterCommand, ClusterState, Divergence, Recovery, SurvivingReplica};
use crate::event::Effect;
use crate::group::Turn;
use crate::identity::{Fence, Incarnation};
use crate::ids::ReplicaId;
use crate::shard_message::Change;
use crate::time::Time;

impl<R> Control<R> {
    /// Whether the recoveries in a view allow this node to adopt it. Fences the node if they
    /// conflict with its data or history. `from` is the node that sent the view.
    pub(super) fn may_adopt(
        &mut self,
        next: &ClusterState,
        from: Option<NodeId>,
        surviving_replicas: &[(PartitionId, SurvivingReplica)],
        turn: &mut Turn<'_, R>,
    ) -> bool {
        let Some(current) = self.host.view.clone().filter(|it| it.cluster == next.cluster) else {
            return true;
        };
        if current.recoveries == next.recoveries || turn.faults.recoveries_believed() {
            return true;
        }

        let divergence = Divergence::of(&current.group0_recoveries(), &next.group0_recoveries());
        let is_later =
            divergence.as_ref().map_or(next.revision > current.revision, |it| it.remote.is_some());
        if !is_later {
            return false;
        }

        let added: Vec<&Recovery> = current.recoveries_added_by(next).collect();
        if let Some(divergence) = divergence {
            let is_overruled = self.identity.decisions.chosen_ms(&divergence) > 0;

            // Each of two rivals may take the other's survivor for the clone. Only a survivor that
            // still runs will meet the other side and stop it.
            let is_ignored = |recovery: &Recovery| {
                self.is_by_clone(recovery, from, turn.now)
                    && (!divergence.is_rivalry() || self.is_survivor_running(recovery, turn.now))
            };
            let by_clone = added.iter().find(|it| is_ignored(it)).map(|it| it.info());
            if let Some(ignored) = by_clone.or(divergence.remote.clone().filter(|_| is_overruled)) {
                turn.effects.push(Effect::RecoveryIgnored(ignored));
                return false;
            }
            if divergence.is_rivalry() {
                self.fence(Fence::Rival { divergence, overruled_ms: 0 }, turn);
                return false;
            }
            if let Some(recovery) = divergence.remote.filter(|_| next.is_evicted(self.host.node)) {
                self.fence(Fence::Evicted { recovery }, turn);
                return false;
            }
        }

        // An evicted node's data is never modified.
        let added = || added.iter().filter(|_| !next.is_evicted(self.host.node));
        // One `kvctl recover` can produce two recoveries that leave out the same replicas.
        let discarded = added().flat_map(|recovery| {
            let id = recovery.id();
            let mut replicas = self.left_out_by(recovery, next, surviving_replicas);
            let decisions = &self.identity.decisions;
            replicas.retain(|&(partition, replica)| decisions.accepts(id, partition, replica));
            replicas
        });
        let discarded: BTreeSet<_> = discarded.collect();

        let left_out = added().find_map(|recovery| {
            let left_out = self.left_out_by(recovery, next, surviving_replicas).into_iter();
            let (partitions, replicas): (Vec<_>, Vec<_>) =
                left_out.filter(|it| !discarded.contains(it)).unzip();
            (!partitions.is_empty()).then(|| Fence::LeftOut {
                recovery: recovery.info(),
                partitions,
                replicas,
            })
        });

        let Some(fence) = left_out else { return true };
        self.fence(fence, turn);
        false
    }

    /// Whether a recovery of group 0 was made by a clone of a node, rather than by the incarnation
    /// that this node has admitted.
    fn is_by_clone(&self, recovery: &Recovery, from: Option<NodeId>, now: Time) -> bool {
        let made_by = recovery.origin.as_ref().and_then(|origin| origin.incarnation);
        let Some((survivor, incarnation)) = recovery.group0.zip(made_by) else { return false };
        // The real survivor's view would contain the recovery from the time that the recovery was
        // made.
        let runs_without_it = self.host.peers.is_healthy(survivor, now)
            && self
                .host
                .peers
                .last_heartbeat(survivor)
                .is_some_and(|it| it.revision < recovery.revision);
        let is_other = |admitted: &Incarnation| {
            *admitted != incarnation && (admitted.is_sibling_of(incarnation) || runs_without_it)
        };
        survivor == self.host.node
            || (from != Some(survivor)
                && self.identity.admitted.get(&survivor).is_some_and(is_other))
    }

    /// Whether the admitted incarnation of a recovery's survivor is running.
    fn is_survivor_running(&self, recovery: &Recovery, now: Time) -> bool {
        recovery.group0.is_some_and(|survivor| {
            survivor == self.host.node || self.host.peers.is_healthy(survivor, now)
        })
    }

    /// Returns the local replicas that may have writes that a recovery lacks.
    fn left_out_by(
        &self,
        recovery: &Recovery,
        next: &ClusterState,
        surviving_replicas: &[(PartitionId, SurvivingReplica)],
    ) -> Vec<(PartitionId, ReplicaId)> {
        // This check needs no record of what the recovery knew, so it works at any feature level.
        let is_unknown_node = recovery.group0.is_some()
            && !next.nodes.contains_key(&self.host.node)
            && !next.departed.contains_key(&self.host.node);
        let is_left_out = |(partition, replica): &&(PartitionId, SurvivingReplica)| {
            replica.rank().is_some()
                && (is_unknown_node || recovery.leaves_out(*partition, replica))
        };
        surviving_replicas
            .iter()
            .filter(is_left_out)
            .map(|(partition, it)| (*partition, it.replica))
            .collect()
    }

    fn fence(&mut self, fence: Fence, turn: &mut Turn<'_, R>) {
        if !std::mem::replace(&mut self.is_fenced, true) {
            turn.effects.push(Effect::Fenced(fence));
        }
    }

    pub fn is_fenced(&self) -> bool {
        self.is_fenced
    }

    /// Records that the driver has fenced the node.
    pub fn fenced_by_driver(&mut self) {
        self.is_fenced = true;
    }

    /// Records that the driver has admitted an incarnation of a peer.
    pub fn peer_admitted(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        turn: &mut Turn<'_, R>,
    ) {
        if let Some(change) = Change::of_admission(&mut self.identity.admitted, node, incarnation) {
            self.announce(change, turn);
            self.monitor.peers.note_restart(node, turn.now);
            self.publish_health(turn);
        }
    }

    /// Repairs views that are ahead of group 0's log, which can happen after a restore from disk
    /// snapshots.
    ///
    /// Group 0's leader raises its revision until every node sees the real state as newer. If a
    /// lost view has spread with a later ring, groups may already have moved, so the state adopts
    /// that ring.
    pub(super) fn overtake_lost_views(&mut self, turn: &mut Turn<'_, R>) {
        let Some(replica) = self.group0() else { return };
        let is_idle = replica.raft.is_established_leader()
            && replica.raft.log().progress.applied.index == replica.raft.log().last();
        let Some(state) = replica.machine.cluster_state().filter(|_| is_idle) else {
            return;
        };

        let has_later_ring = |view: &&Arc<ClusterState>| {
            view.epoch() > state.epoch() && view.recoveries == state.recoveries
        };
        if let Some(lost) = self.host.view.as_ref().filter(has_later_ring) {
            let command = ClusterCommand::KeepLaterRing(Box::new(ClusterState::clone(lost)));
            return self.propose(command, turn);
        }

        let peers = state.nodes.keys().filter(|node| self.host.peers.is_healthy(**node, turn.now));
        let peers = peers.filter_map(|node| self.host.peers.last_heartbeat(*node));
        let own = self.host.view.iter().map(|view| (view.revision, view.epoch()));
        let is_lost = |(revision, epoch)| {
            state.is_same_era(revision)
                && revision >= state.overtaken_at
                && (revision > state.revision || epoch > state.epoch())
        };

        // Nodes adopt only a higher revision, so matching the revision of a lost view is not
        // enough.
        let marks = |it: &ClusterState| (it.overtaken_at, it.directory_revision, it.level);
        let is_tied = self
            .host
            .view
            .as_ref()
            .is_some_and(|view| view.revision == state.revision && marks(view) != marks(state));

        if is_tied || peers.map(|it| (it.revision, it.epoch)).chain(own).any(is_lost) {
            self.propose(ClusterCommand::Overtake, turn);
        }
    }
}
