//! When a replica may vote, campaign or hold a lease, and how leadership is transferred.
//!
//! A lease rests on a promise. A follower that heard from its leader at time t neither votes nor campaigns before t +
//! `Settings::vote_refusal` as it was at t, by its own clock and regardless of its ticks. A restarted node does not
//! remember t, so it waits one election timeout from its start. Only a request to campaign breaks the promise on purpose, so a leader
//! that has started a transfer has no lease until the term changes.

use raft::CAMPAIGN_TRANSFER;
use std::hash::Hasher;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use xxhash_rust::xxh3::Xxh3;

use super::raft_group::{RANK_MAX, RaftGroup};
use super::turn::Turn;
use crate::event::Reply;
use crate::ids::{ReplicaId, Term};
use crate::rejection::Rejection;
use crate::settings::Settings;
use crate::time::Time;

/// A transfer of leadership under way.
#[derive(Debug)]
struct Transfer<R> {
    since: Time,
    reply: Option<R>,
}

/// What a replica remembers beside raft-rs's own state.
#[derive(Debug)]
pub(crate) struct Leadership<R> {
    rank: u8,
    /// When all promises have ended that were made before the start.
    recovered_at: Time,
    /// When the promises to leaders end; none until one was heard.
    promised_until: Option<Time>,
    led_since: Option<(Term, Time)>,
    transfer: Option<Transfer<R>>,
    /// The term in which a transfer was started: no lease in it.
    no_lease_in: Option<Term>,
    /// The election timeout of a term, in ticks.
    election_ticks: Option<(Term, usize)>,
}

impl<R> Leadership<R> {
    pub fn new(now: Time, rank: u8, settings: &Settings) -> Self {
        Self {
            rank,
            recovered_at: now + settings.election_timeout,
            promised_until: None,
            led_since: None,
            transfer: None,
            no_lease_in: None,
            election_ticks: None,
        }
    }

    pub fn heard_from_leader(&mut self, turn: &Turn<'_, R>) {
        self.promise_until(turn.now + turn.settings.vote_refusal());
    }

    /// The replica neither votes nor campaigns before then.
    pub fn promise_until(&mut self, until: Time) {
        self.promised_until = self.promised_until.max(Some(until));
    }

    /// Tells the leader what is left of the promise, in the response to a round. It counts on the shortest promise
    /// without being told.
    pub fn stamp(&self, message: &mut Message, turn: &Turn<'_, R>) {
        if confirms_round(message) {
            let left = self.promised_until.unwrap_or(Time::ZERO).since(turn.now);
            if left > turn.settings.vote_refusal_min() {
                message.index = u64::try_from(left.as_millis()).unwrap_or(0);
            }
        }
    }

    /// The term that the replica was last seen to lead.
    pub fn term_led(&self) -> Option<Term> {
        self.led_since.map(|(term, _)| term)
    }

    /// The replica leads this term from now on, or none.
    pub fn note_role(&mut self, leads: Option<Term>, now: Time) {
        self.led_since = leads.map(|term| (term, now));
    }

    pub fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    /// Whether the replica has led long enough to judge whether another should.
    pub fn settled(&self, now: Time, settings: &Settings) -> bool {
        self.led_since.is_some_and(|(_, since)| now.since(since) >= settings.vote_refusal())
    }

    /// Whether a promise forbids to vote or campaign now.
    pub fn promised(&self, turn: &Turn<'_, R>) -> bool {
        let just_started =
            !turn.faults.no_vote_refusal_after_restart() && turn.now < self.recovered_at;
        just_started || (!turn.faults.tick_bursts() && self.has_heard_lately(turn))
    }

    /// Whether a leader was heard so lately that it may hold a lease.
    pub fn has_heard_lately(&self, turn: &Turn<'_, R>) -> bool {
        self.promised_until.is_some_and(|until| turn.now < until)
    }

    /// Whether a message asks for what this replica has promised not to do.
    pub fn refuses(&self, message: &Message, turn: &Turn<'_, R>) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                message.context.as_ref() != CAMPAIGN_TRANSFER && self.promised(turn)
            }
            MessageType::MsgTimeoutNow => {
                !turn.faults.no_vote_refusal_after_restart() && self.promised_until.is_none()
            }
            _ => false,
        }
    }
}

impl<R> Leadership<R> {
    /// Takes another place among the owners.
    pub fn set_rank(&mut self, raft: &mut RaftGroup, rank: u8, settings: &Settings) {
        if self.rank != rank {
            self.rank = rank;
            self.election_ticks = None;
            self.pin_election_timeout(raft, settings);
        }
    }

