//! Computes an upper bound on a replica's staleness, for stale reads.
//!
//! A replica is fresh as of time t if it has applied everything that was committed before t. The
//! arrival time of a message proves nothing, because the message may have been queued or sent by a
//! deposed leader. Instead, timestamps make a round trip, and each is compared only with the clock
//! that produced it:
//!
//! 1. A heartbeat carries the leader's timestamp, and the response returns it. Once a majority has
//!    returned a timestamp, the leadership is confirmed as of that time: no other leader can have
//!    committed anything before it.
//! 2. A response also carries the follower's timestamp. Once the leadership is confirmed as of a
//!    time after the response arrived, the next heartbeat returns that timestamp, with the leader's
//!    last index.
//! 3. When the follower has applied that index, it is fresh as of the returned timestamp.
//!
//! The timestamps travel in heartbeat fields that raft-rs does not use.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use crate::configuration::Configuration;
use crate::group::raft_group::RaftGroup;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::message::GroupHeartbeat;
use crate::time::Time;

/// Tracks the freshness of this replica and, on a leader, the timestamps of the followers.
#[derive(Debug)]
pub(crate) struct Freshness {
    started: Time,
    /// On a follower: the sender, term and timestamp of the last heartbeat.
    last_heartbeat: Option<(ReplicaId, Term, Time)>,
    /// A confirmed time, and the index that must be applied before the replica is fresh as of that
    /// time.
    confirmed: Option<(Time, LogIndex)>,
    /// On a leader: the followers' timestamps in `term`.
    followers: BTreeMap<ReplicaId, Follower>,
    term: Term,
}

#[derive(Debug, Default)]
struct Follower {
    /// The latest leader timestamp that the follower has returned.
    returned: Time,
    /// A follower timestamp that awaits confirmation, and its arrival time on the leader's clock.
    pending: Option<(Time, Time)>,
    /// The latest confirmed follower timestamp.
    confirmed: Time,
}

impl Freshness {
    pub fn new(started: Time) -> Self {
        Self {
            started,
            last_heartbeat: None,
            confirmed: None,
            followers: BTreeMap::new(),
            term: Term(0),
        }
    }

    /// Adds timestamps to an outgoing heartbeat or heartbeat response.
    pub fn attach_times(&self, message: &mut Message, last_index: u64, now: Time) {
        let to = ReplicaId(message.to);
        match message.get_msg_type() {
            MessageType::MsgHeartbeat => {
                message.index = last_index;
                message.log_term = now.as_nanos();
                message.reject_hint = self.confirmed_time_of(to, Term(message.term)).as_nanos();
            }
            MessageType::MsgHeartbeatResponse => {
                let last_heartbeat = self
                    .last_heartbeat
                    .filter(|(leader, term, _)| *leader == to && term.get() == message.term);
                message.log_term = last_heartbeat.map_or(0, |(_, _, time)| time.as_nanos());
                message.reject_hint = now.as_nanos();
            }
            _ => {}
        }
    }

    /// Returns the follower's confirmed timestamp, which the leader of `term` sends back in its
    /// heartbeats.
    pub fn confirmed_time_of(&self, follower: ReplicaId, term: Term) -> Time {
        let follower = self.followers.get(&follower).filter(|_| self.term == term);
        follower.map_or(Time::ZERO, |follower| follower.confirmed)
    }

    /// Handles a heartbeat from the leader of the current term.
    fn on_heartbeat(&mut self, times: &HeartbeatTimes, now: Time) {
        self.last_heartbeat = Some((times.from, times.term, times.sent));
        // A timestamp from before this process started may predate a reboot, which makes it
        // meaningless.
        if times.returned >= self.started && times.returned <= now {
            self.confirm(times.returned, times.last);
        }
    }

    /// Records a confirmed time unless an earlier one is still pending. Under continuous writes,
    /// the newest index would never be applied before it is replaced.
    fn confirm(&mut self, at: Time, last: LogIndex) {
        self.confirmed.get_or_insert((at, last));
    }

    /// On a term change, discards the followers' timestamps and the pending index. The new leader's
    /// log may be shorter, and an idle group would never reach that index.
    fn begin_term(&mut self, term: Term) {
        if self.term != term {
            self.followers.clear();
            self.confirmed = None;
            self.term = term;
        }
    }

