//! The raft-rs node of one replica, with its log and the state that derives directly from them.
//!
//! The other components of a replica operate on `RaftGroup`, which depends on none of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;
use raft::eraftpb::{Message, MessageType};
use raft::{Config, INVALID_INDEX, ProgressState, RawNode, StateRole};

use super::log::GroupLog;
use super::turn::Turn;
use super::write::clock::LastEntry;
use crate::configuration::Configuration;
use crate::event::Effect;
use crate::ids::{Generation, GroupId, LogIndex, ReplicaId, Term};
use crate::partition::EntryTime;
use crate::read_gate::ReadGate;
use crate::settings::{BEHIND_BYTES, Settings};
use crate::storage::{BootReplica, SnapshotNeed, StoreError, WriteOp};
use crate::time::Time;

/// The highest owner rank with its own election timeout range. Higher ranks share this range.
pub(crate) const RANK_MAX: u8 = 7;

/// The limit on tracked senders per replica, which exceeds the size of any configuration.
const SENDERS_MAX: usize = 16;
/// A follower counts as alive for this long after a response: five heartbeats. Scaled with the
/// election timeout.
pub(crate) const LIVENESS_WINDOW: Duration = Duration::from_secs(1);

/// The Raft state of one replica.
pub(crate) struct RaftGroup {
    pub group: GroupId,
    pub id: ReplicaId,
    pub(super) raw: RawNode<GroupLog>,
    pub(super) gate: Arc<ReadGate>,
    /// Whether the replica's record or its progress has changed in this turn and must be written.
    pub(super) record_dirty: bool,
    pub(super) progress_dirty: bool,
    /// The last entry time that this replica proposed as leader, and the term.
    pub(super) proposed_time: Option<(EntryTime, Term)>,
    pub(super) last_entry: LastEntry,
    health: DataHealth,
    /// The nodes of replicas that have sent messages but are not in the local configuration yet.
    senders: BTreeMap<ReplicaId, NodeId>,
    /// Until when each other replica counts as alive. raft-rs's `recent_active` is unsuitable,
    /// because every quorum check resets it until the next response.
    alive_until: BTreeMap<ReplicaId, Time>,
    /// The index of the last snapshot that this replica has sent to repair each follower.
    pub(super) repairs_sent: BTreeMap<ReplicaId, LogIndex>,
}

/// The node-wide inputs for starting a replica.
pub(crate) struct BootContext<'a> {
    pub now: Time,
    pub settings: &'a Settings,
    pub logger: &'a slog::Logger,
}

/// The health of a replica's stored data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DataHealth {
    /// No problem is known.
    #[default]
    Healthy,
    /// The replica stops serving, transfers its leadership, and requests a snapshot. Its log and
    /// votes are in other files and remain valid.
    Damaged(Damage),
    /// The log lacks entries up to this index that the node had acknowledged. The replica must not
    /// vote again.
    LostEntries(LogIndex),
}

/// What is wrong with a replica's data, in order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Damage {
    /// Some rows are unreadable.
    Unreadable,
    /// The next committed entry needs such a row.
    BlocksApply,
    /// Even the readable rows may be wrong.
    Untrusted,
}

/// Statistics on a group's voters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct VoterStats {
    /// The number of voters that are alive and caught up.
    pub healthy: usize,
    /// The total number of log entries that the voters lack.
    pub backlog: u64,
}

impl RaftGroup {
    /// Starts raft-rs from the persisted state.
    pub(super) fn new(boot: BootReplica, gate: ReadGate, context: &BootContext<'_>) -> Self {
        let BootContext { settings, logger, .. } = *context;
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
            // With batching, raft-rs adds entries to a queued empty append without checking its
            // start index. The follower then acknowledges entries that it does not have.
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
        gate.locks().note_replaced(&progress.state.transactions, progress.applied.index);
        gate.locks().note_written(&progress.state.transactions);
        gate.note_disputed(progress.state.disputed());
        gate.note_closure(progress.state.closure);
        gate.note_voter(raw.store().record.configuration.is_voter(id));
        let health = match raw.store().record.trust.needs_snapshot {
            Some(SnapshotNeed::Untrusted) => DataHealth::Damaged(Damage::Untrusted),
            Some(SnapshotNeed::Discard(_)) => DataHealth::Damaged(Damage::Unreadable),
            None => DataHealth::Healthy,
        };
        if raw.store().record.is_set_aside || health != DataHealth::Healthy {
            gate.close();
        }

        Self {
            group,
            id,
            raw,
            gate: Arc::new(gate),
            record_dirty: false,
            progress_dirty: false,
            proposed_time: None,
            last_entry: LastEntry::default(),
            health,
            senders: BTreeMap::new(),
            alive_until: BTreeMap::new(),
            repairs_sent: BTreeMap::new(),
        }
    }

