//! A replica follows a leader only after it has compared their logs, once for each term and process.
//!
//! A new leader sends its [`Outline`] ahead of its first entry, so an election takes no longer. A replica that lacks
//! the outline drops the leader's messages and asks for it. A replica whose log contradicts that of a leader with a
//! majority is set aside: it keeps its data, and takes part in nothing until an operator replaces it.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;
use raft::INVALID_ID;
use raft::eraftpb::{Entry, Message, MessageType};

use super::replica::Replica;
use super::turn::Turn;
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
    matched: Vec<(ReplicaId, Term)>,
    /// Leaders whose logs contradict this one, and when that was last seen.
    disputed: BTreeMap<ReplicaId, Time>,
    /// The leader that was last asked for its outline, and when.
    asked: Option<(ReplicaId, Time)>,
    /// The last term whose first entry this replica has marked.
    marked: Term,
}

impl Prefix {
    fn note_match(&mut self, leader: ReplicaId, term: Term) {
        if self.matched.len() == MATCHED_MAX {
            self.matched.remove(0);
        }
        self.matched.push((leader, term));
    }
}

impl<R> Replica<R> {
    /// Whether the replica was set aside.
    pub fn is_set_aside(&self) -> bool {
        self.log().record.is_set_aside
    }

    /// Whether a leader's log has contradicted this one lately, and neither was set aside.
    pub fn is_disputed(&self) -> bool {
        !self.prefix.disputed.is_empty()
    }

    /// Forgets old disputes.
    pub(super) fn tick_disputes(&mut self, now: Time) {
        self.prefix.disputed.retain(|_, at| now.since(*at) < DISPUTE);
    }

