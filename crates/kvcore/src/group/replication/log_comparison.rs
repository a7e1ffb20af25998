//! Detects diverged logs. A replica follows a leader only after it has compared their logs. The
//! comparison is repeated if another leader changes the log in between.
//!
//! A new leader sends its [`LogSummary`] ahead of its first entry, so the comparison does not slow
//! down elections. A replica that lacks the summary drops the leader's messages and requests it.
//!
//! If a replica's log contradicts the log of a leader that has a majority, the replica is set
//! aside: it keeps its data, but takes no part in the group until an operator replaces it. A
//! request to destroy a replica requires the same comparison.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;
use raft::INVALID_ID;
use raft::eraftpb::{Entry, Message, MessageType};

use super::leadership::Leadership;
use crate::configuration::Member;
use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::log_summary::{LogSummary, TERM_RANGES_MAX, TermRange};
use crate::message::PeerMessage;
use crate::time::Time;

/// How many matching leaders are tracked: the current leader, and deposed leaders that have not
/// stepped down yet.
const MATCHED_MAX: usize = 4;
/// How long this replica denies its vote to a replica whose log contradicted its own.
const DISPUTE_DURATION: Duration = Duration::from_secs(10);

/// The results of comparing this replica's log with the logs of its leaders.
#[derive(Debug, Default)]
pub(crate) struct LogMatcher {
    matched: Vec<Match>,
    /// The leader and term whose messages were last accepted.
    followed: Option<(Member, Term)>,
    /// The leaders whose logs contradict this log, and when that was last detected.
    disputed: BTreeMap<ReplicaId, Time>,
    /// The recipient and time of the last request for a log summary.
    last_request: Option<(ReplicaId, Time)>,
    /// The last term whose first entry this replica has marked.
    marked_term: Term,
}

/// A leader whose log did not contradict this log.
#[derive(Debug)]
struct Match {
    leader: Member,
    term: Term,
    /// The state of this log at the comparison.
    compared: LogState,
}

/// The properties of a log whose change can make it contradict a leader's.
#[derive(Debug, PartialEq, Eq)]
struct LogState {
    commit: LogIndex,
    last_term: Term,
}

impl LogState {
    fn of(raft: &RaftGroup) -> Self {
        Self { commit: raft.committed(), last_term: Term(raft.raw.raft.raft_log.last_term()) }
    }
}

impl LogMatcher {
    fn note_match(&mut self, raft: &RaftGroup, leader: Member, term: Term) {
        self.matched.retain(|it| (it.leader, it.term) != (leader, term));
        if self.matched.len() == MATCHED_MAX {
            self.matched.remove(0);
        }
        self.matched.push(Match { leader, term, compared: LogState::of(raft) });
    }

    /// Returns whether a comparison is still valid. After a restore or with cloned disks, a rival
    /// leader can change this log before the compared leader's first message arrives. Raft itself
    /// ignores the leaders of earlier terms.
    fn is_valid(&self, raft: &RaftGroup, matched: &Match) -> bool {
        self.followed == Some((matched.leader, matched.term))
            || matched.term < raft.term()
            || matched.compared == LogState::of(raft)
    }

    fn has_match(&self, raft: &RaftGroup, leader: Member, term: Term) -> bool {
        let mut matched = self.matched.iter();
        matched.any(|it| (it.leader, it.term) == (leader, term) && self.is_valid(raft, it))
    }

    /// Returns whether a leader may overwrite or destroy this log without a comparison.
    fn is_exempt<R>(raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        let is_empty = raft.log().last() == LogIndex(0);
        is_empty || turn.faults.logs_not_compared()
    }

    /// Returns whether this log is known not to contradict the log of a leader on `node`.
    pub fn agrees_with<R>(&self, raft: &RaftGroup, node: NodeId, turn: &Turn<'_, R>) -> bool {
        Self::is_exempt(raft, turn)
            || self.matched.iter().any(|it| it.leader.node == node && self.is_valid(raft, it))
    }

