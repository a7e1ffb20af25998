//! Handles incoming messages.

use placement::NodeId;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, INVALID_INDEX, ProgressState};

use super::Replica;
use crate::configuration::Member;
use crate::event::Effect;
use crate::group::read::freshness::HeartbeatTimes;
use crate::group::replication::validate;
use crate::group::snapshot::OfferResult;
use crate::group::turn::Turn;
use crate::group::write::throttle;
use crate::ids::{Generation, GroupId, LogIndex, ReplicaId};
use crate::log_summary::LogSummary;
use crate::message::{TransferFailure, drop_entries};

impl<R> Replica<R> {
    /// Validates and filters a message from another replica, then steps it into raft-rs.
    pub fn step(&mut self, from: NodeId, mut message: Message, turn: &mut Turn<'_, R>) {
        if message.to != self.raft.id.get() || message.from == 0 {
            return;
        }

        self.process_completed_syncs(turn);
        let contents =
            match validate::check_message(&self.raft, self.is_log_confirmed, from, &message) {
                Ok(contents) => contents,
                Err(reason) => {
                    return turn.effects.push(Effect::MessageRejected {
                        from,
                        group: self.raft.group,
                        reason,
                    });
                }
            };

        if !self.log_matcher.admits(&self.raft, from, &message, turn) {
            return;
        }
        self.raft.note_sender(ReplicaId(message.from), from);
        if !self.doubt.admits(&self.raft, &message) || self.leadership.rejects(&message, turn) {
            return;
        }
        if message.get_msg_type() == MessageType::MsgTimeoutNow && !self.raft.may_take_over() {
            return;
        }
        if self.raft.has_lost_entries(&message) {
            return;
        }

        if message.get_msg_type() == MessageType::MsgAppend
            && !message.entries.is_empty()
            && throttle::rejects_entries(&self.raft, turn)
        {
            // The leader resends the entries, and this replica catches up later.
            drop_entries(&mut message);
        }
        self.raft.note_received_entries(from, &message, turn);
        let is_urgent = self.freshness.awaits_entries();
        self.deferral.defer(&self.raft, &mut message, (contents, is_urgent), turn.now);

        // Group 0's snapshot is complete in the message. A partition's snapshot must be downloaded
        // first.
        if message.get_msg_type() == MessageType::MsgSnapshot && self.raft.group != GroupId::CLUSTER
        {
            match self.incoming.on_offer(&self.raft, &mut self.leadership, &message, turn) {
                OfferResult::Outdated => {}
                OfferResult::Started(generation) if turn.faults.half_copy_readable() => {
                    return self.snapshot_received(generation, Ok(()), turn);
                }
                OfferResult::Started(_) => return self.repair(turn),
                OfferResult::Ignored => return,
            }
        }

        self.step_raft(message, turn);

        // The report precedes raft-rs's response, which would make a new leader offer another snapshot.
        self.incoming.report_if_due(&self.raft, turn);
    }

    /// Steps an acknowledgement of entries that are already committed. Returns whether the group
    /// still needs to be driven.
    pub fn step_late_response(
        &mut self,
        from: NodeId,
        message: Message,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        let follower = message.from;
        self.step(from, message, turn);
        let progress = self.raft.raw.raft.prs().get(follower);
        let is_up_to_date = progress.is_some_and(|it| {
            it.state == ProgressState::Replicate && it.next_idx > self.raft.log().last().get()
        });
        !is_up_to_date || self.wants_turn() || !self.held.is_empty()
    }

    /// Returns whether a message acknowledges entries that this leader has already committed.
    pub fn is_late_response(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppendResponse
            && !message.reject
            && message.term == self.raft.term().get()
            && message.index <= self.raft.committed().get()
            && self.raft.is_leader()
    }

    /// Steps a message into raft-rs, and updates liveness, the promise to the leader and freshness.
    pub fn step_raft(&mut self, message: Message, turn: &mut Turn<'_, R>) {
        if self.raft.is_older_than_requested(&message) {
            return;
        }

        let sender = message.from;
        if self.raft.is_leader() && self.raft.configuration().contains(ReplicaId(sender)) {
            self.raft.note_alive(ReplicaId(sender), turn);
            if message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject {
                let index = LogIndex(message.index);
                self.leadership.note_acknowledged(&self.raft, ReplicaId(sender), index, turn);
                self.raft.end_snapshot_request(ReplicaId(sender), index);
            }
            if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
                self.raft.note_request_withdrawn(ReplicaId(sender));
            }
        }
        self.proposer.proposals.note_contact();
        self.reads.note_response(&message);

        let from_leader = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        let term = message.term;
        let times = HeartbeatTimes::of(&message);
        let previous = (!self.is_log_confirmed && message.get_msg_type() == MessageType::MsgAppend)
            .then_some((message.index, message.log_term));
        if self.raft.is_leader() && message.request_snapshot != INVALID_INDEX {
            self.verifier.data_discarded(ReplicaId(sender));
        }

        throttle::step_throttled(&mut self.raft, message, turn);
        if from_leader && self.raft.raw.raft.term == term && self.raft.raw.raft.leader_id == sender
        {
            self.leadership.note_leader_contact(turn);
            self.is_log_confirmed |= previous
                .is_some_and(|(index, term)| self.raft.raw.raft.raft_log.match_term(index, term));
            if is_heartbeat || self.is_log_confirmed {
                self.doubt.note_vouched(&self.raft);
            }
        }
        if let Some(times) = times {
            self.freshness.note_times(&self.raft, &times, turn.now);
        }

        self.leadership.pin_election_timeout(&mut self.raft, turn.settings);
    }

    /// Handles the end of a snapshot download, whether it succeeded or failed.
    pub fn snapshot_received(
        &mut self,
        generation: Generation,
        outcome: Result<(), TransferFailure>,
        turn: &mut Turn<'_, R>,
    ) {
        if let Some(offer) = self.incoming.on_download_ended(&self.raft, generation, outcome, turn)
        {
            self.step_raft(offer, turn);
            self.incoming.discard_unused(&self.raft, generation, turn);
        }
    }

    /// Responds to a request for this leader's log summary, if the leader's vote is durable.
    pub fn log_summary_requested(&self, from: NodeId, replica: ReplicaId, turn: &mut Turn<'_, R>) {
        if self.vote_sync.is_none() {
            self.log_matcher.log_summary_requested(&self.raft, from, replica, turn);
        }
    }

    /// Compares this log with a leader's, and sets the replica aside if they contradict each other.
    pub fn compare_logs(
        &mut self,
        leader: Member,
        leader_summary: &LogSummary,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.log_matcher.log_summary_arrived(
            &self.raft,
            &self.leadership,
            leader,
            leader_summary,
            turn,
        ) {
            return;
        }
        let term = self.raft.raw.raft.term;
        self.raft.raw.raft.become_follower(term, INVALID_ID);
        self.raft.raw.mut_store().record.is_set_aside = true;
        self.raft.record_dirty = true;
        turn.sync_needed = true;
        self.abandon(turn);
        self.raft.gate.close();
        turn.effects.push(Effect::SetAside { group: self.raft.group });
    }
}