    /// Handles a follower's heartbeat response on the leader.
    fn on_response(
        &mut self,
        times: &HeartbeatTimes,
        leader: ReplicaId,
        voters: &Configuration,
        now: Time,
    ) {
        let follower = self.followers.entry(times.from).or_default();
        follower.returned = follower.returned.max(times.returned.min(now));
        if follower.pending.is_none() {
            follower.pending = Some((times.sent, now));
        }
        let quorum_time = self.quorum_time(leader, voters, now);
        for follower in self.followers.values_mut() {
            if let Some((time, _)) =
                follower.pending.take_if(|(_, arrived)| *arrived <= quorum_time)
            {
                follower.confirmed = time;
            }
        }
    }

    /// Returns the latest leader timestamp that a majority has returned. A joint configuration
    /// needs a majority of both voter sets.
    fn quorum_time(&self, leader: ReplicaId, configuration: &Configuration, now: Time) -> Time {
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
pub(crate) struct HeartbeatTimes {
    is_response: bool,
    from: ReplicaId,
    term: Term,
    /// The sender's timestamp.
    sent: Time,
    /// An earlier timestamp of the receiver, which the sender returns.
    returned: Time,
    /// In a heartbeat: the leader's last log index.
    last: LogIndex,
}

impl HeartbeatTimes {
    /// Extracts the timestamps from a Raft heartbeat or heartbeat response.
    pub fn of(message: &Message) -> Option<Self> {
        let log_term = Time::from_nanos(message.log_term);
        let hint = Time::from_nanos(message.reject_hint);
        let (is_response, sent, returned) = match message.get_msg_type() {
            MessageType::MsgHeartbeat => (false, log_term, hint),
            MessageType::MsgHeartbeatResponse => (true, hint, log_term),
            _ => return None,
        };
        let from = ReplicaId(message.from);
        let term = Term(message.term);
        Some(Self { is_response, from, term, sent, returned, last: LogIndex(message.index) })
    }

    /// Extracts the timestamps from a coalesced heartbeat.
    pub fn of_heartbeat(heartbeat: &GroupHeartbeat, sent: Time) -> Self {
        let GroupHeartbeat { from, term, commit, echoed, .. } = *heartbeat;
        Self { is_response: false, from, term, sent, returned: echoed, last: commit }
    }

    /// Extracts the timestamps from the response to a coalesced heartbeat.
    pub fn of_response(response: &GroupHeartbeat, sent: Time) -> Self {
        Self { is_response: true, ..Self::of_heartbeat(response, sent) }
    }
}

impl Freshness {
    /// Updates the leader's own freshness. Called on every tick, because a sole voter receives no
    /// responses.
    pub fn note_leadership(&mut self, raft: &RaftGroup, now: Time) {
        if !raft.is_leader() {
            return;
        }
        self.begin_term(raft.term());
        let quorum_time = self.quorum_time(raft.id, &raft.log().record.configuration, now);
        if quorum_time > Time::ZERO {
            let last = LogIndex(raft.raw.raft.raft_log.last_index());
            self.confirm(quorum_time, last);
        }
    }

    /// Records the timestamps of a heartbeat or response, after the message itself has been
    /// handled.
    pub fn note_times(&mut self, raft: &RaftGroup, times: &HeartbeatTimes, now: Time) {
        if times.term != raft.term() {
            return;
        }
        self.begin_term(times.term);
        if !times.is_response && raft.raw.raft.leader_id == times.from.get() {
            self.on_heartbeat(times, now);
        } else if times.is_response && raft.is_leader() {
            let configuration = &raft.raw.store().record.configuration;
            self.on_response(times, raft.id, configuration, now);
        }
    }

    /// Returns whether a confirmed time is waiting for entries to be applied.
    pub fn awaits_entries(&self) -> bool {
        self.confirmed.is_some()
    }

    /// Publishes the confirmed time to the read gate once its index is applied, unless the replica
    /// serves no reads.
    pub fn publish(&mut self, raft: &RaftGroup) {
        if raft.is_damaged() || raft.is_set_aside() {
            return;
        }
        let applied = raft.log().progress.applied.index;
        if let Some((at, _)) = self.confirmed.take_if(|(_, last)| *last <= applied) {
            raft.gate.note_complete(at);
        }
    }
}
