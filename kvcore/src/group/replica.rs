//! A replica: its parts, its birth, and messages on their way in.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Config, INVALID_INDEX, ProgressState, RawNode, StateRole};

use super::change::RollCall;
use super::damage::Condition;
use super::expiry::Expiry;
use super::freshness::{Beat, Freshness};
use super::incoming::Snapshots;
use super::leadership::Leadership;
use super::learner_mail::LEISURE;
use super::log::{GroupLog, WantedEntries};
use super::prefix::Prefix;
use super::propose::{Proposals, Waiting};
use super::reads::Reads;
use super::rows::Written;
use super::turn::Turn;
use super::verify::Verifier;
use crate::cluster::{self, ClusterCommand, ClusterState};
use crate::codec;
use crate::configuration::{Configuration, Member};
use crate::event::Effect;
use crate::ids::{
    Generation, GroupId, LogIndex, LogPosition, ReplicaId, Revision, SyncId, Term, Version,
};
use crate::message::PeerMessage;
use crate::partition::PartitionState;
use crate::read_gate::ReadGate;
use crate::settings::Settings;
use crate::storage::{BootReplica, Comparison, Progress, ReplicaRecord};
use crate::time::Time;

/// First position of every group's log: born from a snapshot, so that a later replica starts from
/// one too and knows the configuration.
pub(crate) const BIRTH: LogPosition = LogPosition { index: LogIndex(1), term: Term(1) };

/// The state machine that a group drives.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "all replicas but one are partitions")]
pub(crate) enum Machine {
    /// Group 0: the cluster state, absent until a replica that is no founder got its snapshot.
    Cluster(Option<Arc<ClusterState>>),
    /// A partition: its records are in the store under those of the batch that is being built.
    Partition { written: Written },
}

impl Machine {
    /// That of a partition, with an empty batch.
    pub fn partition() -> Self {
        Self::Partition { written: Written::default() }
    }
}

/// Messages and a ready that wait for a sync.
#[derive(Debug)]
pub(crate) struct Held {
    pub sync: SyncId,
    pub ready: u64,
    pub messages: Vec<Message>,
}

/// One replica of a group.
pub(crate) struct Replica<R> {
    pub(super) group: GroupId,
    pub(super) id: ReplicaId,
    pub(super) raw: RawNode<GroupLog>,
    pub(super) machine: Machine,
    pub(super) waiting: Waiting<R>,
    pub(super) proposals: Proposals<R>,
    pub(super) reads: Reads<R>,
    pub(super) leadership: Leadership<R>,
    pub(super) snapshots: Snapshots,
    pub(super) gate: Arc<ReadGate>,
    pub(super) held: VecDeque<Held>,
    /// The sync that makes the last change of term or vote durable, until it is complete.
    pub(super) vote_sync: Option<SyncId>,
    pub(super) fetching: BTreeMap<LogIndex, Vec<WantedEntries>>,
    /// Nodes that messages came from, for replicas that the configuration here does not name yet.
    pub(super) senders: BTreeMap<ReplicaId, NodeId>,
    /// When each other replica was heard last. raft-rs forgets at every check of its quorum whom it
    /// has heard, until they answer again: that is no sign of death.
    pub(super) heard: BTreeMap<ReplicaId, Time>,
    pub(super) freshness: Freshness,
    /// When something expires next.
    pub(super) expiry: Expiry,
    /// Since when a command is on its way that removes events.
    pub(super) forgetting_events: Option<Time>,
    /// Something happened since the node looked after it last.
    pub(super) is_stirred: bool,
    /// Ticks since the last heartbeat that raft-rs did not see; none if it sent the last one.
    pub(super) ticks_at_rest: Option<usize>,
    /// A truncation is on its way, through this index. Forgotten whenever a command of the node's
    /// own is dropped, so that it is proposed again.
    pub(super) truncating: Option<LogIndex>,
    /// Whether voters who stay still live, before others lose their vote.
    pub(super) roll_call: Option<RollCall>,
    pub(super) record_dirty: bool,
    pub(super) progress_dirty: bool,
    /// Committed entries that wait to be applied.
    pub(super) committed: VecDeque<Entry>,
    /// Changes of group 0's state on disk since it was written as a whole.
    pub(super) changes_kept: usize,
    /// Comparisons of digests.
    pub(super) verifier: Verifier,
    /// No move waits for what the learners of this leader have.
    learners_at_leisure: bool,
    /// Whether its data can be read.
    pub(super) condition: Condition,
    /// Since the start, a leader's entries have followed those that are here: none is forgotten.
    pub(super) is_log_proven: bool,
    /// Which leaders' logs match this one.
    pub(super) prefix: Prefix,
    /// The replica applied its own removal.
    pub(super) ended: bool,
}

