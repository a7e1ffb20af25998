//! Linearizable reads through ReadIndex rounds.
//!
//! In a round, a quorum confirms the leader. Each read then waits until everything that was
//! committed when it arrived is applied. If the cluster has enabled leases, a confirmed round
//! also grants one, under which reads need no round. At most one round is in flight.
//!
//! Most reads are [confirmed outside the core](crate::transaction::serve::begin_read) instead.

use std::time::Duration;

use raft::eraftpb::Message;

use crate::event::Reply;
use crate::group::raft_group::RaftGroup;
use crate::group::replication::leadership::{Leadership, promise_in};
use crate::group::turn::Turn;
use crate::ids::{LogIndex, Term};
use crate::overload::Overload;
use crate::rejection::Rejection;
use crate::time::Time;

/// The pending reads of one group.
#[derive(Debug)]
pub(crate) struct Reads<R> {
    /// The reads that arrived after the round in flight was sent.
    waiting: Vec<R>,
    /// Whether to start a round to renew the lease, even if no read is waiting.
    renewal_wanted: bool,
    round: Option<Round<R>>,
    /// Confirmed reads, with the index that must be applied before they are served.
    confirmed: Vec<(LogIndex, Vec<R>)>,
    rounds: u64,
    awaits_time: bool,
}

#[derive(Debug)]
struct Round<R> {
    context: Vec<u8>,
    term: Term,
    /// When the round was sent. `None` if the configuration has changed since, in which case the
    /// round grants no lease.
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
            awaits_time: false,
        }
    }
}

impl<R> Reads<R> {
    /// Queues a linearizable read, or rejects it.
    pub fn submit(&mut self, raft: &RaftGroup, reply: R, turn: &mut Turn<'_, R>) {
        if !raft.is_leader() || !raft.may_serve(turn) {
            let leader = if raft.is_leader() { None } else { raft.leader_node() };
            turn.reply(reply, turn.not_leader(leader));
        } else if self.waiting.len() >= turn.settings.reads_per_group_max {
            turn.reply(reply, Reply::Rejected(Rejection::Overloaded(Overload::PartitionQueue)));
        } else {
            self.waiting.push(reply);
        }
    }

    /// Returns whether reads wait for this node to learn the cluster's time.
    pub fn awaits_time(&self) -> bool {
        self.awaits_time && !self.waiting.is_empty()
    }

    /// Requests a round that renews the lease.
    pub fn renew_lease(&mut self) {
        self.renewal_wanted = true;
    }

    /// Starts the next round if one is needed and none is in flight.
    ///
    /// Waits until the leader has committed an entry of its own term, because raft-rs drops earlier
    /// ReadIndex requests. A context is never reused.
    pub fn start_round(&mut self, raft: &mut RaftGroup, turn: &mut Turn<'_, R>) {
        if raft.is_leader() && !raft.may_serve(turn) {
            self.reject(raft, turn);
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
        self.awaits_time = raft.cannot_judge_expiry(turn);
        if self.awaits_time {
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

    /// Revokes the lease after a configuration change. A lease needs promises from a quorum of the
    /// current configuration, so only a new round can grant it again.
    pub fn end_lease(&mut self, raft: &RaftGroup) {
        raft.gate.set_lease(Time::ZERO);
        if let Some(round) = &mut self.round {
            round.sent = None;
        }
    }

    /// Records a follower's promise. Must run before raft-rs counts the response.
    pub fn note_response(&mut self, message: &Message) {
        if let Some(round) = self.round.as_mut().filter(|round| round.context == message.context)
            && let Some(promised) = promise_in(message)
        {
            round.promised = round.promised.min(promised);
        }
    }

    /// Handles a round that a quorum has confirmed: grants the lease, and queues the reads until
    /// `index` is applied.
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
        if !turn.view.as_ref().is_some_and(|view| view.settings.read_leases) {
            raft.gate.set_lease(Time::ZERO);
        } else if let Some(sent) = round.sent
            && round.term == raft.term()
            && raft.is_leader()
            && leadership.may_hold_lease(raft, turn)
        {
            let votes = raft.configuration().is_voter(raft.id);
            assert!(votes || turn.faults.leader_outside_serves(), "only a voter holds a lease");
            let counted_from = if turn.faults.lease_from_receipt() { turn.now } else { sent };
            raft.gate.set_lease(counted_from + turn.settings.lease(round.promised));
        }
        if !round.reads.is_empty() {
            self.confirmed.push((index, round.reads));
        }
    }

    /// Responds to the reads whose index is applied. Entries applied in this turn count, because
    /// the turn's batch is written before its effects are executed.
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

    /// Responds with `NotLeader` to all unconfirmed reads. Confirmed reads stay valid after a
    /// leader change, so they are kept.
    pub fn reject(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.renewal_wanted = false;
        let leader = if raft.is_leader() { None } else { raft.leader_node() };
        let not_leader = turn.not_leader(leader);
        let round = self.round.take().map(|round| round.reads).unwrap_or_default();
        let waiting = std::mem::take(&mut self.waiting);
        turn.reply_all(round.into_iter().chain(waiting), &not_leader);
    }

    /// Responds with `NotLeader` to all reads, because the replica is stopping.
    pub fn abandon(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.reject(raft, turn);
        let not_leader = turn.not_leader(None);
        for (_, reads) in std::mem::take(&mut self.confirmed) {
            turn.reply_all(reads, &not_leader);
        }
    }
}
