//! Adopting newer views, and propagating them between nodes.

use std::sync::Arc;

use placement::{NodeId, PartitionId, SnapshotError};

use super::{Control, OfferedView, RecoveryCheck};
use crate::cluster::{
    ClusterState, SurvivingReplica, ViewChange, ViewError, apply_changes, check_successor,
};
use crate::event::{Alarm, Effect};
use crate::group::Turn;
use crate::ids::Revision;
use crate::message::PeerMessage;
use crate::shard_message::{Change, ControlMessage};

impl<R> Control<R> {
    /// Adopts a view that did not come from a peer, if it is newer and valid.
    pub fn offer_view(&mut self, view: Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        self.receive_view(OfferedView { view, from: None, changes: Vec::new() }, turn);
    }

    /// Handles a view from a peer. `changes` is the delta that produced the view, if the peer sent
    /// one.
    pub fn view_arrived(
        &mut self,
        from: NodeId,
        view: Arc<ClusterState>,
        changes: Vec<ViewChange>,
        turn: &mut Turn<'_, R>,
    ) {
        self.receive_view(OfferedView { view, from: Some(from), changes }, turn);
    }

    fn receive_view(&mut self, offered: OfferedView, turn: &mut Turn<'_, R>) {
        if self.host.view.as_ref().is_some_and(|view| view.recoveries != offered.view.recoveries) {
            let check = self.recovery_check.get_or_insert_with(|| {
                self.to_shards.push_back(ControlMessage::ListReplicas);
                let shards_missing = self.host.shards().get();
                RecoveryCheck { views: Vec::new(), replicas: Vec::new(), shards_missing }
            });
            check.views.push(offered);
        } else {
            self.consider_view(offered, &[], turn);
        }
    }

    /// Records a shard's replicas. After the last shard, decides on the waiting views and resumes
    /// the shards.
    pub(super) fn replicas_listed(
        &mut self,
        replicas: Vec<(PartitionId, SurvivingReplica)>,
        turn: &mut Turn<'_, R>,
    ) {
        if let Some(check) = &mut self.recovery_check {
            check.replicas.extend(replicas);
            check.shards_missing -= 1;
        }
        let Some(mut check) = self.recovery_check.take_if(|check| check.shards_missing == 0) else {
            return;
        };
        check.replicas.sort_unstable_by_key(|(partition, _)| *partition);
        for offered in check.views {
            self.consider_view(offered, &check.replicas, turn);
        }
        self.to_shards.push_back(ControlMessage::Resume);
    }

    /// Adopts a view if its recoveries are compatible with the local `surviving_replicas`. If the
    /// view is not adopted, it is not requested again from its sender immediately.
    fn consider_view(
        &mut self,
        offered: OfferedView,
        surviving_replicas: &[(PartitionId, SurvivingReplica)],
        turn: &mut Turn<'_, R>,
    ) {
        let OfferedView { view, from, changes } = offered;
        let before = self.host.view_revision();
        let revision = view.revision;
        if self.may_adopt(&view, from, surviving_replicas, turn) {
            self.adopt_view(view, turn);
        }
        if let Some(from) = from.filter(|_| self.host.view_revision() >= revision) {
            self.request_view_if_newer(from, turn);
        }
        if self.host.view_revision() > before {
            changes.into_iter().for_each(|change| turn.view_changes.push(change));
        }
    }

    fn adopt_view(&mut self, next: Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        let verdict = match &self.host.view {
            None => next.check().map(|()| true),
            Some(current) => check_successor(current, &next),
        };
        match verdict {
            Ok(true) => self.install_view(next, turn),
            Ok(false) => {}
            Err(ViewError::Ring(SnapshotError::EpochConflict { epoch, .. })) => {
                turn.effects.push(Effect::Alarm(Alarm::ForkedEpoch { epoch }));
            }
            Err(error) => {
                let reason = error.to_string();
                turn.effects.push(Effect::Alarm(Alarm::BadView { reason }));
            }
        }
    }

    /// Applies a delta to the current view. If the delta does not apply, requests the full view.
    pub fn apply_view_changes(
        &mut self,
        from: NodeId,
        changes: Vec<ViewChange>,
        checksum: u64,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = self.host.view.clone() else { return };
        if changes.last().is_none_or(|last| last.to <= view.revision) {
            return;
        }
        match apply_changes(&view, &changes, checksum) {
            Some(next) => self.view_arrived(from, Arc::new(next), changes, turn),
            None => {
                let message = PeerMessage::ViewRequest { known: Revision(0) };
                turn.effects.push(Effect::Send { to: from, message });
            }
        }
    }

    /// Offers the local state of group 0 as the new view, after that state may have advanced.
    pub fn group0_advanced(&mut self, turn: &mut Turn<'_, R>) {
        let replica = self.group0().filter(|it| !it.raft.is_set_aside());
        let Some(state) = replica.and_then(|it| it.machine.cluster_state()).cloned() else {
            return;
        };
        if state.revision > self.host.view_revision() {
            self.offer_view(state, turn);
        }
    }

    pub fn install_view(&mut self, next: Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        assert!(
            next.revision > self.host.view_revision(),
            "an older view must not replace a newer view"
        );
        if self.view_record.is_due(&next, turn) || self.view_record.is_urgent(&next) {
            self.view_record.write(&next, turn);
        }
        turn.clocks.retain_peers(|node| next.nodes.contains_key(&node) && !next.is_evicted(node));
        turn.effects.push(Effect::ViewChanged(Arc::clone(&next)));
        self.announce(Change::View(next), turn);
        self.publish_health(turn);
    }

    /// Writes the current view to disk, if a deferred write is due.
    pub fn persist_view(&mut self, turn: &mut Turn<'_, R>) {
        if let Some(view) =
            self.host.view.as_ref().filter(|view| self.view_record.is_due(view, turn))
        {
            self.view_record.write(view, turn);
        }
    }

    /// Requests a peer's view if the peer's last heartbeat had a newer revision. Only one request
    /// is outstanding at a time, however many peers are ahead.
    pub fn request_view_if_newer(&mut self, node: NodeId, turn: &mut Turn<'_, R>) {
        let known = self.host.view_revision();
        let heartbeat = self.host.peers.last_heartbeat(node);
        let is_newer = heartbeat.is_some_and(|heartbeat| heartbeat.revision > known);
        self.view_requested_at = is_newer.then_some(turn.now);
        if is_newer {
            let message = PeerMessage::ViewRequest { known };
            turn.effects.push(Effect::Send { to: node, message });
        }
    }

    /// Handles a view request. Responds with the missing changes if they are still available, and
    /// with the full view otherwise.
    pub fn view_requested(&mut self, from: NodeId, known: Revision, turn: &mut Turn<'_, R>) {
        let Some(view) = self.host.view.clone().filter(|view| view.revision > known) else {
            return;
        };
        let message = match turn.view_changes.between(known, view.revision) {
            Some(changes) => {
                PeerMessage::ViewChanges { changes, checksum: self.view_record.checksum(&view) }
            }
            None => PeerMessage::View(view),
        };
        turn.effects.push(Effect::Send { to: from, message });
    }
}