    /// Returns whether a leader's log recently contradicted this log without either replica being
    /// set aside.
    pub fn is_disputed(&self) -> bool {
        !self.disputed.is_empty()
    }

    /// Expires old disputes.
    pub fn tick(&mut self, now: Time) {
        self.disputed.retain(|_, at| now.since(*at) < DISPUTE_DURATION);
    }

    /// Returns whether a message may be stepped into raft-rs. If the sender is a leader whose log
    /// has not been compared yet, requests its log summary.
    pub fn admits<R>(
        &mut self,
        raft: &RaftGroup,
        from: NodeId,
        message: &Message,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        let sender = ReplicaId(message.from);
        let term = Term(message.term);
        let leader = Member { replica: sender, node: from };
        let is_empty = raft.log().last() == LogIndex(0);

        match message.get_msg_type() {
            _ if raft.is_set_aside() => false,
            // An empty replica does not vote, because it may have replaced a replica that
            // acknowledged entries.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                !is_empty && !self.disputed.contains_key(&sender)
            }
            MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow => self.admits_leader(raft, leader, term, turn),
            _ => true,
        }
    }

    fn admits_leader<R>(
        &mut self,
        raft: &RaftGroup,
        leader: Member,
        term: Term,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        if !self.has_match(raft, leader, term) {
            if !Self::is_exempt(raft, turn) {
                self.request_log_summary(raft, leader, turn);
                return false;
            }
            self.note_match(raft, leader, term);
        }

        if term >= raft.term() {
            self.followed = Some((leader, term));
        }
        true
    }

    fn request_log_summary<R>(&mut self, raft: &RaftGroup, leader: Member, turn: &mut Turn<'_, R>) {
        let is_recent = |(of, at)| of == leader.replica && turn.now.since(at) < turn.settings.tick;
        if !self.last_request.is_some_and(is_recent) {
            self.last_request = Some((leader.replica, turn.now));
            let message = PeerMessage::LogSummaryRequest { group: raft.group, from: raft.id };
            turn.effects.push(Effect::Send { to: leader.node, message });
        }
    }

    /// Marks a new leader's first entry with its incarnation, and sends the log summary to the
    /// other members. Must run before raft-rs returns that entry in a `Ready`.
    pub fn mark_term_start<R>(&mut self, raft: &mut RaftGroup, turn: &mut Turn<'_, R>) {
        let term = raft.term();
        if !raft.is_leader() || self.marked_term == term {
            return;
        }
        self.marked_term = term;
        let inner = &mut raft.raw.raft;
        let unstable =
            inner.r.raft_log.unstable.entries.iter_mut().find(|it| it.term == term.get());
        let Some(first) = unstable else { return };
        let index = first.index;
        let context = TermRange::context(turn.incarnation.id);
        first.context = context.clone();
        let sent = inner.msgs.iter_mut().flat_map(|message| message.mut_entries().iter_mut());
        for entry in sent.filter(|entry| entry.index == index && entry.term == term.get()) {
            entry.context = context.clone();
        }
        // A sole voter becomes leader before its term is durable, so it sends nothing yet. Its
        // learners request the summary later.
        if raft.log().progress.term == term {
            for member in raft.configuration().members.iter().filter(|it| it.replica != raft.id) {
                self.send_log_summary(raft, member.node, member.replica, turn);
            }
        }
    }

    /// Responds to a request for this leader's log summary. The leader's vote must be durable.
    pub fn log_summary_requested<R>(
        &self,
        raft: &RaftGroup,
        from: NodeId,
        replica: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) {
        let is_marked = self.marked_term == raft.term();
        if !raft.is_leader() || !is_marked || !raft.may_send_as(from, replica) {
            return;
        }
        self.send_log_summary(raft, from, replica, turn);
    }

    fn send_log_summary<R>(
        &self,
        raft: &RaftGroup,
        node: NodeId,
        to: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) {
        let group = raft.group;
        let from = raft.id;
        let log_summary = log_summary(raft);
        let message = PeerMessage::LogSummary { group, from, to, log_summary };
        turn.effects.push(Effect::Send { to: node, message });
    }

    /// Compares this log with a leader's. Returns whether this replica must be set aside.
    pub fn log_summary_arrived<R>(
        &mut self,
        raft: &RaftGroup,
        leadership: &Leadership<R>,
        leader: Member,
        leader_summary: &LogSummary,
        turn: &Turn<'_, R>,
    ) -> bool {
        let is_known = self.has_match(raft, leader, leader_summary.term);
        // While a snapshot waits to be installed, the local summary still describes the log that it
        // replaces.
        if is_known || raft.is_set_aside() || raft.raw.raft.snap().is_some() {
            return false;
        }

        if turn.faults.logs_not_compared() || !log_summary(raft).contradicts(leader_summary) {
            self.note_match(raft, leader, leader_summary.term);
            self.disputed.remove(&leader.replica);
            return false;
        }

        self.matched.retain(|it| (it.leader, it.term) != (leader, leader_summary.term));

        // A leader without a majority may be the replica that has diverged.
        let has_leader = raft.is_established_leader() || leadership.has_recent_leader(turn);
        if leader_summary.has_authority() && !has_leader {
            self.disputed.clear();
            return true;
        }

        if raft.configuration().contains(leader.replica) {
            self.disputed.insert(leader.replica, turn.now);
        }
        false
    }

    /// Discards the comparisons with a node after a new process of that node was admitted, because
    /// the process may have a different log.
    pub fn peer_replaced(&mut self, raft: &mut RaftGroup, node: NodeId) {
        self.matched.retain(|it| it.leader.node != node);
        self.followed.take_if(|(leader, _)| leader.node == node);
        if raft.leader_node() == Some(node) && !raft.is_leader() {
            raft.raw.raft.leader_id = INVALID_ID;
        }
    }
}