    /// Records the node of a replica that is not in the configuration yet.
    pub fn note_sender(&mut self, sender: ReplicaId, node: NodeId) {
        if self.configuration().node_of(sender).is_none() {
            if self.senders.len() >= SENDERS_MAX {
                self.senders.clear();
            }
            self.senders.insert(sender, node);
        }
    }

    /// Records a follower's response to this leader.
    pub fn note_alive<R>(&mut self, follower: ReplicaId, turn: &Turn<'_, R>) {
        let until = self.alive_until.entry(follower).or_default();
        *until = (turn.now + turn.settings.scaled(LIVENESS_WINDOW)).max(*until);
    }

    pub fn set_alive_until(&mut self, follower: ReplicaId, until: Time) {
        self.alive_until.insert(follower, until);
    }

    /// Marks the data as unreadable or untrustworthy, and closes the read gate.
    pub fn mark_damaged(&mut self, damage: Damage) {
        self.health = DataHealth::Damaged(self.damage().map_or(damage, |known| known.max(damage)));
        self.gate.close();
    }

    /// Returns why this replica must not serve before it has installed a snapshot, also after a restart.
    pub fn snapshot_need(&self) -> Option<SnapshotNeed> {
        self.log().record.trust.needs_snapshot
    }

    pub fn set_snapshot_need<R>(&mut self, need: Option<SnapshotNeed>, turn: &mut Turn<'_, R>) {
        self.raw.mut_store().record.trust.needs_snapshot = need;
        self.record_dirty = true;
        turn.sync_needed = true;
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

    pub fn leader(&self) -> Option<ReplicaId> {
        match self.raw.raft.leader_id {
            0 => None,
            id => Some(ReplicaId(id)),
        }
    }

    pub fn leader_node(&self) -> Option<NodeId> {
        self.leader().and_then(|leader| self.node_of(leader))
    }

    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.configuration().node_of(replica).or_else(|| self.senders.get(&replica).copied())
    }

    /// Returns whether `node` may send messages as `replica`. It may unless the configuration
    /// places the replica on another node.
    pub fn may_send_as(&self, node: NodeId, replica: ReplicaId) -> bool {
        self.configuration().node_of(replica).is_none_or(|known| known == node)
    }

