//! A replica follows a leader only after it has compared their logs, once for each term and process.
//!
//! A new leader sends its [`Outline`] ahead of its first entry, so an election takes no longer. A replica that lacks
//! the outline drops the leader's messages and asks for it. A replica whose log contradicts that of a leader with a
//! majority is set aside: it keeps its data, and takes part in nothing until an operator replaces it. An order to
//! destroy a replica needs the same comparison.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;
use raft::INVALID_ID;
use raft::eraftpb::{Entry, Message, MessageType};

use super::leadership::Leadership;
use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::configuration::Member;
use crate::event::Effect;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::level::Level;
use crate::message::PeerMessage;
use crate::outline::{Outline, TENURES_MAX, Tenure};
use crate::time::Time;

/// Leaders whose logs are remembered to match: the current one, and deposed ones that have yet to notice.
const MATCHED_MAX: usize = 4;
/// For so long, a replica whose log contradicted this one gets no vote.
const DISPUTE: Duration = Duration::from_secs(10);

/// What a replica knows of the logs of its leaders.
#[derive(Debug, Default)]
pub(crate) struct Prefix {
    matched: Vec<(Member, Term)>,
    /// Leaders whose logs contradict this one, and when that was last seen.
    disputed: BTreeMap<ReplicaId, Time>,
    /// The leader that was last asked for its outline, and when.
    asked: Option<(ReplicaId, Time)>,
    /// The last term whose first entry this replica has marked.
    marked: Term,
}

impl Prefix {
    fn note_match(&mut self, leader: Member, term: Term) {
        if self.matched.len() == MATCHED_MAX {
            self.matched.remove(0);
        }
        self.matched.push((leader, term));
    }

    /// Whether this log may be replaced or deleted on the word of a leader that it was not compared with.
    fn is_exempt<R>(raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        let is_empty = raft.log().last() == LogIndex(0);
        is_empty || turn.level < Level::LOG_COMPARISON || turn.faults.logs_not_compared()
    }

    /// Whether this log is known not to contradict that of a leader on this node.
    pub fn agrees_with<R>(&self, raft: &RaftGroup, node: NodeId, turn: &Turn<'_, R>) -> bool {
        Self::is_exempt(raft, turn) || self.matched.iter().any(|(leader, _)| leader.node == node)
    }

    /// Whether a leader's log has contradicted this one lately, and neither was set aside.
    pub fn is_disputed(&self) -> bool {
        !self.disputed.is_empty()
    }

    /// Forgets old disputes.
    pub fn tick(&mut self, now: Time) {
        self.disputed.retain(|_, at| now.since(*at) < DISPUTE);
    }

