//! How old the state of a replica may be at the most, so that stale reads can tell.
//!
//! A replica is as new as the last moment of which is proven that all that was committed before it is applied
//! here. What arrives proves nothing by the time of its arrival: it may have waited in a queue, or come from a
//! leader that is none any more. So times go round, each read on one clock alone:
//!
//! 1. A heartbeat carries the leader's time, and its answer returns that. What a majority has returned is a moment
//!    at which the leader was one: nobody else can have committed anything before it.
//! 2. An answer carries the follower's time. Once a moment after its arrival is proven, the next heartbeat returns
//!    it, with the last index of the leader's log.
//! 3. A follower that has applied that index has all that was committed before its own time that came back.
//!
//! The times travel in fields of heartbeats that raft-rs does not use.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::raft_group::RaftGroup;
use crate::configuration::Configuration;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::message::GroupHeartbeat;
use crate::time::Time;

/// What a replica knows of its own age, and as a leader of that of others.
#[derive(Debug)]
pub(crate) struct Freshness {
    started: Time,
    /// As a follower: the leader's time in its last heartbeat, with the leader and its term.
    heard: Option<(ReplicaId, Term, Time)>,
    /// A moment and the last index at it, until that is applied.
    proven: Option<(Time, LogIndex)>,
    /// As a leader: what the others have answered in this term.
    followers: BTreeMap<ReplicaId, Follower>,
    term: Term,
}

#[derive(Debug, Default)]
struct Follower {
    /// The last time of the leader's that it has returned.
    returned: Time,
    /// A time of its own, and when that came here.
    asks: Option<(Time, Time)>,
    /// A time of its own that is proven.
    proven: Time,
}

impl Freshness {
    pub fn new(started: Time) -> Self {
        Self { started, heard: None, proven: None, followers: BTreeMap::new(), term: Term(0) }
    }

    /// Puts times into a heartbeat or its answer.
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

    /// The time of a follower's own that is proven, for the leader of this term to return.
    pub fn proven_of(&self, follower: ReplicaId, term: Term) -> Time {
        let follower = self.followers.get(&follower).filter(|_| self.term == term);
        follower.map_or(Time::ZERO, |follower| follower.proven)
    }

    /// A heartbeat of the leader of this term.
    fn heartbeat(&mut self, beat: &Beat, now: Time) {
        self.heard = Some((beat.from, beat.term, beat.sent));
        // A time from before this process started may be from before the machine did, and mean nothing.
        if beat.returned >= self.started && beat.returned <= now {
            self.prove(beat.returned, beat.last);
        }
    }

    /// What is proven first is kept until it is applied: while writes go on, the newest never is.
    fn prove(&mut self, at: Time, last: LogIndex) {
        self.proven.get_or_insert((at, last));
    }

    /// Forgets what followers answered to the leader of another term, and that leader's last index: the log may be
    /// shorter now, and an idle group would never get there.
    fn begin(&mut self, term: Term) {
        if self.term != term {
            self.followers.clear();
            self.proven = None;
            self.term = term;
        }
    }

    /// A follower's answer to this leader.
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

    /// The last moment that a majority has returned; of both sets of voters while they change.
    fn led_at(&self, leader: ReplicaId, configuration: &Configuration, now: Time) -> Time {
        let returned = |id: &ReplicaId| match *id == leader {
            true => now,
            false => self.followers.get(id).map_or(Time::ZERO, |follower| follower.returned),
        };
        // There are few voters and many heartbeats: this needs no memory.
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

/// What a heartbeat or its answer says of times.
#[derive(Debug)]
pub(crate) struct Beat {
    is_answer: bool,
    from: ReplicaId,
    term: Term,
    /// The sender's time.
    sent: Time,
    /// The receiver's own, which the sender returns.
    returned: Time,
    /// In a heartbeat: the last index of the leader's log.
    last: LogIndex,
}

impl Beat {
    /// The times in a message, if it carries any.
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

    /// The times in a heartbeat that raft-rs does not see.
    pub fn of_heartbeat(heartbeat: &GroupHeartbeat, sent: Time) -> Self {
        let GroupHeartbeat { from, term, commit, returned, .. } = *heartbeat;
        Self { is_answer: false, from, term, sent, returned, last: commit }
    }

    /// The times in the answer to one.
    pub fn of_answer(answer: &GroupHeartbeat, sent: Time) -> Self {
        Self { is_answer: true, ..Self::of_heartbeat(answer, sent) }
    }
}

impl Freshness {
    /// What this replica knows as a leader of its own age; at every tick, since a sole voter hears nobody.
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

    /// Takes the times of a message that raft-rs has taken.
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

    /// Whether readers learn how new their state is once more is applied.
    pub fn awaits_entries(&self) -> bool {
        self.proven.is_some()
    }

    /// Tells readers how new the state that they see now is, if they may see any.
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
