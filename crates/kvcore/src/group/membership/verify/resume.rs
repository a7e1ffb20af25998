//! Keeps a comparison's digests through pauses and leader changes, and cancels the digests that nothing
//! waits for.
//!
//! Dropping the pending comparison costs nothing: the replicas keep their digests, and the leader
//! resumes it at the index of its own. Only dropping the leader's own digest ends a comparison for good.

use placement::NodeId;

use super::super::own_digest::{OwnDigest, Purpose};
use super::Verifier;
use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId};
use crate::message::PeerMessage;

impl Verifier {
    /// Returns this replica's digest if a comparison for `purpose` can continue with it.
    pub(super) fn resumable<R>(
        &self,
        raft: &RaftGroup,
        purpose: Purpose,
        turn: &Turn<'_, R>,
    ) -> Option<&OwnDigest> {
        let own = self.own.as_ref()?;
        (own.purpose == purpose && !own.is_compared && own.is_valid(raft, turn)).then_some(own)
    }

    /// Drops this replica's digest, and the comparison that it belongs to.
    pub fn cancel<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let Some(own) = self.own.take() else { return };
        self.pending.take_if(|pending| pending.index == own.index);
        if own.is_computing() {
            turn.effects.push(Effect::CancelDigest { group: raft.group });
        }
    }

    /// Cancels this leader's comparison for a move, unless it is at `useful_from` or later. `None` means
    /// that no move needs a comparison.
    pub fn cancel_unless_useful<R>(
        &mut self,
        raft: &RaftGroup,
        useful_from: Option<LogIndex>,
        turn: &mut Turn<'_, R>,
    ) {
        let is_useless = |index| useful_from.is_none_or(|from| index < from);
        self.pending.take_if(|pending| !pending.is_scrub() && is_useless(pending.index));
        if self.own.as_ref().is_some_and(|it| it.purpose == Purpose::Move && is_useless(it.index)) {
            self.cancel(raft, turn);
        }
    }

    /// Asks the followers for their missing digests, or the leader whether it still wants this replica's.
    pub(super) fn send_queries<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if turn.now < self.next_query {
            return;
        }

        let (index, nodes) = match (&self.pending, &self.own) {
            (Some(pending), _) => (pending.index, pending.missing_nodes()),
            (None, Some(own)) if own.is_computing() && !raft.is_leader() => {
                (own.index, Vec::from_iter(raft.leader_node()))
            }
            (None, _) => return,
        };

        self.next_query = turn.now + turn.settings.node_heartbeat;
        for to in nodes {
            let message = PeerMessage::DigestQuery { group: raft.group, index };
            turn.effects.push(Effect::Send { to, message });
        }
    }

    /// Responds to a query with this follower's digest, or with the news that it is gone. There is no
    /// response while it is in progress.
    pub fn digest_queried<R>(
        &self,
        raft: &RaftGroup,
        from: NodeId,
        index: LogIndex,
        turn: &mut Turn<'_, R>,
    ) {
        let is_from_leader = raft.leader_node() == Some(from);
        let is_applied = raft.log().progress.applied.index >= index;
        if !is_applied || !(is_from_leader || raft.is_leader()) {
            return;
        }

        let own = self.own.as_ref().filter(|own| own.index == index && own.is_valid(raft, turn));
        match own {
            Some(own) if is_from_leader => {
                if let Some((digest, _)) = &own.result {
                    own.send(raft, from, Some(digest), turn);
                }
            }
            Some(own) if !own.is_compared => {}
            Some(_) | None => {
                let message =
                    PeerMessage::DigestGone { group: raft.group, replica: raft.id, index };
                turn.effects.push(Effect::Send { to: from, message });
            }
        }
    }

    /// Handles the news that another replica has no digest at `index`, and will not compute one.
    pub fn digest_gone<R>(
        &mut self,
        raft: &RaftGroup,
        replica: ReplicaId,
        index: LogIndex,
        turn: &mut Turn<'_, R>,
    ) {
        if let Some(pending) = self.pending.as_mut().filter(|pending| pending.index == index) {
            if !pending.missing(raft.id).contains(&replica) || pending.omit(replica, raft.id) {
                return;
            }
            self.pending = None;
        } else if raft.leader() != Some(replica) {
            return;
        }

        if self.own.as_ref().is_some_and(|own| own.index == index) {
            self.cancel(raft, turn);
        }
    }
}
