//! Keeps the rows that one replica discards from living on in another.
//!
//! A discard is no log entry. So the replica that discards, the *discarder*, first gets a durable promise
//! from every other member, in its survey. A member that has promised neither serves nor rebuilds itself,
//! also after a restart that makes its rows readable. The promise ends with a snapshot, or once the
//! discarder has given up or was evicted.

use placement::NodeId;

use super::Replica;
use crate::event::Effect;
use crate::group::raft_group::Damage;
use crate::group::turn::Turn;
use crate::ids::ReplicaId;
use crate::level::Level;
use crate::message::PeerMessage;
use crate::rebuild::{self, DataState, DiscardIntent, ReplicaState, SurveyQuery};
use crate::storage::SnapshotNeed;

impl<R> Replica<R> {
    /// Lets a rebuild discard the rows that no replica can read. A sole voter stops serving for that.
    pub fn discard_unreadable(&mut self, evicted: Vec<NodeId>, turn: &mut Turn<'_, R>) {
        if let Some(SnapshotNeed::Discard(discarder)) = self.raft.snapshot_need()
            && self.raft.node_of(discarder).is_some_and(|node| evicted.contains(&node))
        {
            self.raft.set_snapshot_need(None, turn);
        }
        // While it has promised, this replica reports another discarder, which releases every promise
        // that it would collect.
        if self.raft.snapshot_need().is_some() {
            return;
        }

        if self.rebuilder.has_failed_reads {
            self.stop_serving(Damage::Unreadable, turn);
        }
        self.rebuilder.allow_discard(evicted, turn);
    }

    /// Responds to the survey of the replica on the node `from`. This replica is on `node`.
    pub fn surveyed(
        &mut self,
        node: NodeId,
        from: NodeId,
        query: SurveyQuery,
        turn: &mut Turn<'_, R>,
    ) {
        if let Some(truncated) = query.leader_truncated
            && self.raft.leader_node() == Some(from)
        {
            self.rebuilder.note_leader_truncated(&self.raft, truncated);
        }

        let is_sender = |intent: &DiscardIntent| {
            self.raft.node_of(intent.discarder) == Some(from) && from != node
        };
        if let Some(intent) = query.discard.filter(is_sender) {
            self.promise(&self.state(node), intent, turn);
        }

        let mut state = ReplicaState { tag: query.tag, ..self.state(node) };
        state.discarder = state.discarder.filter(|_| turn.level >= Level::DURABLE_DISTRUST);
        let message = PeerMessage::ReplicaState { group: self.raft.group, state: Box::new(state) };
        // A promise must be durable. So must the applied entries, which no other replica may be able to apply.
        turn.sync_needed = true;
        turn.after_sync.push(Effect::Send { to: from, message });
    }

    fn promise(&mut self, own: &ReplicaState, intent: DiscardIntent, turn: &mut Turn<'_, R>) {
        let need = Some(SnapshotNeed::Discard(intent.discarder));
        if self.raft.snapshot_need() != need {
            // A replica that has missed a discard needs a snapshot anyway, so its promise may move on.
            let has_missed_discard = own.state.discards < intent.discards;
            let is_free = (self.raft.snapshot_need().is_none() || has_missed_discard)
                && own.data != DataState::Untrusted
                && !self.rebuilder.has_started_discard();
            // raft-rs installs a complete snapshot in this turn.
            if !is_free || !rebuild::would_miss(own, &intent) || self.raft.raw.raft.snap().is_some()
            {
                return;
            }

            self.incoming.abandon(&self.raft, turn);
            self.stop_serving(Damage::Unreadable, turn);
            self.raft.set_snapshot_need(need, turn);
        }
        self.rebuilder.yield_to_discard(&self.raft, turn);
    }

    /// Ends a promise if its discard cannot happen anymore. `others` are the responses to a survey that
    /// began after the discarder's last request.
    pub(super) fn review_promise(&mut self, others: &[ReplicaState], turn: &mut Turn<'_, R>) {
        let Some(SnapshotNeed::Discard(discarder)) = self.raft.snapshot_need() else { return };

        let discards = self.raft.log().progress.state.discards;
        let has_given_up = others.iter().any(|other| {
            other.source.member.replica == discarder
                && other.discarder != Some(discarder)
                && other.state.discards <= discards
                && other.tag != 0
        });
        let is_evicted = |node| turn.view.as_ref().is_some_and(|view| view.is_evicted(node));
        if has_given_up || self.raft.configuration().node_of(discarder).is_none_or(is_evicted) {
            self.raft.set_snapshot_need(None, turn);
        }
    }

    /// Returns this replica if it is about to discard rows, or else the replica that has its promise.
    pub(super) fn discarder(&self) -> Option<ReplicaId> {
        match self.raft.snapshot_need() {
            Some(SnapshotNeed::Discard(discarder)) => Some(discarder),
            Some(SnapshotNeed::Untrusted) => None,
            None => self.rebuilder.is_discarding().then_some(self.raft.id),
        }
    }

    /// Describes the rows that no running replica can read. Those of a promise are unknown after a
    /// restart, but an operator must still be able to evict a discarder that is lost.
    pub(super) fn describe_unreadable(&self) -> Vec<String> {
        let known = self.rebuilder.describe_unreadable();
        match self.raft.snapshot_need() {
            Some(SnapshotNeed::Discard(_)) if known.is_empty() => {
                vec!["the keys of an earlier discard".to_owned()]
            }
            Some(_) | None => known,
        }
    }
}
