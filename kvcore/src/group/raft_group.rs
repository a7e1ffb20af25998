//! This node's part in one Raft group: raft-rs, its log, and what follows from them alone.
//!
//! Every other part of a replica works on it, and it knows none of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;
use raft::eraftpb::{Message, MessageType};
use raft::{Config, INVALID_INDEX, ProgressState, RawNode, StateRole};

use super::log::GroupLog;
use super::turn::Turn;
use crate::configuration::Configuration;
use crate::event::Effect;
use crate::ids::{Generation, GroupId, LogIndex, ReplicaId, Term};
use crate::partition::Stamp;
use crate::read_gate::ReadGate;
use crate::settings::{BEHIND_BYTES, Settings};
use crate::storage::{BootReplica, StoreError, WriteOp};
use crate::time::Time;

/// The last place among owners that has an election range of its own; later ones share it.
pub(crate) const RANK_MAX: u8 = 7;

/// Senders remembered per replica; more than any configuration has.
const SENDERS_MAX: usize = 16;
/// A follower that has answered within this time is alive: five heartbeats. Scaled.
pub(crate) const HEARD_WITHIN: Duration = Duration::from_secs(1);

/// The Raft state of one replica.
pub(crate) struct RaftGroup {
    pub group: GroupId,
    pub id: ReplicaId,
    pub(super) raw: RawNode<GroupLog>,
    pub(super) gate: Arc<ReadGate>,
    /// Whether the replica's record and its progress have changed in this turn.
    pub(super) record_dirty: bool,
    pub(super) progress_dirty: bool,
    /// The last stamp that this replica has proposed as a leader, with its term and the time.
    pub(super) stamped: Option<(Stamp, Term, Time)>,
    condition: Condition,
    /// Nodes that messages came from, for replicas that the configuration here does not name yet.
    senders: BTreeMap<ReplicaId, NodeId>,
    /// Until when each other replica counts as heard. raft-rs forgets at every check of its quorum whom it
    /// has heard, until they answer again: that is no sign of death.
    heard: BTreeMap<ReplicaId, Time>,
}

/// What surrounds a replica when it starts.
pub(crate) struct Origin<'a> {
    pub now: Time,
    pub settings: &'a Settings,
    pub logger: &'a slog::Logger,
}

/// Whether a replica's data can be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Condition {
    /// As far as is known.
    #[default]
    Sound,
    /// A part of it cannot, or it is not to be relied on. The replica applies and serves nothing, gives its
    /// leadership away, and takes a snapshot. Its log and its votes are in other files, and are good.
    Damaged,
    /// The log lacks entries that this node had confirmed, up to this one. It must not vote any more.
    Forgetful(LogIndex),
}

/// Voters of a group, summed up.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Voters {
    /// Those that live and are caught up.
    pub healthy: usize,
    /// Log entries that they lack.
    pub backlog: u64,
}

impl RaftGroup {
    /// Starts raft-rs on what is on disk.
    pub(super) fn new(boot: BootReplica, gate: ReadGate, origin: &Origin<'_>) -> Self {
        let Origin { settings, logger, .. } = *origin;
        let BootReplica { group, record, progress, tail, .. } = boot;
        let id = record.replica;
        let generation = record.generation;
        let config = Config {
            id: id.get(),
            election_tick: settings.election_ticks,
            max_election_tick: settings.election_ticks_end(RANK_MAX),
            heartbeat_tick: settings.heartbeat_ticks,
            applied: progress.applied.index.get(),
            max_size_per_msg: settings.append_bytes_max,
            max_inflight_msgs: settings.append_inflight_max,
            check_quorum: true,
            pre_vote: true,
            // raft-rs would add entries to an empty append that waits, without looking where that
            // one starts: the follower then acknowledges entries that it does not have.
            batch_append: false,
            skip_bcast_commit: true,
            max_uncommitted_size: settings.uncommitted_bytes_max,
            max_committed_size_per_ready: settings.append_bytes_max,
            ..Config::default()
        };
        let log = GroupLog::new(record, progress, tail);
        let logger = logger.new(slog::o!("partition" => group.label()));
        let raw = RawNode::new(&config, log, &logger)
            .expect("the configuration is made of validated settings");
        gate.note_applied(progress.applied.index, generation);
        gate.note_applied_clock(&progress.state);
        gate.note_commit(progress.commit);
        if raw.store().record.is_set_aside {
            gate.close();
        }
        Self {
            group,
            id,
            raw,
            gate: Arc::new(gate),
            record_dirty: false,
            progress_dirty: false,
            stamped: None,
            condition: Condition::Sound,
            senders: BTreeMap::new(),
            heard: BTreeMap::new(),
        }
    }

    /// Remembers where a replica is that the configuration does not name yet.
    pub fn note_sender(&mut self, sender: ReplicaId, node: NodeId) {
        if self.configuration().node_of(sender).is_none() {
            if self.senders.len() >= SENDERS_MAX {
                self.senders.clear();
            }
            self.senders.insert(sender, node);
        }
    }

