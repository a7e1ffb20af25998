//! Sends outgoing messages. Invariant: no message is sent before the state that it promises is
//! durable.
//!
//! A completed sync rarely requires driving the group. A follower's acknowledgements are attached
//! to the sync itself, and a leader commits nothing before an acknowledgement arrives. A replica
//! therefore processes completed syncs lazily, when it next has other work.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::{HeldReady, Replica};
use crate::event::Effect;
use crate::group::replication::learner_batches::DEFERRED_APPEND_DELAY;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId, SyncId};
use crate::message::PeerMessage;

impl<R> Replica<R> {
    /// Holds all messages of a new replica until `sync` has made the replica durable.
    pub fn hold_until(&mut self, sync: SyncId) {
        self.held.push_back(HeldReady { sync, ready: 0, messages: Vec::new() });
    }

    /// Returns the sync after which the group must be driven, if any. Each sync is returned only
    /// once.
    pub fn take_awaited_sync(&mut self) -> Option<SyncId> {
        let first = self.held.front().filter(|held| held.sync != self.awaited_sync)?.sync;
        self.is_blocked_on_sync().then(|| self.awaited_sync = first).map(|()| first)
    }

    /// Returns whether anything other than raft-rs's persisted index is waiting for a sync.
    fn is_blocked_on_sync(&self) -> bool {
        let inner = &self.raft.raw.raft;
        let configuration = self.raft.configuration();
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

    /// Holds the messages of a `Ready` until it and all earlier `Ready`s are durable. Sends them
    /// immediately if no sync is pending.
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
            self.held.push_back(HeldReady { sync, ready, messages: Vec::new() });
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
        self.held.push_back(HeldReady { sync, ready, messages });
    }

    /// Sends the messages that completed syncs have released, and advances raft-rs's persisted
    /// index. Returns whether any held `Ready` became durable.
    pub fn process_completed_syncs(&mut self, turn: &mut Turn<'_, R>) -> bool {
        let mut persisted = None;
        self.vote_sync.take_if(|vote| turn.completed_syncs.completed_at(*vote).is_some());
        while let Some(at) =
            self.held.front().and_then(|held| turn.completed_syncs.completed_at(held.sync))
        {
            let held = self.held.pop_front().expect("the queue is not empty");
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

    /// Sends a Raft message to the recipient's node. Drops the message if that node is unknown.
    pub fn send(&self, mut message: Message, turn: &mut Turn<'_, R>) {
        let from_leader = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        if turn.is_disk_hung && from_leader {
            return;
        }

        self.freshness.attach_times(
            &mut message,
            self.raft.raw.raft.raft_log.last_index(),
            turn.now,
        );
        self.leadership.attach_promise(&mut message, turn);

        let receiver = ReplicaId(message.to);
        let Some(to) = self.raft.node_of(receiver) else { return };
        if message.get_msg_type() == MessageType::MsgAppend {
            let is_learner = self.raft.is_replicating_learner(receiver);
            if is_learner
                && message.entries.is_empty()
                && turn.learner_batches.holds(to, self.raft.group)
            {
                // A heartbeat response triggered this empty append, but the missing entries are
                // already held.
                return;
            }
            let is_awaited = is_learner
                && message
                    .entries
                    .iter()
                    .any(|it| self.verifier.is_requested_at(LogIndex(it.index)));
            if is_learner && !message.entries.is_empty() && !is_awaited {
                let due = turn.now + self.learner_delay();
                turn.learner_batches.hold(to, self.raft.group, message, due, turn.effects);
                return;
            }
            // The recipient was just promoted, is being probed, or must start its digest. Send any
            // held append first, to keep the order.
            turn.learner_batches.release_group(to, self.raft.group, turn.effects);
        }

        let message = PeerMessage::Raft { group: self.raft.group, message };
        turn.effects.push(Effect::Send { to, message });
    }

    /// Returns how long a learner's appends may be held beyond the next tick.
    fn learner_delay(&self) -> Duration {
        let is_deferred = self.defer_learner_appends && !self.verifier.is_busy();
        if is_deferred { DEFERRED_APPEND_DELAY } else { Duration::ZERO }
    }

    /// Sets whether appends to learners may be deferred, which they may while no move waits for
    /// them. Sends the held appends when deferral ends.
    pub fn set_defer_learner_appends(&mut self, is_deferred: bool, turn: &mut Turn<'_, R>) {
        let was_deferred = std::mem::replace(&mut self.defer_learner_appends, is_deferred);
        if was_deferred && !is_deferred {
            self.raft.flush_learner_batches(turn);
        }
    }
}