/// What surrounds a replica when it starts.
pub(crate) struct Origin<'a> {
    pub now: Time,
    pub settings: &'a Settings,
    pub logger: &'a slog::Logger,
}

/// How a replica comes into being.
pub(crate) enum Birth {
    /// With its group, which begins here: a synthetic snapshot of an empty partition, or of the cluster state.
    Founder(LogPosition, Configuration),
    /// With a partition that restarts empty, and issues versions above this one.
    Restart(Version, Configuration),
    /// Later: it knows nothing until the leader sends a snapshot.
    Later,
}

impl Birth {
    /// What a replica born now has on disk.
    pub fn records(
        self,
        replica: ReplicaId,
        rank: u8,
        generation: Generation,
    ) -> (ReplicaRecord, Progress) {
        let (position, configuration, version) = match self {
            Self::Founder(position, configuration) => (position, configuration, Version(0)),
            Self::Restart(version, configuration) => (BIRTH, configuration, version),
            Self::Later => (LogPosition::default(), Configuration::default(), Version(0)),
        };
        let record = ReplicaRecord {
            replica,
            rank,
            generation,
            truncated: position,
            terms: Vec::new(),
            configuration,
            compared: Comparison::default(),
            tenures: Vec::new(),
            is_set_aside: false,
        };
        let progress = Progress {
            term: position.term,
            commit: position.index,
            applied: position,
            state: PartitionState { version, ..PartitionState::default() },
            ..Progress::default()
        };
        (record, progress)
    }
}

impl<R> Replica<R> {
    /// A replica from what is on disk.
    pub fn boot(boot: BootReplica, machine: Machine, gate: ReadGate, origin: &Origin<'_>) -> Self {
        let Origin { now, settings, logger } = *origin;
        let BootReplica { group, record, progress, tail, generation_max } = boot;
        let id = record.replica;
        let rank = record.rank;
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
        gate.note_applied_clock(progress.state.clock_ms);
        gate.note_commit(progress.commit);
        let mut replica = Self {
            group,
            id,
            raw,
            machine,
            waiting: Waiting::default(),
            proposals: Proposals::default(),
            reads: Reads::default(),
            leadership: Leadership::new(now, rank),
            snapshots: Snapshots::new(generation_max.max(generation)),
            gate: Arc::new(gate),
            held: VecDeque::new(),
            vote_sync: None,
            fetching: BTreeMap::new(),
            senders: BTreeMap::new(),
            heard: BTreeMap::new(),
            freshness: Freshness::new(now),
            expiry: Expiry::default(),
            forgetting_events: None,
            is_stirred: true,
            ticks_at_rest: None,
            truncating: None,
            roll_call: None,
            record_dirty: false,
            progress_dirty: false,
            committed: VecDeque::new(),
            changes_kept: 0,
            verifier: Verifier::default(),
            learners_at_leisure: false,
            condition: Condition::default(),
            is_log_proven: false,
            prefix: Prefix::default(),
            ended: false,
        };
        if replica.is_set_aside() {
            replica.gate.close();
        }
        replica.pin_election_timeout(settings);
        replica
    }

