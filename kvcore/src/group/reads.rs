//! Linearizable reads that need a round: a quorum confirms the leader, then the read waits until
//! what was committed at its arrival is applied. A confirmed round also grants the lease.

use std::time::Duration;

use raft::eraftpb::Message;

use super::leadership::{Leadership, promise_in};
use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::event::Reply;
use crate::ids::{LogIndex, Term};
use crate::rejection::Rejection;
use crate::time::Time;

/// Reads of one group.
#[derive(Debug)]
pub(crate) struct Reads<R> {
    /// Reads that arrived after the round under way was sent.
    waiting: Vec<R>,
    /// A renewal of the lease is wanted even without reads.
    renewal_wanted: bool,
    round: Option<Round<R>>,
    /// Reads that are confirmed and wait for an index to be applied.
    confirmed: Vec<(LogIndex, Vec<R>)>,
    rounds: u64,
}

#[derive(Debug)]
struct Round<R> {
    context: Vec<u8>,
    term: Term,
    /// When it was sent; `None` if the configuration changed since, which bars it from granting a
    /// lease.
    sent: Option<Time>,
    /// The shortest promise among the responses so far.
    promised: Duration,
    reads: Vec<R>,
}

impl<R> Default for Reads<R> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            renewal_wanted: false,
            round: None,
            confirmed: Vec::new(),
            rounds: 0,
        }
    }
}

impl<R> Reads<R> {
    /// Takes a linearizable read.
    pub fn submit(&mut self, raft: &RaftGroup, reply: R, turn: &mut Turn<'_, R>) {
        if !raft.is_leader() || !raft.may_serve(turn) {
            let leader = if raft.is_leader() { None } else { raft.leader_node() };
            turn.reply(reply, turn.not_leader(leader));
        } else if self.waiting.len() >= turn.settings.reads_per_group_max {
            turn.reply(reply, Reply::Refused(Rejection::Overloaded));
        } else {
            self.waiting.push(reply);
        }
    }

    /// Readers under the lease ask for it to be renewed.
    pub fn renew_lease(&mut self) {
        self.renewal_wanted = true;
    }

    /// Sends the next round if one is wanted and possible. raft-rs drops a round asked for before
    /// the leader has committed in its own term, so that is awaited; a context is never used twice.
    pub fn start_round(&mut self, raft: &mut RaftGroup, turn: &mut Turn<'_, R>) {
        if raft.is_leader() && !raft.may_serve(turn) {
            self.refuse(raft, turn);
            return;
        }
        let wanted = self.renewal_wanted || !self.waiting.is_empty();
        if let Some(round) = &self.round
            && round.term == raft.term()
        {
            return;
        }
        if let Some(lost) = self.round.take() {
            self.waiting.splice(0..0, lost.reads);
        }
        if !wanted || !raft.is_leader() || !raft.raw.raft.commit_to_current_term() {
            return;
        }
        self.rounds += 1;
        let context = [raft.term().get().to_be_bytes(), self.rounds.to_be_bytes()].concat();
        self.round = Some(Round {
            context: context.clone(),
            term: raft.term(),
            sent: Some(turn.now),
            promised: Duration::MAX,
            reads: std::mem::take(&mut self.waiting),
        });
        self.renewal_wanted = false;
        raft.raw.read_index(context);
    }

    /// The configuration changed: a lease rests on the refusals of a quorum of the configuration
    /// that is in force, so the next round must earn it again.
    pub fn end_lease(&mut self, raft: &RaftGroup) {
        raft.gate.set_lease(Time::ZERO);
        if let Some(round) = &mut self.round {
            round.sent = None;
        }
    }

    /// Notes what a follower has promised, before raft-rs counts its response.
    pub fn note_response(&mut self, message: &Message) {
        if let Some(round) = self.round.as_mut().filter(|round| round.context == message.context)
            && let Some(promised) = promise_in(message)
        {
            round.promised = round.promised.min(promised);
        }
    }

    /// A quorum has confirmed a round.
    pub fn round_confirmed(
        &mut self,
        raft: &RaftGroup,
        leadership: &Leadership<R>,
        context: &[u8],
        index: LogIndex,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(round) = self.round.take_if(|round| round.context == context) else {
            return;
        };
        if let Some(sent) = round.sent
            && round.term == raft.term()
            && raft.is_leader()
            && leadership.may_hold_lease(raft, turn)
        {
            let votes = raft.configuration().is_voter(raft.id);
            assert!(votes || turn.faults.leader_outside_serves(), "who holds a lease has a vote");
            let counted_from = if turn.faults.lease_from_receipt() { turn.now } else { sent };
            raft.gate.set_lease(counted_from + turn.settings.lease(round.promised));
        }
        if !round.reads.is_empty() {
            self.confirmed.push((index, round.reads));
        }
    }

    /// Answers reads whose index is applied. The batch of this turn is written before effects are
    /// carried out, so what was applied in this turn counts.
    pub fn release(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if self.confirmed.is_empty() {
            return;
        }
        let applied = raft.log().progress.applied.index;
        let (ready, later) = std::mem::take(&mut self.confirmed)
            .into_iter()
            .partition(|(index, _)| *index <= applied);
        self.confirmed = later;
        let ready: Vec<(LogIndex, Vec<R>)> = ready;
        for (_, reads) in ready {
            turn.reply_all(reads, &Reply::Readable);
        }
    }

    /// This replica does not lead: reads go elsewhere. Confirmed ones stay, they are decided.
    pub fn refuse(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.renewal_wanted = false;
        let leader = if raft.is_leader() { None } else { raft.leader_node() };
        let elsewhere = turn.not_leader(leader);
        let round = self.round.take().map(|round| round.reads).unwrap_or_default();
        let waiting = std::mem::take(&mut self.waiting);
        turn.reply_all(round.into_iter().chain(waiting), &elsewhere);
    }

    /// The replica ends.
    pub fn abandon(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.refuse(raft, turn);
        let elsewhere = turn.not_leader(None);
        for (_, reads) in std::mem::take(&mut self.confirmed) {
            turn.reply_all(reads, &elsewhere);
        }
    }
}