    /// A follower has responded to this leader.
    pub fn note_heard<R>(&mut self, follower: ReplicaId, turn: &Turn<'_, R>) {
        let until = self.heard.entry(follower).or_default();
        *until = (turn.now + turn.settings.scaled(HEARD_WITHIN)).max(*until);
    }

    /// A follower counts as alive until then.
    pub fn note_heard_until(&mut self, follower: ReplicaId, until: Time) {
        self.heard.insert(follower, until);
    }

    /// The data cannot be read or relied on.
    pub fn mark_damaged(&mut self) {
        self.condition = Condition::Damaged;
        self.gate.close();
    }

    pub fn gate(&self) -> Arc<ReadGate> {
        Arc::clone(&self.gate)
    }

    pub fn log(&self) -> &GroupLog {
        self.raw.store()
    }

    pub fn configuration(&self) -> &Configuration {
        &self.log().record.configuration
    }

    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// The leader's replica, if one is known.
    pub fn leader(&self) -> Option<ReplicaId> {
        match self.raw.raft.leader_id {
            0 => None,
            id => Some(ReplicaId(id)),
        }
    }

    /// The leader's node, if one is known.
    pub fn leader_node(&self) -> Option<NodeId> {
        self.leader().and_then(|leader| self.node_of(leader))
    }

    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.configuration().node_of(replica).or_else(|| self.senders.get(&replica).copied())
    }

    /// Whether a node may send messages of a replica: nobody else is known to have it.
    pub fn may_speak_for(&self, node: NodeId, replica: ReplicaId) -> bool {
        self.configuration().node_of(replica).is_none_or(|known| known == node)
    }

    /// The last index known to be committed.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.committed)
    }

    /// Whether this replica leads and has committed an entry of its own term: it then has applied or knows all
    /// that earlier leaders committed.
    pub fn leads_with_authority(&self) -> bool {
        self.is_leader() && self.raw.raft.commit_to_current_term()
    }

    /// Whether this leader's log has a change of the configuration that it has yet to apply.
    pub fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Whether all of the log is durable here. raft-rs campaigns only then without a panic: a sole
    /// voter leads at once and counts on its log, and a snapshot that is not durable leaves a gap
    /// behind the applied index that raft-rs knows.
    pub fn is_log_durable(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.persisted == log.last_index()
    }

    /// The memory of this follower's entries while some wait to be made durable or applied, and otherwise zero.
    pub fn backlog_bytes(&self) -> u64 {
        let is_behind = self.log().progress.applied.index < self.committed();
        let is_working = !self.is_leader() && !self.is_damaged() && !self.is_set_aside();
        match is_working && (is_behind || !self.is_log_durable()) {
            true => self.log().memory_bytes(),
            false => 0,
        }
    }

    /// Whether this leader may propose and answer: it votes in its own applied configuration, and can read its data.
    pub fn may_serve<R>(&self, turn: &Turn<'_, R>) -> bool {
        let votes = turn.faults.leader_outside_serves() || self.configuration().is_voter(self.id);
        votes && !self.is_damaged()
    }

    /// Whether the data cannot be read, and another leader is wanted.
    pub fn is_damaged(&self) -> bool {
        self.condition == Condition::Damaged
    }

    /// Whether the replica was set aside.
    pub fn is_set_aside(&self) -> bool {
        self.log().record.is_set_aside
    }

    /// Whether a leader counts on entries that are not here.
    pub fn is_counted_on(&self, message: &Message) -> bool {
        let inner = &self.raw.raft;
        message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= inner.term
            && message.commit > inner.raft_log.last_index()
    }

    /// Notes whether a leader counts on entries that are not here any more. Once its log is proven, a replica does not
    /// believe that of anybody: it can only have forgotten something before it started.
    pub fn has_forgotten(&mut self, message: &Message) -> bool {
        let has_forgotten = self.is_counted_on(message);
        if has_forgotten {
            self.condition = Condition::Forgetful(LogIndex(message.commit));
        }
        has_forgotten
    }

    /// Fails if the log was found to have forgotten entries.
    pub fn check_memory(&self) -> Result<(), StoreError> {
        let Condition::Forgetful(confirmed) = self.condition else { return Ok(()) };
        let last = self.raw.raft.raft_log.last_index();
        let whose = match self.group.partition() {
            Some(partition) => format!("partition {partition}"),
            None => "the cluster state".to_owned(),
        };
        let reason = format!(
            "the log of {whose} ends at {last}, but this node had acknowledged entries up to \
             {confirmed}. The data directory is an old copy, or the disk has lost writes. Keep it, \
             start the node with a new, empty data directory, then replace the old node with \
             `kvctl replace`"
        );
        Err(StoreError { what: StoreError::FORGOTTEN, reason })
    }

    /// Asks the leader for a snapshot, again and again until one is being taken.
    pub fn request_snapshot_if_damaged(&mut self) {
        if self.is_damaged() && !self.is_leader() {
            // It is refused while there is no leader, or while one is on its way.
            let _ = self.raw.request_snapshot();
        }
    }

    /// A snapshot took the place of all data.
    pub fn data_replaced<R>(&mut self, turn: &mut Turn<'_, R>) {
        if self.is_damaged() {
            self.condition = Condition::Sound;
            turn.effects.push(Effect::DataReplaced { group: self.group });
        }
    }

    /// Whether a follower has answered this leader lately.
    pub fn is_heard(&self, replica: ReplicaId, now: Time) -> bool {
        self.heard.get(&replica).is_some_and(|until| now < *until)
    }

    /// Whether a follower lacks many bytes of what is committed, at the average size of this log's entries.
    pub fn lacks_much(&self, replica: ReplicaId) -> bool {
        let log = self.log();
        let entries = log.last().get().saturating_sub(log.record.truncated.index.get());
        let matched = self.raw.raft.prs().get(replica.get()).map_or(0, |it| it.matched);
        let lacks = self.committed().get().saturating_sub(matched);
        lacks.saturating_mul(log.progress.log_bytes / entries.max(1)) > BEHIND_BYTES
    }

    /// The last applied entry that no follower lacks, as far as this replica knows.
    pub fn had_by_all(&self) -> LogIndex {
        let applied = self.log().progress.applied.index;
        let tracked = self.is_leader().then(|| self.raw.raft.prs().iter()).into_iter().flatten();
        tracked.map(|(_, it)| LogIndex(it.matched)).fold(applied, LogIndex::min)
    }

    /// Whether a follower has everything and has acknowledged lately.
    pub fn is_caught_up(&self, replica: ReplicaId) -> bool {
        let last = self.raw.raft.raft_log.last_index();
        self.raw
            .raft
            .prs()
            .get(replica.get())
            .is_some_and(|progress| progress.recent_active && progress.matched == last)
    }

    /// Whether a follower has acknowledged anything lately.
    pub fn is_active(&self, replica: ReplicaId) -> bool {
        self.raw.raft.prs().get(replica.get()).is_some_and(|progress| progress.recent_active)
    }

    /// How the voters do, for a summary over many groups.
    pub fn voters_at_a_glance(&self, is_fit: impl Fn(NodeId) -> bool, now: Time) -> Voters {
        let last = self.raw.raft.raft_log.last_index();
        let mut voters = Voters::default();
        let configuration = self.configuration();
        for member in configuration.members.iter().filter(|it| configuration.is_voter(it.replica)) {
            let progress = self.raw.raft.prs().get(member.replica.get());
            let lacks = progress.map_or(last, |it| last.saturating_sub(it.matched));
            let lives = member.replica == self.id
                || (self.is_heard(member.replica, now) && is_fit(member.node));
            let healthy = lives && lacks <= migration::LAG_MAX && !self.lacks_much(member.replica);
            voters.healthy += usize::from(healthy);
            voters.backlog += if member.replica == self.id { 0 } else { lacks };
        }
        voters
    }

    /// Whether a follower takes a copy, and so applies nothing.
    pub fn is_sending_snapshot(&self) -> bool {
        self.raw.raft.prs().iter().any(|(_, progress)| {
            progress.state == ProgressState::Snapshot
                || progress.pending_request_snapshot != INVALID_INDEX
        })
    }

    /// Whether a replica counts in no quorum, and raft-rs sends it entries without waiting for the
    /// acknowledgement of those before.
    pub fn follows_as_learner(&self, receiver: ReplicaId) -> bool {
        let progress = self.raw.raft.prs().get(receiver.get());
        self.group != GroupId::CLUSTER
            && self.configuration().learners.contains(&receiver)
            && progress.is_some_and(|progress| progress.state == ProgressState::Replicate)
    }

    /// Sends what is held for the learners.
    pub fn hurry_learners<R>(&self, turn: &mut Turn<'_, R>) {
        for node in self.configuration().members.iter().map(|member| member.node) {
            turn.learner_mail.release_group(node, self.group, turn.effects);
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

    /// Tells raft-rs how much is applied. Of a snapshot it may hear only once that is durable: its
    /// applied index never passes its persisted one.
    pub fn advance_applied(&mut self) {
        let log = &self.raw.raft.raft_log;
        let applied = self.log().progress.applied.index.get().min(log.persisted);
        if applied > log.applied {
            self.raw.advance_apply_to(applied);
        }
    }

    /// Truncates the log as an applied command says.
    pub fn truncate_log<R>(&mut self, through: LogIndex, turn: &mut Turn<'_, R>) {
        if let Some((from, to)) = self.raw.mut_store().truncate(through) {
            turn.write(WriteOp::DropEntries { group: self.group, from, to });
            self.record_dirty = true;
        }
    }

    pub fn sweep<R>(&self, generation: Generation, turn: &mut Turn<'_, R>) {
        if let Some(partition) = self.group.partition() {
            turn.effects.push(Effect::SweepGeneration { partition, generation });
        }
    }
}