    pub fn committed(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.committed)
    }

    /// Returns whether this replica leads and has committed an entry of its own term. Its commit
    /// index then covers everything that earlier leaders committed.
    pub fn is_established_leader(&self) -> bool {
        self.is_leader() && self.raw.raft.commit_to_current_term()
    }

    /// Returns whether this leader's log has an unapplied configuration change.
    pub fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Returns whether the whole local log is durable.
    ///
    /// Campaigning before that can make raft-rs panic. A sole voter becomes leader immediately and
    /// assumes a durable log, and a snapshot that is not durable yet leaves a gap after raft-rs's
    /// applied index.
    pub fn is_log_durable(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.persisted == log.last_index()
    }

    /// Returns whether this replica may accept a leadership transfer. A damaged replica would only
    /// hand the leadership back, and cannot request its snapshot while it leads.
    pub fn may_take_over(&self) -> bool {
        self.is_log_durable() && !self.is_damaged()
    }

    /// Returns the memory of a follower's entries while some of them wait to be synced or applied,
    /// and 0 otherwise.
    pub fn backlog_bytes(&self) -> u64 {
        let is_behind = self.log().progress.applied.index < self.committed();
        let is_working = !self.is_leader() && !self.is_damaged() && !self.is_set_aside();
        match is_working && (is_behind || !self.is_log_durable()) {
            true => self.log().memory_bytes(),
            false => 0,
        }
    }

    /// Returns whether this leader may propose and serve reads: it is a voter in its applied
    /// configuration, and its data is not damaged.
    pub fn may_serve<R>(&self, turn: &Turn<'_, R>) -> bool {
        let votes = turn.faults.leader_outside_serves() || self.configuration().is_voter(self.id);
        votes && !self.is_damaged()
    }

    /// Returns whether the data is damaged, in which case another replica should lead.
    pub fn is_damaged(&self) -> bool {
        self.damage().is_some()
    }

    pub fn damage(&self) -> Option<Damage> {
        match self.health {
            DataHealth::Damaged(damage) => Some(damage),
            DataHealth::Healthy | DataHealth::LostEntries(_) => None,
        }
    }

    /// Returns whether the replica was set aside because its log contradicts its leader's.
    pub fn is_set_aside(&self) -> bool {
        self.log().record.is_set_aside
    }

    /// Returns whether the log may have lost entries that no leader has checked for yet.
    pub fn is_log_in_doubt(&self) -> bool {
        self.log().record.is_log_in_doubt
    }

    /// Returns whether this voter's data waits to be compared with the other replicas.
    pub fn needs_comparison(&self) -> bool {
        self.log().record.needs_comparison && self.configuration().is_voter(self.id)
    }

    /// Returns whether the message is a heartbeat that commits entries beyond the local log. A
    /// leader sends such a commit index only if this replica has acknowledged those entries.
    pub fn commits_beyond_log(&self, message: &Message) -> bool {
        let inner = &self.raw.raft;
        message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= inner.term
            && message.commit > inner.raft_log.last_index()
    }

    /// Returns whether a heartbeat shows that acknowledged entries were lost, and records the loss.
    ///
    /// Entries can be lost only before the process starts. Once the log is confirmed,
    /// `check_message` therefore rejects such a heartbeat as invalid.
    pub fn has_lost_entries(&mut self, message: &Message) -> bool {
        let has_lost_entries = self.commits_beyond_log(message);
        if has_lost_entries {
            self.health = DataHealth::LostEntries(LogIndex(message.commit));
        }
        has_lost_entries
    }

    /// Returns an error if the log has lost acknowledged entries.
    pub fn check_lost_entries(&self) -> Result<(), StoreError> {
        let DataHealth::LostEntries(confirmed) = self.health else { return Ok(()) };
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
        Err(StoreError { what: StoreError::LOST_ENTRIES, reason })
    }

    /// Clears the damage after all data was replaced.
    pub fn data_replaced<R>(&mut self, turn: &mut Turn<'_, R>) {
        if self.is_damaged() {
            self.health = DataHealth::Healthy;
            turn.effects.push(Effect::DataReplaced { group: self.group });
        }
    }

    /// Returns whether a follower has responded to this leader recently.
    pub fn is_alive(&self, replica: ReplicaId, now: Time) -> bool {
        self.alive_until.get(&replica).is_some_and(|until| now < *until)
    }

    /// Returns whether a follower lacks more than `BEHIND_BYTES` of committed entries, estimated
    /// from the average entry size.
    pub fn is_far_behind(&self, replica: ReplicaId) -> bool {
        let log = self.log();
        let entries = log.last().get().saturating_sub(log.record.truncated.index.get());
        let matched = self.raw.raft.prs().get(replica.get()).map_or(0, |it| it.matched);
        let lag = self.committed().get().saturating_sub(matched);
        lag.saturating_mul(log.progress.log_bytes / entries.max(1)) > BEHIND_BYTES
    }

    /// Returns the last applied index that all followers have. On a follower, returns the applied
    /// index.
    pub fn fully_replicated_index(&self) -> LogIndex {
        let applied = self.log().progress.applied.index;
        let tracked = self.is_leader().then(|| self.raw.raft.prs().iter()).into_iter().flatten();
        tracked.map(|(_, it)| LogIndex(it.matched)).fold(applied, LogIndex::min)
    }

    /// Returns whether a follower has the whole log and is recently active.
    pub fn is_caught_up(&self, replica: ReplicaId) -> bool {
        let last = self.raw.raft.raft_log.last_index();
        self.raw
            .raft
            .prs()
            .get(replica.get())
            .is_some_and(|progress| progress.recent_active && progress.matched == last)
    }

    /// Returns raft-rs's `recent_active` flag for a follower.
    pub fn is_active(&self, replica: ReplicaId) -> bool {
        self.raw.raft.prs().get(replica.get()).is_some_and(|progress| progress.recent_active)
    }

    /// Returns the voter statistics, which the node sums over its groups.
    pub fn voter_stats(&self, is_healthy: impl Fn(NodeId) -> bool, now: Time) -> VoterStats {
        let last = self.raw.raft.raft_log.last_index();
        let mut voters = VoterStats::default();
        let configuration = self.configuration();
        for member in configuration.members.iter().filter(|it| configuration.is_voter(it.replica)) {
            let progress = self.raw.raft.prs().get(member.replica.get());
            let lag = progress.map_or(last, |it| last.saturating_sub(it.matched));
            let is_up = member.replica == self.id
                || (self.is_alive(member.replica, now) && is_healthy(member.node));
            let healthy = is_up && lag <= migration::LAG_MAX && !self.is_far_behind(member.replica);
            voters.healthy += usize::from(healthy);
            voters.backlog += if member.replica == self.id { 0 } else { lag };
        }
        voters
    }

    /// Returns whether any follower is receiving or has requested a snapshot. Such a follower
    /// applies no entries.
    pub fn is_sending_snapshot(&self) -> bool {
        self.raw.raft.prs().iter().any(|(id, _)| self.needs_snapshot(ReplicaId(*id)))
    }

    /// Returns whether a follower is receiving or has requested a snapshot. It cannot serve, even
    /// if it has the whole log.
    pub fn needs_snapshot(&self, replica: ReplicaId) -> bool {
        self.raw.raft.prs().get(replica.get()).is_some_and(|progress| {
            progress.state == ProgressState::Snapshot
                || progress.pending_request_snapshot != INVALID_INDEX
        })
    }

    /// Returns whether the entries that this leader would send to a follower next are truncated.
    pub fn is_cut_off(&self, replica: ReplicaId) -> bool {
        let truncated = self.log().record.truncated.index.get();
        self.raw.raft.prs().get(replica.get()).is_some_and(|it| it.next_idx <= truncated)
    }

    /// Returns whether `receiver` is a partition's learner in the `Replicate` state. It counts
    /// toward no quorum, and raft-rs pipelines its appends.
    pub fn is_replicating_learner(&self, receiver: ReplicaId) -> bool {
        let progress = self.raw.raft.prs().get(receiver.get());
        self.group != GroupId::CLUSTER
            && self.configuration().learners.contains(&receiver)
            && progress.is_some_and(|progress| progress.state == ProgressState::Replicate)
    }

    /// Sends the appends that are held for this group's learners.
    pub fn flush_learner_batches<R>(&self, turn: &mut Turn<'_, R>) {
        for node in self.configuration().members.iter().map(|member| member.node) {
            turn.learner_batches.release_group(node, self.group, turn.effects);
        }
    }

    /// Resets the progress of a node's replicas after an operator has chosen another clone of its
    /// data directory. The clone is merely behind, and must not appear to have lost the entries
    /// that the previous one acknowledged.
    pub fn reset_progress(&mut self, node: NodeId) {
        let members = self.configuration().members.iter();
        let replicas: Vec<u64> =
            members.filter(|it| it.node == node).map(|it| it.replica.get()).collect();
        let next = self.raw.raft.raft_log.last_index() + 1;
        for replica in replicas {
            if let Some(progress) = self.raw.raft.mut_prs().get_mut(replica) {
                progress.become_probe();
                progress.matched = 0;
                progress.next_idx = next;
            }
        }
    }

    /// Reports the applied index to raft-rs. The index is capped at raft-rs's persisted index,
    /// which it must never pass, so a snapshot is reported only once it is durable.
    pub fn advance_applied(&mut self) {
        let log = &self.raw.raft.raft_log;
        let applied = self.log().progress.applied.index.get().min(log.persisted);
        if applied > log.applied {
            self.raw.advance_apply_to(applied);
        }
    }

    /// Executes an applied truncation command.
    pub fn truncate_log<R>(&mut self, through: LogIndex, turn: &mut Turn<'_, R>) {
        if let Some((from, to)) = self.raw.mut_store().truncate(through) {
            turn.write(WriteOp::DropEntries { group: self.group, from, to });
            self.record_dirty = true;
        }
    }

    /// Writes the log again from memory, without the entries up to `unreadable` that are only on disk.
    pub fn rewrite_log<R>(&mut self, unreadable: LogIndex, turn: &mut Turn<'_, R>) {
        self.raw.mut_store().discard_unreadable(unreadable);
        self.record_dirty = true;
        self.progress_dirty = true;

        // Earlier deletions may be unreadable too.
        let group = self.group;
        let first = self.log().record.truncated.index.next();
        let after_last = self.log().last().next();
        turn.write(WriteOp::DropEntries { group, from: LogIndex(0), to: first });
        turn.write(WriteOp::DropEntries { group, from: after_last, to: LogIndex(u64::MAX) });

        let entries = self.log().entries_in_memory();
        if !entries.is_empty() {
            turn.write(WriteOp::Append { group, entries });
        }
    }

    pub fn sweep_generation<R>(&self, generation: Generation, turn: &mut Turn<'_, R>) {
        if let Some(partition) = self.group.partition() {
            turn.effects.push(Effect::SweepGeneration { partition, generation });
        }
    }
}