    /// Whether raft-rs may see a message. If it is of a leader whose log was not compared, that leader is asked.
    pub(super) fn admits(
        &mut self,
        from: NodeId,
        message: &Message,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        let (sender, term) = (ReplicaId(message.from), Term(message.term));
        let is_empty = self.log().last() == LogIndex(0);
        match message.get_msg_type() {
            _ if self.is_set_aside() => false,
            // An empty replica may have replaced one that acknowledged entries.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                !is_empty && !self.prefix.disputed.contains_key(&sender)
            }
            MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow
                if !self.prefix.matched.contains(&(sender, term)) =>
            {
                if is_empty || turn.level < Level::EIGHTH || turn.faults.logs_not_compared() {
                    self.prefix.note_match(sender, term);
                    return true;
                }
                let is_recent = |(of, at)| of == sender && turn.now.since(at) < turn.settings.tick;
                if !self.prefix.asked.is_some_and(is_recent) {
                    self.prefix.asked = Some((sender, turn.now));
                    let message = PeerMessage::OutlineRequest { group: self.group, from: self.id };
                    turn.effects.push(Effect::Send { to: from, message });
                }
                false
            }
            _ => true,
        }
    }

    /// Marks the first entry of a new leadership and announces it. raft-rs has not handed that entry out yet.
    pub(super) fn begin_tenure(&mut self, turn: &mut Turn<'_, R>) {
        let term = self.term();
        if !self.is_leader() || self.prefix.marked == term {
            return;
        }
        self.prefix.marked = term;
        if turn.level < Level::EIGHTH {
            return;
        }
        let raft = &mut self.raw.raft;
        let unstable = raft.r.raft_log.unstable.entries.iter_mut().find(|it| it.term == term.get());
        let Some(first) = unstable else { return };
        let (index, context) = (first.index, Tenure::context(turn.incarnation.id));
        first.context = context.clone();
        let sent = raft.msgs.iter_mut().flat_map(|message| message.mut_entries().iter_mut());
        for entry in sent.filter(|entry| entry.index == index && entry.term == term.get()) {
            entry.context = context.clone();
        }
        // A sole voter leads before its term is durable. Its learners ask.
        if self.log().progress.term == term {
            for member in self.configuration().members.iter().filter(|it| it.replica != self.id) {
                self.send_outline(member.node, member.replica, turn);
            }
        }
    }

    /// Remembers the tenure that an entry begins, before the entry counts as applied.
    pub(super) fn note_tenure(&mut self, entry: &Entry) {
        let log = self.raw.mut_store();
        let (tenure, tenures) = (Tenure::begun_by(entry), &mut log.record.tenures);
        if tenure.term == log.progress.applied.term || (tenure.mark == 0 && tenures.is_empty()) {
            return;
        }
        tenures.push(tenure);
        tenures.drain(..tenures.len().saturating_sub(TENURES_MAX));
        self.record_dirty = true;
    }

    /// A replica asks for this leader's outline.
    pub fn outline_requested(&mut self, from: NodeId, replica: ReplicaId, turn: &mut Turn<'_, R>) {
        let is_durable = self.vote_sync.is_none() && self.prefix.marked == self.term();
        if !self.is_leader() || !is_durable || !self.may_speak_for(from, replica) {
            return;
        }
        self.send_outline(from, replica, turn);
    }

    fn send_outline(&self, node: NodeId, to: ReplicaId, turn: &mut Turn<'_, R>) {
        let (group, from, outline) = (self.group, self.id, self.outline());
        let message = PeerMessage::Outline { group, from, to, outline };
        turn.effects.push(Effect::Send { to: node, message });
    }

    /// Compares this log with a leader's.
    pub fn outline_arrived(&mut self, leader: ReplicaId, theirs: &Outline, turn: &mut Turn<'_, R>) {
        let is_known = self.prefix.matched.contains(&(leader, theirs.term));
        // Until a snapshot is installed, the outline here is that of the log which it replaces.
        if is_known || self.is_set_aside() || self.raw.raft.snap().is_some() {
            return;
        }
        if turn.faults.logs_not_compared() || !self.outline().contradicts(theirs) {
            self.prefix.note_match(leader, theirs.term);
            self.prefix.disputed.remove(&leader);
            return;
        }
        // A leader without a majority may itself be the one that differs.
        let is_led = self.leads_with_authority() || self.leadership.has_heard_lately(turn);
        if theirs.has_authority() && !is_led {
            self.set_aside(turn);
        } else if self.configuration().contains(leader) {
            self.prefix.disputed.insert(leader, turn.now);
        }
    }

    /// Another process of a node was admitted. It may have another log, so nothing of the last one holds.
    pub fn peer_replaced(&mut self, node: NodeId) {
        let mut matched = std::mem::take(&mut self.prefix.matched);
        matched.retain(|(leader, _)| self.node_of(*leader).is_some_and(|of| of != node));
        self.prefix.matched = matched;
        if self.leader_node() == Some(node) && !self.is_leader() {
            self.raw.raft.leader_id = INVALID_ID;
        }
    }

    /// An operator has chosen another copy of a node. That copy is behind, and has not lost what the last one
    /// acknowledged.
    pub fn forget_acknowledged(&mut self, node: NodeId) {
        let members = self.configuration().members.iter();
        let replicas: Vec<u64> =
            members.filter(|it| it.node == node).map(|it| it.replica.get()).collect();
        let next = self.raw.raft.raft_log.last_index() + 1;
        for replica in replicas {
            if let Some(progress) = self.raw.raft.mut_prs().get_mut(replica) {
                progress.become_probe();
                (progress.matched, progress.next_idx) = (0, next);
            }
        }
    }

    fn set_aside(&mut self, turn: &mut Turn<'_, R>) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
        self.raw.mut_store().record.is_set_aside = true;
        self.prefix.disputed.clear();
        self.record_dirty = true;
        turn.sync_needed = true;
        self.abandon(turn);
        self.gate.close();
        turn.effects.push(Effect::SetAside { group: self.group });
    }

    /// This log's outline, with the entries that raft-rs has not handed out yet.
    fn outline(&self) -> Outline {
        let (log, raft_log) = (self.log(), &self.raw.raft.raft_log);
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
            term: self.term(),
            tenures,
            commit: self.committed(),
            last: LogIndex(raft_log.last_index()),
        }
    }
}