/// Returns the summary of this log, including raft-rs's unstable entries.
fn log_summary(raft: &RaftGroup) -> LogSummary {
    let log = raft.log();
    let raft_log = &raft.raw.raft.raft_log;
    let record = &log.record;
    let unstable = &raft_log.unstable;
    let known_from =
        record.term_ranges.first().map_or(log.progress.applied.index.next(), |it| it.first);
    let unmarked = std::iter::once(&record.truncated).chain(&record.terms);
    let unmarked = unmarked.filter(|run| run.index > LogIndex(0) && run.index < known_from);
    let unmarked = unmarked.map(|run| TermRange { first: run.index, term: run.term, mark: 0 });
    let stable = log.unapplied_entries().take_while(|entry| entry.index < unstable.offset);
    let unapplied = stable.chain(&unstable.entries).map(TermRange::starting_at);
    let mut term_ranges: Vec<TermRange> =
        unmarked.chain(record.term_ranges.iter().copied()).chain(unapplied).collect();
    term_ranges.dedup_by_key(|term_range| term_range.term);
    LogSummary {
        term: raft.term(),
        term_ranges,
        commit: raft.committed(),
        last: LogIndex(raft_log.last_index()),
    }
}

/// Records the term range that an entry starts, if any. Must run before the applied index advances
/// to the entry.
pub(crate) fn note_term_range(raft: &mut RaftGroup, entry: &Entry) {
    let log = raft.raw.mut_store();
    let term_range = TermRange::starting_at(entry);
    let term_ranges = &mut log.record.term_ranges;
    if term_range.term == log.progress.applied.term
        || (term_range.mark == 0 && term_ranges.is_empty())
    {
        return;
    }
    term_ranges.push(term_range);
    term_ranges.drain(..term_ranges.len().saturating_sub(TERM_RANGES_MAX));
    raft.record_dirty = true;
}
