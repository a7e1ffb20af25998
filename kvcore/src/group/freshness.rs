//! Computes an upper bound on a replica's staleness, for stale reads.
//!
//! A replica is fresh as of time t if it has applied everything that was committed before t. The arrival time of a message proves nothing, because the message may have been queued or sent by a deposed leader. Instead, timestamps make a round trip, and each is compared only with the clock that produced it:
//!
//! 1. A heartbeat carries the leader's timestamp, and the response returns it. Once a majority has returned a timestamp, the leadership is confirmed as of that time: no other leader can have committed anything before it.
//! 2. A response also carries the follower's timestamp. Once the leadership is confirmed as of a time after the response arrived, the next heartbeat returns that timestamp, with the leader's last index.
//! 3. When the follower has applied that index, it is fresh as of the returned timestamp.
//!
//! The timestamps travel in heartbeat fields that raft-rs does not use.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::raft_group::RaftGroup;
use crate::configuration::Configuration;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::message::GroupHeartbeat;
use crate::time::Time;

/// Tracks the freshness of this replica and, on a leader, the timestamps of the followers.
#[derive(Debug)]
pub(crate) struct Freshness {
    started: Time,
    /// On a follower: the sender, term and timestamp of the last heartbeat.
    heard: Option<(ReplicaId, Term, Time)>,
    /// A confirmed time, and the index that must be applied before the replica is fresh as of that time.
    proven: Option<(Time, LogIndex)>,
    /// On a leader: the followers' timestamps in `term`.
    followers: BTreeMap<ReplicaId, Follower>,
    term: Term,
}

#[derive(Debug, Default)]
struct Follower {
    /// The latest leader timestamp that the follower has returned.
    returned: Time,
    /// A follower timestamp that awaits confirmation, and its arrival time on the leader's clock.
    asks: Option<(Time, Time)>,
    /// The latest confirmed follower timestamp.
    proven: Time,
}

impl Freshness {
    pub fn new(started: Time) -> Self {
        Self { started, heard: None, proven: None, followers: BTreeMap::new(), term: Term(0) }
    }

    /// Adds timestamps to an outgoing heartbeat or heartbeat response.
    pub fn stamp(&self, message: &mut Message, last_index: u64, now: Time) {
        let to = ReplicaId(message.to);
        match message.get_msg_type() {
            MessageType::MsgHeartbeat => {
                message.index = last_index;
                message.log_term = now.as_nanos();
                message.reject_hint = self.proven_of(to, Term(message.term)).as_nanos();
            }
            MessageType::MsgHeartbeatResponse => {
                let heard = self
                    .heard
                    .filter(|(leader, term, _)| *leader == to && term.get() == message.term);
                message.log_term = heard.map_or(0, |(_, _, time)| time.as_nanos());
                message.reject_hint = now.as_nanos();
            }
            _ => {}
        }
    }

    /// Returns the follower's confirmed timestamp, which the leader of `term` sends back in its heartbeats.
    pub fn proven_of(&self, follower: ReplicaId, term: Term) -> Time {
        let follower = self.followers.get(&follower).filter(|_| self.term == term);
        follower.map_or(Time::ZERO, |follower| follower.proven)
    }

    /// Handles a heartbeat from the leader of the current term.
    fn heartbeat(&mut self, beat: &Beat, now: Time) {
        self.heard = Some((beat.from, beat.term, beat.sent));
        // A timestamp from before this process started may predate a reboot, which makes it meaningless.
        if beat.returned >= self.started && beat.returned <= now {
            self.prove(beat.returned, beat.last);
        }
    }

    /// Records a confirmed time unless an earlier one is still pending. Under continuous writes, the newest index would never be applied before it is replaced.
    fn prove(&mut self, at: Time, last: LogIndex) {
        self.proven.get_or_insert((at, last));
    }

    /// On a term change, discards the followers' timestamps and the pending index. The new leader's log may be shorter, and an idle group would never reach that index.
    fn begin(&mut self, term: Term) {
        if self.term != term {
            self.followers.clear();
            self.proven = None;
            self.term = term;
        }
    }

    /// Handles a follower's heartbeat response on the leader.
    fn answer(&mut self, beat: &Beat, leader: ReplicaId, voters: &Configuration, now: Time) {
        let follower = self.followers.entry(beat.from).or_default();
        follower.returned = follower.returned.max(beat.returned.min(now));
        if follower.asks.is_none() {
            follower.asks = Some((beat.sent, now));
        }
        let led_at = self.led_at(leader, voters, now);
        for follower in self.followers.values_mut() {
            if let Some((time, _)) = follower.asks.take_if(|(_, came)| *came <= led_at) {
                follower.proven = time;
            }
        }
    }