    /// Whether this leader may hold a lease.
    pub fn may_hold_lease(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        raft.may_serve(turn)
            && self.transfer.is_none()
            && (turn.faults.lease_after_aborted_transfer() || self.no_lease_in != Some(raft.term()))
    }

    /// Sets the election timeout that raft-rs drew at random to one that depends on rank, group and
    /// term alone: the owners' ranges are disjoint, so that the first attempt wins, and equal
    /// inputs give equal traces.
    pub fn pin_election_timeout(&mut self, raft: &mut RaftGroup, settings: &Settings) {
        let term = raft.term();
        let known = self.election_ticks.filter(|(of, _)| *of == term);
        let (_, ticks) = known.unwrap_or_else(|| (term, self.draw_election_ticks(raft, settings)));
        self.election_ticks = Some((term, ticks));
        raft.raw.raft.set_randomized_election_timeout(ticks);
    }

    fn draw_election_ticks(&self, raft: &RaftGroup, settings: &Settings) -> usize {
        let mut hasher = Xxh3::new();
        hasher.write_u32(raft.group.get());
        hasher.write_u64(raft.id.get());
        hasher.write_u64(raft.raw.raft.term);
        let spread = usize::try_from(hasher.finish() % settings.election_rank_ticks as u64)
            .expect("smaller than a usize");
        let rank = usize::from(self.rank.min(RANK_MAX));
        settings.election_ticks + rank * settings.election_rank_ticks + spread
    }

    /// Starts to give leadership to another voter.
    pub fn transfer(
        &mut self,
        raft: &mut RaftGroup,
        to: ReplicaId,
        reply: Option<R>,
        turn: &mut Turn<'_, R>,
    ) {
        let refusal = if !raft.is_leader() {
            Some(turn.not_leader(raft.leader_node()))
        } else if to == raft.id {
            Some(Reply::Done)
        } else if self.transfer.is_some()
            || !raft.configuration().is_staying_voter(to)
            || !raft.is_active(to)
        {
            Some(Reply::Refused(Rejection::NotNow))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            turn.reply_all(reply, &refusal);
            return;
        }
        raft.gate.set_lease(Time::ZERO);
        self.no_lease_in = Some(raft.term());
        self.transfer = Some(Transfer { since: turn.now, reply });
        raft.raw.transfer_leader(to.get());
    }

    /// Gives a transfer up that has not succeeded in time, so that proposals go on.
    pub fn end_overdue_transfer(&mut self, raft: &mut RaftGroup, turn: &mut Turn<'_, R>) {
        let overdue = self.transfer.as_ref().is_some_and(|transfer| {
            turn.now.since(transfer.since) >= turn.settings.transfer_timeout()
        });
        if overdue && raft.is_leader() {
            raft.raw.raft.abort_leader_transfer();
            let transfer = self.transfer.take().expect("an overdue one exists");
            turn.reply_all(transfer.reply, &Reply::Refused(Rejection::NotNow));
        }
    }

    pub fn finish_transfer(&mut self, turn: &mut Turn<'_, R>) {
        if let Some(transfer) = self.transfer.take() {
            turn.reply_all(transfer.reply, &Reply::Done);
        }
    }
}

fn confirms_round(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse && !message.context.is_empty()
}

/// For how long the sender of a response to a round has promised not to vote; zero for the shortest promise. It travels
/// in a field that raft-rs does not use.
pub(super) fn promise_in(message: &Message) -> Option<Duration> {
    confirms_round(message).then(|| Duration::from_millis(message.index))
}

/// The best voter to hand leadership to: of the staying ones that `fit`, the one that has most. Of equals each
/// term prefers another: one that gives the leadership away itself is not chosen for ever.
pub(crate) fn successor(raft: &RaftGroup, fit: impl Fn(ReplicaId) -> bool) -> Option<ReplicaId> {
    raft.configuration()
        .voters
        .iter()
        .copied()
        .filter(|&voter| voter != raft.id && raft.is_active(voter) && fit(voter))
        .max_by_key(|voter| {
            let mut hasher = Xxh3::new();
            hasher.write_u64(voter.get());
            hasher.write_u64(raft.raw.raft.term);
            let matched = raft.raw.raft.prs().get(voter.get()).map(|it| it.matched);
            (matched, hasher.finish())
        })
}
