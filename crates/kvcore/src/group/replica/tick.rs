//! Ticks, periodic tasks and coalesced heartbeats.
//!
//! A node has thousands of groups, and few of them have work at any given tick. The node runs the
//! periodic tasks of dirty replicas on every tick, and of the other replicas less often.

use placement::NodeId;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_INDEX, ProgressState, StateRole};

use super::Replica;
use crate::group::read::freshness::HeartbeatTimes;
use crate::group::turn::{HeartbeatsDue, Turn};
use crate::message::GroupHeartbeat;
use crate::time::Time;

impl<R> Replica<R> {
    /// Returns whether the replica has had any activity since `run_periodic_tasks` last ran.
    pub fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Schedules `run_periodic_tasks` for the next tick.
    pub fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Advances the replica by one Raft tick.
    pub fn tick(&mut self, turn: &mut Turn<'_, R>) {
        self.is_dirty |= self.process_completed_syncs(turn);
        self.proposer.proposals.expire(&self.raft, turn);
        if !self.proposer.lock_queue.is_empty() {
            self.proposer.release_unblocked(&self.raft, turn);
            self.is_dirty = true;
        }

        // The election timer pauses while this replica's own vote is waiting for a sync.
        if self.raft.is_set_aside() || (self.vote_sync.is_some() && !self.raft.is_leader()) {
            return;
        }
        if self.tick_coalesced(turn) {
            self.freshness.note_leadership(&self.raft, turn.now);
            self.freshness.publish(&self.raft);
            return;
        }

        // raft-rs randomizes the timeout again when a leader loses its quorum or a replica
        // campaigns.
        self.leadership.pin_election_timeout(&mut self.raft, turn.settings);
        let inner = &mut self.raft.raw.raft;
        let would_campaign = inner.state != StateRole::Leader
            && inner.election_elapsed + 1 >= inner.randomized_election_timeout();
        if inner.state == StateRole::Follower && !would_campaign {
            // Fast path: raft-rs's tick would do only this.
            inner.election_elapsed += 1;
            return;
        }

        self.is_dirty = true;
        if would_campaign && (self.leadership.has_promised(turn) || !self.raft.is_log_durable()) {
            return;
        }

        self.raft.raw.tick();
        if turn.heartbeats_due == HeartbeatsDue::All {
            self.raft.raw.ping();
        }
        self.freshness.note_leadership(&self.raft, turn.now);
    }

    /// Runs all periodic work other than the Raft tick. Returns whether the group needs to be
    /// driven.
    pub fn run_periodic_tasks(&mut self, turn: &mut Turn<'_, R>) -> bool {
        self.process_completed_syncs(turn);
        self.repair(turn);
        self.leadership.end_overdue_transfer(&mut self.raft, turn);
        self.log_matcher.tick(turn.now);
        self.incoming.tick(&self.raft, turn);
        self.transfers.tick(&mut self.raft, &mut self.offers, turn);
        let wanted = self.transfers.snapshots_in_use(turn.now, turn.settings);
        self.offers.tick(&mut self.raft, &wanted, turn);
        self.verifier.tick(&self.raft, &mut self.proposer, turn);
        self.verifier.request_comparison(&self.raft, turn);
        self.proposer.propose_truncation(&self.raft, &mut self.transfers, turn);
        self.proposer.propose_time(&self.raft, turn);
        self.retention.tick(&self.raft, &mut self.proposer, turn);
        self.raft.publish_clock(turn);
        self.is_dirty = self.wants_turn();
        self.is_dirty
    }

    /// Returns whether this replica leads and its heartbeats would only assert its leadership: all
    /// entries are committed and replicated, and no read or transfer is pending.
    pub(super) fn can_coalesce_heartbeats(&self, turn: &Turn<'_, R>) -> bool {
        let inner = &self.raft.raw.raft;
        let last = inner.raft_log.last_index();
        inner.state == StateRole::Leader
            && !turn.is_disk_hung
            && inner.raft_log.committed == last
            && inner.lead_transferee.is_none()
            && inner.read_only.pending_read_count() == 0
            && inner.prs().iter().all(|(id, progress)| {
                *id == inner.id
                    || (progress.state == ProgressState::Replicate
                        && progress.matched == last
                        && progress.pending_request_snapshot == INVALID_INDEX)
            })
    }

