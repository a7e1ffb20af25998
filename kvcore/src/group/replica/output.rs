//! Messages on their way out: none leaves before what it promises is durable.
//!
//! A completed sync seldom needs a turn of the group. A follower's acknowledgements wait with the sync itself, and a
//! leader commits nothing before one of them arrives. So a replica learns of its syncs when it next has something to
//! do.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::{Held, Replica};
use crate::event::Effect;
use crate::group::learner_mail::LEISURE;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId, SyncId};
use crate::message::PeerMessage;

impl<R> Replica<R> {
    /// Holds every message of a replica just born until it is durable.
    pub fn hold_until(&mut self, sync: SyncId) {
        self.held.push_back(Held { sync, ready: 0, messages: Vec::new() });
    }

    /// The sync after which the group needs a turn, unless that was said before.
    pub fn take_awaited_sync(&mut self) -> Option<SyncId> {
        let first = self.held.front().filter(|held| held.sync != self.awaited_sync)?.sync;
        self.is_held_up().then(|| self.awaited_sync = first).map(|()| first)
    }

    /// Whether anything but raft-rs's own count waits for a sync.
    fn is_held_up(&self) -> bool {
        let (inner, configuration) = (&self.raft.raw.raft, self.raft.configuration());
        let persisted = inner.raft_log.persisted;
        let may_commit = || {
            configuration.voters.len() < 2
                || configuration.is_joint()
                || inner.prs().iter().any(|(id, it)| *id != inner.id && it.matched > persisted)
        };
        self.vote_sync.is_some()
            || inner.raft_log.committed > persisted
            || self.held.iter().any(|held| !held.messages.is_empty())
            || (self.raft.is_leader() && may_commit())
    }

    /// Lets messages leave, or holds them until what came before them is durable.
    pub(super) fn hold(
        &mut self,
        ready: u64,
        must_sync: bool,
        mut messages: Vec<Message>,
        turn: &mut Turn<'_, R>,
    ) {
        if must_sync {
            turn.sync_needed = true;
        }
        let sync = if must_sync { Some(turn.sync) } else { self.held.back().map(|held| held.sync) };
        let Some(sync) = sync else {
            self.raft.raw.on_persist_ready(ready);
            for message in messages {
                self.send(message, turn);
            }
            return;
        };
        if turn.faults.send_before_persist() {
            for message in messages {
                self.send(message, turn);
            }
            self.held.push_back(Held { sync, ready, messages: Vec::new() });
            return;
        }
        let is_acknowledgement = |it: &Message| it.get_msg_type() == MessageType::MsgAppendResponse;
        let is_first = self.held.iter().all(|held| held.messages.is_empty());
        if must_sync && is_first && messages.iter().all(is_acknowledgement) {
            for message in std::mem::take(&mut messages) {
                let Some(to) = self.raft.node_of(ReplicaId(message.to)) else { continue };
                let message = PeerMessage::Raft { group: self.raft.group, message };
                turn.after_sync.push(Effect::Send { to, message });
            }
        }
        self.held.push_back(Held { sync, ready, messages });
    }

    /// Takes note of the syncs that are complete: what they cover may be spoken of. Returns whether there was one.
    pub fn catch_up_on_syncs(&mut self, turn: &mut Turn<'_, R>) -> bool {
        let mut persisted = None;
        self.vote_sync.take_if(|vote| turn.durable.since(*vote).is_some());
        while let Some(at) = self.held.front().and_then(|held| turn.durable.since(held.sync)) {
            let held = self.held.pop_front().expect("it has a front");
            persisted = Some((held.ready, at));
            for message in held.messages {
                self.send(message, turn);
            }
        }
        if let Some((ready, at)) = persisted {
            self.raft.raw.on_persist_ready(ready);
            self.proposer
                .proposals
                .note_synced(LogIndex(self.raft.raw.raft.raft_log.persisted), at);
            self.raft.advance_applied();
        }
        persisted.is_some()
    }

    /// Sends a Raft message to the node of its receiver; drops it if that is not known.
    pub fn send(&self, mut message: Message, turn: &mut Turn<'_, R>) {
        let from_leader = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        if turn.muted && from_leader {
            return;
        }
        self.freshness.stamp(&mut message, self.raft.raw.raft.raft_log.last_index(), turn.now);
        self.leadership.stamp(&mut message, turn);
        let receiver = ReplicaId(message.to);
        let Some(to) = self.raft.node_of(receiver) else { return };
        if message.get_msg_type() == MessageType::MsgAppend {
            let follows = self.raft.follows_as_learner(receiver);
            if follows && message.entries.is_empty() && turn.learner_mail.holds(to, self.raft.group)
            {
                // An answer to a heartbeat asks for what is held already.
                return;
            }
            if follows && !message.entries.is_empty() {
                let due = turn.now + self.learner_patience();
                turn.learner_mail.hold(to, self.raft.group, message, due, turn.effects);
                return;
            }
            // It became a voter just now, or has to be probed: nothing may come after this.
            turn.learner_mail.release_group(to, self.raft.group, turn.effects);
        }
        let message = PeerMessage::Raft { group: self.raft.group, message };
        turn.effects.push(Effect::Send { to, message });
    }

    /// How long a learner's entries may wait beyond the next tick.
    fn learner_patience(&self) -> Duration {
        let at_leisure = self.learners_at_leisure && !self.verifier.is_busy();
        if at_leisure { LEISURE } else { Duration::ZERO }
    }

    /// Says whether no move waits for what the learners have; if one begins to, what is held for them
    /// leaves.
    pub fn set_leisure(&mut self, at_leisure: bool, turn: &mut Turn<'_, R>) {
        let was = std::mem::replace(&mut self.learners_at_leisure, at_leisure);
        if was && !at_leisure {
            self.raft.hurry_learners(turn);
        }
    }
}