    pub fn id(&self) -> ReplicaId {
        self.id
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    pub fn gate(&self) -> Arc<ReadGate> {
        Arc::clone(&self.gate)
    }

    /// The cluster state, if this is a replica of group 0 that has one.
    pub fn cluster_state(&self) -> Option<&Arc<ClusterState>> {
        match &self.machine {
            Machine::Cluster(state) => state.as_ref(),
            Machine::Partition { .. } => None,
        }
    }

    /// The cluster state with all that is in the log, committed or not: what a replica knows that is left alone.
    pub fn last_cluster_state(&self) -> Option<Arc<ClusterState>> {
        let mut state = Arc::clone(self.cluster_state()?);
        for entry in self.log().unapplied() {
            let is_command = entry.get_entry_type() == EntryType::EntryNormal;
            let commands: Vec<ClusterCommand> = match is_command && !entry.data.is_empty() {
                true => codec::decode(&entry.data).ok()?,
                false => Vec::new(),
            };
            for command in commands {
                let _ = cluster::apply(Arc::make_mut(&mut state), Revision(entry.index), command);
            }
        }
        Some(state)
    }

    /// What is on disk of the replica once it is alone in its group, as this member. The log stays as it is: all of it
    /// will be committed, and the changes of configuration in it are passed over.
    pub fn alone(&self, member: Member, revision: Revision) -> BootReplica {
        let log = self.log();
        let configuration = Configuration {
            changed_at: log.last(),
            revision,
            ..Configuration::of_voters(&[member])
        };
        BootReplica {
            group: self.group,
            record: ReplicaRecord {
                replica: member.replica,
                configuration,
                is_set_aside: false,
                ..log.record.clone()
            },
            progress: Progress { vote: ReplicaId(0), ..log.progress },
            tail: log.unapplied(),
            generation_max: self.generation_max(),
        }
    }

    /// Whether a turn has something to do for the group.
    pub fn wants_turn(&self) -> bool {
        !self.waiting.is_empty() || self.raw.has_ready()
    }

    /// Whether something waits for this sync, which is the last one asked for.
    pub fn waits_for(&self, sync: SyncId) -> bool {
        self.held.back().is_some_and(|held| held.sync == sync)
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

    /// Whether a comparison of digests is on its way that a move waits for.
    pub fn is_verifying(&self) -> bool {
        self.verifier.is_busy()
    }

    /// Whether all copies are being compared though nothing waits for it.
    pub fn is_scrubbing(&self) -> bool {
        self.verifier.is_scrubbing()
    }

    /// Whether the replica applied its own removal.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// The highest generation that this replica has used.
    pub fn generation_max(&self) -> Generation {
        self.snapshots.generation_max()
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

    /// Takes a message from another replica.
    pub fn step(&mut self, from: NodeId, mut message: Message, turn: &mut Turn<'_, R>) {
        if message.to != self.id.get() || message.from == 0 {
            return;
        }
        if let Err(why) = self.check_message(from, &message) {
            turn.effects.push(Effect::MessageRefused { from, group: self.group, why });
            return;
        }
        if !self.admits(from, &message, turn) {
            return;
        }
        let sender = ReplicaId(message.from);
        if self.configuration().node_of(sender).is_none() {
            if self.senders.len() >= SENDERS_MAX {
                self.senders.clear();
            }
            self.senders.insert(sender, from);
        }
        if self.leadership.refuses(&message, turn) {
            return;
        }
        if message.get_msg_type() == MessageType::MsgTimeoutNow && !self.is_log_durable() {
            return;
        }
        if self.has_forgotten(&message) {
            return;
        }
        if message.get_msg_type() == MessageType::MsgAppend
            && !message.entries.is_empty()
            && self.refuses_entries(turn)
        {
            // As if they had been lost: the leader sends them again, and this replica catches up later.
            // One that lacks what comes before them still says so, and a new leader's first entry, which is empty,
            // is taken: without it there would be no reads either.
            let empty = message.entries.iter().take_while(|entry| entry.data.is_empty()).count();
            message.entries.truncate(empty);
            message.commit = message.commit.min(message.index + empty as u64);
        }
        if message.get_msg_type() == MessageType::MsgSnapshot {
            // Group 0's carries all that belongs to it.
            let is_whole = matches!(self.machine, Machine::Cluster(_));
            if !is_whole && !self.snapshot_arrived(&message, turn) {
                return;
            }
        }
        self.step_raft(message, turn);
    }

    /// Holds every message of a replica just born until it is durable.
    pub fn hold_until(&mut self, sync: SyncId) {
        self.held.push_back(Held { sync, ready: 0, messages: Vec::new() });
    }

    /// The replica ends: whoever waits is answered.
    pub fn abandon(&mut self, turn: &mut Turn<'_, R>) {
        self.refuse_waiting(turn);
        self.abandon_reads(turn);
        self.proposals.abandon(turn);
        self.abandon_copies(turn);
        self.gate.set_lease(Time::ZERO);
    }

    /// Hands a message to raft-rs and notes a sign of life of the leader.
    pub fn step_raft(&mut self, message: Message, turn: &mut Turn<'_, R>) {
        let sender = message.from;
        if self.is_leader() && self.configuration().contains(ReplicaId(sender)) {
            self.heard.insert(ReplicaId(sender), turn.now);
        }
        let from_leader = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        let term = message.term;
        let beat = Beat::of(&message);
        let follows = (!self.is_log_proven && message.get_msg_type() == MessageType::MsgAppend)
            .then_some((message.index, message.log_term));
        if self.is_leader() && message.request_snapshot != INVALID_INDEX {
            self.verifier.data_given_up(ReplicaId(sender));
        }
        self.step_sparing(message, turn);
        if from_leader && self.raw.raft.term == term && self.raw.raft.leader_id == sender {
            self.leadership.heard_from_leader(turn.now);
            self.is_log_proven |=
                follows.is_some_and(|(index, term)| self.raw.raft.raft_log.match_term(index, term));
        }
        if let Some(beat) = beat {
            self.note_beat(&beat, turn.now);
        }
        self.pin_election_timeout(turn.settings);
    }

    /// Sends a Raft message to the node of its receiver; drops it if that is not known.
    pub fn send(&self, mut message: Message, turn: &mut Turn<'_, R>) {
        let from_leader = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        if turn.muted && from_leader {
            return;
        }
        self.stamp(&mut message, turn.now);
        let receiver = ReplicaId(message.to);
        let Some(to) = self.node_of(receiver) else { return };
        if message.get_msg_type() == MessageType::MsgAppend {
            let follows = self.follows_as_learner(receiver);
            if follows && message.entries.is_empty() && turn.learner_mail.holds(to, self.group) {
                // An answer to a heartbeat asks for what is held already.
                return;
            }
            if follows && !message.entries.is_empty() {
                let due = turn.now + self.learner_patience();
                turn.learner_mail.hold(to, self.group, message, due, turn.effects);
                return;
            }
            // It became a voter just now, or has to be probed: nothing may come after this.
            turn.learner_mail.release_group(to, self.group, turn.effects);
        }
        let message = PeerMessage::Raft { group: self.group, message };
        turn.effects.push(Effect::Send { to, message });
    }

    /// How long a learner's entries may wait beyond the next tick.
    fn learner_patience(&self) -> Duration {
        let at_leisure = self.learners_at_leisure && !self.verifier.is_busy();
        if at_leisure { LEISURE } else { Duration::ZERO }
    }

    /// Says whether no move waits for what the learners have; if one begins to, what is held for them
    /// leaves.
    pub fn set_leisure(&mut self, at_leisure: bool, turn: &mut Turn<'_, R>) {
        let was = std::mem::replace(&mut self.learners_at_leisure, at_leisure);
        if was && !at_leisure {
            self.hurry_learners(turn);
        }
    }

    /// Sends what is held for the learners.
    pub fn hurry_learners(&self, turn: &mut Turn<'_, R>) {
        for node in self.configuration().members.iter().map(|member| member.node) {
            turn.learner_mail.release_group(node, self.group, turn.effects);
        }
    }

    /// Whether a replica counts in no quorum, and raft-rs sends it entries without waiting for the
    /// acknowledgement of those before.
    fn follows_as_learner(&self, receiver: ReplicaId) -> bool {
        let progress = self.raw.raft.prs().get(receiver.get());
        self.group != GroupId::CLUSTER
            && self.configuration().learners.contains(&receiver)
            && progress.is_some_and(|progress| progress.state == ProgressState::Replicate)
    }
}

/// The last place among owners that has an election range of its own; later ones share it.
pub(crate) const RANK_MAX: u8 = 7;

/// Senders remembered per replica; more than any configuration has.
const SENDERS_MAX: usize = 16;