    /// Whether raft-rs may see a message. If it is of a leader whose log was not compared, that leader is asked.
    pub fn admits<R>(
        &mut self,
        raft: &RaftGroup,
        from: NodeId,
        message: &Message,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        let (sender, term) = (ReplicaId(message.from), Term(message.term));
        let leader = Member { replica: sender, node: from };
        let is_empty = raft.log().last() == LogIndex(0);
        match message.get_msg_type() {
            _ if raft.is_set_aside() => false,
            // An empty replica may have replaced one that acknowledged entries.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                !is_empty && !self.disputed.contains_key(&sender)
            }
            MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow
                if !self.matched.contains(&(leader, term)) =>
            {
                if Self::is_exempt(raft, turn) {
                    self.note_match(leader, term);
                    return true;
                }
                let is_recent = |(of, at)| of == sender && turn.now.since(at) < turn.settings.tick;
                if !self.asked.is_some_and(is_recent) {
                    self.asked = Some((sender, turn.now));
                    let message = PeerMessage::OutlineRequest { group: raft.group, from: raft.id };
                    turn.effects.push(Effect::Send { to: from, message });
                }
                false
            }
            _ => true,
        }
    }

    /// Marks the first entry of a new leadership and announces it. raft-rs has not handed that entry out yet.
    pub fn begin_tenure<R>(&mut self, raft: &mut RaftGroup, turn: &mut Turn<'_, R>) {
        let term = raft.term();
        if !raft.is_leader() || self.marked == term {
            return;
        }
        self.marked = term;
        if turn.level < Level::LOG_COMPARISON {
            return;
        }
        let inner = &mut raft.raw.raft;
        let unstable =
            inner.r.raft_log.unstable.entries.iter_mut().find(|it| it.term == term.get());
        let Some(first) = unstable else { return };
        let (index, context) = (first.index, Tenure::context(turn.incarnation.id));
        first.context = context.clone();
        let sent = inner.msgs.iter_mut().flat_map(|message| message.mut_entries().iter_mut());
        for entry in sent.filter(|entry| entry.index == index && entry.term == term.get()) {
            entry.context = context.clone();
        }
        // A sole voter leads before its term is durable. Its learners ask.
        if raft.log().progress.term == term {
            for member in raft.configuration().members.iter().filter(|it| it.replica != raft.id) {
                self.send_outline(raft, member.node, member.replica, turn);
            }
        }
    }

    /// A replica asks for this leader's outline. The leader's vote must be durable.
    pub fn outline_requested<R>(
        &self,
        raft: &RaftGroup,
        from: NodeId,
        replica: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) {
        let is_marked = self.marked == raft.term();
        if !raft.is_leader() || !is_marked || !raft.may_speak_for(from, replica) {
            return;
        }
        self.send_outline(raft, from, replica, turn);
    }

    fn send_outline<R>(
        &self,
        raft: &RaftGroup,
        node: NodeId,
        to: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) {
        let (group, from, outline) = (raft.group, raft.id, outline(raft));
        let message = PeerMessage::Outline { group, from, to, outline };
        turn.effects.push(Effect::Send { to: node, message });
    }

    /// Compares this log with a leader's. Returns whether the replica has to be set aside.
    pub fn outline_arrived<R>(
        &mut self,
        raft: &RaftGroup,
        leadership: &Leadership<R>,
        leader: Member,
        theirs: &Outline,
        turn: &Turn<'_, R>,
    ) -> bool {
        let is_known = self.matched.contains(&(leader, theirs.term));
        // Until a snapshot is installed, the outline here is that of the log which it replaces.
        if is_known || raft.is_set_aside() || raft.raw.raft.snap().is_some() {
            return false;
        }
        if turn.faults.logs_not_compared() || !outline(raft).contradicts(theirs) {
            self.note_match(leader, theirs.term);
            self.disputed.remove(&leader.replica);
            return false;
        }
        // A leader without a majority may itself be the one that differs.
        let is_led = raft.leads_with_authority() || leadership.has_heard_lately(turn);
        if theirs.has_authority() && !is_led {
            self.disputed.clear();
            return true;
        }
        if raft.configuration().contains(leader.replica) {
            self.disputed.insert(leader.replica, turn.now);
        }
        false
    }

    /// Another process of a node was admitted. It may have another log, so nothing of the last one holds.
    pub fn peer_replaced(&mut self, raft: &mut RaftGroup, node: NodeId) {
        self.matched.retain(|(leader, _)| leader.node != node);
        if raft.leader_node() == Some(node) && !raft.is_leader() {
            raft.raw.raft.leader_id = INVALID_ID;
        }
    }
}

/// This log's outline, with the entries that raft-rs has not handed out yet.
fn outline(raft: &RaftGroup) -> Outline {
    let (log, raft_log) = (raft.log(), &raft.raw.raft.raft_log);
    let (record, unstable) = (&log.record, &raft_log.unstable);
    let known_from =
        record.tenures.first().map_or(log.progress.applied.index.next(), |it| it.first);
    let unmarked = std::iter::once(&record.truncated).chain(&record.terms);
    let unmarked = unmarked.filter(|run| run.index > LogIndex(0) && run.index < known_from);
    let unmarked = unmarked.map(|run| Tenure { first: run.index, term: run.term, mark: 0 });
    let stable = log.unapplied_entries().take_while(|entry| entry.index < unstable.offset);
    let unapplied = stable.chain(&unstable.entries).map(Tenure::begun_by);
    let mut tenures: Vec<Tenure> =
        unmarked.chain(record.tenures.iter().copied()).chain(unapplied).collect();
    tenures.dedup_by_key(|tenure| tenure.term);
    Outline {
        term: raft.term(),
        tenures,
        commit: raft.committed(),
        last: LogIndex(raft_log.last_index()),
    }
}

/// Remembers the tenure that an entry begins, before the entry counts as applied.
pub(super) fn note_tenure(raft: &mut RaftGroup, entry: &Entry) {
    let log = raft.raw.mut_store();
    let (tenure, tenures) = (Tenure::begun_by(entry), &mut log.record.tenures);
    if tenure.term == log.progress.applied.term || (tenure.mark == 0 && tenures.is_empty()) {
        return;
    }
    tenures.push(tenure);
    tenures.drain(..tenures.len().saturating_sub(TENURES_MAX));
    raft.record_dirty = true;
}