    /// Returns the latest leader timestamp that a majority has returned. A joint configuration needs a majority of both voter sets.
    fn led_at(&self, leader: ReplicaId, configuration: &Configuration, now: Time) -> Time {
        let returned = |id: &ReplicaId| match *id == leader {
            true => now,
            false => self.followers.get(id).map_or(Time::ZERO, |follower| follower.returned),
        };
        // Quadratic but free of allocations: there are few voters and many heartbeats.
        let of = |voters: &[ReplicaId]| {
            let by_majority = |time: &Time| {
                let since = voters.iter().filter(|voter| returned(voter) >= *time);
                since.count() > voters.len() / 2
            };
            voters.iter().map(returned).filter(by_majority).max()
        };
        let now = of(&configuration.voters).unwrap_or(Time::ZERO);
        of(&configuration.voters_outgoing).map_or(now, |outgoing| outgoing.min(now))
    }
}

/// The timestamps in a heartbeat or heartbeat response.
#[derive(Debug)]
pub(crate) struct Beat {
    is_answer: bool,
    from: ReplicaId,
    term: Term,
    /// The sender's timestamp.
    sent: Time,
    /// An earlier timestamp of the receiver, which the sender returns.
    returned: Time,
    /// In a heartbeat: the leader's last log index.
    last: LogIndex,
}

impl Beat {
    /// Extracts the timestamps from a Raft heartbeat or heartbeat response.
    pub fn of(message: &Message) -> Option<Self> {
        let (log_term, hint) =
            (Time::from_nanos(message.log_term), Time::from_nanos(message.reject_hint));
        let (is_answer, sent, returned) = match message.get_msg_type() {
            MessageType::MsgHeartbeat => (false, log_term, hint),
            MessageType::MsgHeartbeatResponse => (true, hint, log_term),
            _ => return None,
        };
        let (from, term) = (ReplicaId(message.from), Term(message.term));
        Some(Self { is_answer, from, term, sent, returned, last: LogIndex(message.index) })
    }

    /// Extracts the timestamps from a coalesced heartbeat.
    pub fn of_heartbeat(heartbeat: &GroupHeartbeat, sent: Time) -> Self {
        let GroupHeartbeat { from, term, commit, returned, .. } = *heartbeat;
        Self { is_answer: false, from, term, sent, returned, last: commit }
    }

    /// Extracts the timestamps from the response to a coalesced heartbeat.
    pub fn of_answer(answer: &GroupHeartbeat, sent: Time) -> Self {
        Self { is_answer: true, ..Self::of_heartbeat(answer, sent) }
    }
}

impl Freshness {
    /// Updates the leader's own freshness. Called on every tick, because a sole voter receives no responses.
    pub fn note_led(&mut self, raft: &RaftGroup, now: Time) {
        if !raft.is_leader() {
            return;
        }
        self.begin(raft.term());
        let led_at = self.led_at(raft.id, &raft.log().record.configuration, now);
        if led_at > Time::ZERO {
            let last = LogIndex(raft.raw.raft.raft_log.last_index());
            self.prove(led_at, last);
        }
    }

    /// Records the timestamps of a heartbeat or response, after the message itself has been handled.
    pub fn note_beat(&mut self, raft: &RaftGroup, beat: &Beat, now: Time) {
        if beat.term != raft.term() {
            return;
        }
        self.begin(beat.term);
        if !beat.is_answer && raft.raw.raft.leader_id == beat.from.get() {
            self.heartbeat(beat, now);
        } else if beat.is_answer && raft.is_leader() {
            let configuration = &raft.raw.store().record.configuration;
            self.answer(beat, raft.id, configuration, now);
        }
    }

    /// Returns whether a confirmed time is waiting for entries to be applied.
    pub fn awaits_entries(&self) -> bool {
        self.proven.is_some()
    }

    /// Publishes the confirmed time to the read gate once its index is applied, unless the replica serves no reads.
    pub fn show_complete(&mut self, raft: &RaftGroup) {
        if raft.is_damaged() || raft.is_set_aside() {
            return;
        }
        let applied = raft.log().progress.applied.index;
        if let Some((at, _)) = self.proven.take_if(|(_, last)| *last <= applied) {
            raft.gate.note_complete(at);
        }
    }
}