    /// Ticks a leader without raft-rs, and queues coalesced heartbeats. Returns `false` if raft-rs
    /// must handle the tick instead.
    pub fn tick_coalesced(&mut self, turn: &mut Turn<'_, R>) -> bool {
        let is_due = turn.is_heartbeat_tick() || !self.is_coalescing;
        if (self.is_dirty || is_due) && !self.can_coalesce_heartbeats(turn) {
            if std::mem::take(&mut self.is_coalescing) {
                // Send a heartbeat now, because raft-rs has not counted the ticks since the last
                // one.
                self.raft.raw.ping();
            }
            return false;
        }
        let inner = &mut self.raft.raw.raft;
        inner.election_elapsed += 1;
        if inner.election_elapsed >= inner.election_timeout() {
            inner.election_elapsed = 0;
            let mut check = Message { from: inner.id, ..Message::default() };
            check.set_msg_type(MessageType::MsgCheckQuorum);
            inner.step(check).expect("a leader checks its quorum");
            if inner.state != StateRole::Leader {
                self.is_dirty = true;
                return true;
            }
        }
        self.is_coalescing = true;
        self.note_quiet_tick();
        if is_due {
            self.heartbeats().for_each(|(to, heartbeat)| turn.heartbeats.add(to, heartbeat));
        }
        true
    }

    /// Returns this leader's coalesced heartbeats, one per other member.
    pub fn heartbeats(&self) -> impl Iterator<Item = (NodeId, GroupHeartbeat)> {
        let group = self.raft.group;
        let from = self.raft.id;
        let term = self.raft.term();
        let commit = self.raft.committed();
        let others = self.raft.configuration().members.iter().filter(move |it| it.replica != from);
        others.map(move |member| {
            let to = member.replica;
            let echoed = self.freshness.confirmed_time_of(to, term);
            (member.node, GroupHeartbeat { group, from, to, term, commit, echoed })
        })
    }

    /// Returns whether a heartbeat is from this follower's current leader, and the response can be
    /// sent immediately.
    fn is_expected_heartbeat(&self, heartbeat: &GroupHeartbeat) -> bool {
        let inner = &self.raft.raw.raft;
        heartbeat.to == self.raft.id
            && inner.state == StateRole::Follower
            && inner.term == heartbeat.term.get()
            && inner.leader_id == heartbeat.from.get()
            && inner.pending_request_snapshot == INVALID_INDEX
            && self.held.is_empty()
            && !self.raft.is_log_in_doubt()
    }

    /// Adopts a heartbeat's commit index if it commits the last local entry and that entry is from
    /// the leader's term. Returns whether the commit index advanced. When writes are rare,
    /// followers learn of every commit this way.
    pub fn learn_commit(&mut self, heartbeat: &GroupHeartbeat) -> bool {
        let log = &self.raft.raw.raft.raft_log;
        let commit = heartbeat.commit.get();
        let is_new_commit = log.committed < commit
            && log.last_index() == commit
            && log.last_term() == heartbeat.term.get()
            && self.is_expected_heartbeat(heartbeat);
        if is_new_commit {
            self.raft.raw.raft.raft_log.commit_to(commit);
        }
        is_new_commit
    }

    /// Handles a coalesced heartbeat and returns the response, or `None` if raft-rs must handle the
    /// heartbeat.
    pub fn step_heartbeat(
        &mut self,
        heartbeat: &GroupHeartbeat,
        sent: Time,
        turn: &Turn<'_, R>,
    ) -> Option<GroupHeartbeat> {
        if !self.is_expected_heartbeat(heartbeat) || self.raft.committed() != heartbeat.commit {
            return None;
        }
        self.raft.raw.raft.election_elapsed = 0;
        self.leadership.note_leader_contact(turn);
        self.freshness.note_times(
            &self.raft,
            &HeartbeatTimes::of_heartbeat(heartbeat, sent),
            turn.now,
        );
        self.freshness.publish(&self.raft);
        let to = heartbeat.from;
        let from = self.raft.id;
        Some(GroupHeartbeat { from, to, echoed: sent, ..*heartbeat })
    }

    /// Handles the response to a coalesced heartbeat. Returns `false` if raft-rs must handle the
    /// response.
    pub fn step_heartbeat_response(
        &mut self,
        response: &GroupHeartbeat,
        sent: Time,
        turn: &Turn<'_, R>,
    ) -> bool {
        let inner = &mut self.raft.raw.raft;
        let last = inner.raft_log.last_index();
        let is_expected = response.to == self.raft.id
            && inner.state == StateRole::Leader
            && inner.term == response.term.get();
        let progress = inner.mut_prs().get_mut(response.from.get()).filter(|progress| {
            is_expected
                && progress.state == ProgressState::Replicate
                && progress.matched == last
                && progress.pending_request_snapshot == INVALID_INDEX
                && !progress.ins.full()
        });
        let Some(progress) = progress else { return false };

        progress.update_committed(response.commit.get());
        progress.recent_active = true;
        progress.resume();

        self.raft.note_alive(response.from, turn);
        self.freshness.note_times(
            &self.raft,
            &HeartbeatTimes::of_response(response, sent),
            turn.now,
        );
        true
    }
}
