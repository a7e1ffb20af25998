//! The logs that an older release has written. The real `apply` computes the state after each entry.

use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{
    self, AccessToken, AccessTokenId, ClusterCommand, ClusterOutcome, ClusterState, Health,
    PlanProposal, RateLimit, Scopes, SettingsChange,
};
use kvcore::configuration::{Configuration, Member};
use kvcore::partition::{Command, Condition, EntryPayload, PartitionState, RecordMap};
use kvcore::storage::{Comparison, Progress, ReplicaRecord, Trust, WriteOp};
use kvcore::{Generation, GroupId, LogIndex, LogPosition, Revision, Term, codec};
use migration::PlanKind;
use placement::{Change, NodeId, PartitionId};
use raft::eraftpb::Entry;

use super::{Loss, old_levels};
use crate::simulation::fixtures::{node_id, partition_of, registration};
use crate::simulation::operator::spec;
use crate::simulation::profile::Setup;
use crate::simulation::rng::Rng;

/// The term of all old entries. Every later leader has a higher term.
pub(super) const OLD_TERM: Term = Term(2);
/// The position that precedes every group's first entry.
const START: LogPosition = LogPosition { index: LogIndex(1), term: Term(1) };
const KEYS_PER_PARTITION: usize = 4;

/// The first levels with these features.
const ENTRY_TIMES: u8 = 2;
const AUTOMATIC_REPAIRS: u8 = 2;
const SCRUBS: u8 = 3;
const TOKENS_AND_LIMITS: u8 = 4;

/// One group's log. A majority has all entries, so none may be lost.
pub(super) struct Log {
    entries: Vec<Entry>,
    /// The number of entries that every replica has applied.
    applied_min: usize,
    /// The number of entries that some replica has applied. It exceeds `applied_min` by at least 2.
    applied_max: usize,
}

/// How many entries of a log one replica has applied, knows to be committed, and has stored.
#[derive(Clone, Copy)]
pub(super) struct Prefix {
    pub member: Member,
    pub applied: usize,
    committed: usize,
    stored: usize,
}

impl Log {
    /// Creates a log with its leader's empty entry.
    fn new() -> Self {
        let mut log = Self { entries: Vec::new(), applied_min: 0, applied_max: 0 };
        log.push(Vec::new());
        log
    }

    /// Appends an entry, and returns its index.
    fn push(&mut self, data: Vec<u8>) -> u64 {
        let index = position(self.entries.len() + 1).index.get();
        let term = OLD_TERM.get();
        self.entries.push(Entry { index, term, data: data.into(), ..Entry::default() });
        index
    }

    /// Returns the entries that some replica has applied.
    pub fn applied_entries(&self) -> &[Entry] {
        &self.entries[..self.applied_max]
    }

    /// Draws a number of entries that some replica has applied at some time.
    pub fn draw_applied(&self, rng: &mut Rng) -> usize {
        between(self.applied_min, self.applied_max, rng)
    }

    /// Draws three different applied indexes. The replica that is furthest behind may also lack entries,
    /// unless it is the only survivor.
    pub fn draw_prefixes(&self, members: &[Member], dead: &[NodeId], rng: &mut Rng) -> Vec<Prefix> {
        let middle = between(self.applied_min + 1, self.applied_max - 1, rng);
        let lowest = between(self.applied_min, middle - 1, rng);
        let mut members = members.to_vec();
        let first = rng.index(members.len());
        members.rotate_left(first);

        let mut prefixes = Vec::new();
        for (&member, applied) in members.iter().zip([self.applied_max, middle, lowest]) {
            let survives = |other: &Member| *other != member && !dead.contains(&other.node);
            let stored = match applied == lowest && members.iter().any(survives) {
                true => between(applied.max(1), self.entries.len(), rng),
                false => self.entries.len(),
            };
            let committed = between(applied, stored, rng);
            prefixes.push(Prefix { member, applied, committed, stored });
        }
        assert_eq!(prefixes.len(), members.len(), "old groups have at most three replicas");
        prefixes
    }

    /// Returns the writes that store a replica's log and metadata.
    pub fn replica(
        &self,
        group: GroupId,
        members: &[Member],
        prefix: &Prefix,
        state: PartitionState,
    ) -> Vec<WriteOp> {
        let entries = self.entries[..prefix.stored].to_vec();
        let rank = members.iter().position(|member| *member == prefix.member);
        let record = ReplicaRecord {
            replica: prefix.member.replica,
            rank: rank.and_then(|rank| u8::try_from(rank).ok()).expect("it is a member"),
            generation: Generation(1),
            truncated: START,
            terms: vec![position(1)],
            configuration: Configuration::of_voters(members),
            compared: Comparison::default(),
            term_ranges: Vec::new(),
            is_set_aside: false,
            copied_from: None,
            needs_comparison: false,
            is_log_in_doubt: false,
            trust: Trust::default(),
        };
        let progress = Progress {
            term: OLD_TERM,
            commit: position(prefix.committed).index,
            applied: position(prefix.applied),
            state,
            log_bytes: entries.iter().map(|entry| entry.data.len() as u64).sum(),
            ..Progress::default()
        };

        vec![
            WriteOp::Replica { group, record },
            WriteOp::Progress { group, progress },
            WriteOp::Append { group, entries },
        ]
    }
}

/// Returns the position that a log has after `count` entries.
fn position(count: usize) -> LogPosition {
    match count {
        0 => START,
        _ => LogPosition { index: LogIndex(START.index.get() + count as u64), term: OLD_TERM },
    }
}

/// Draws a number from `least` to `most`, inclusive.
fn between(least: usize, most: usize, rng: &mut Rng) -> usize {
    least + rng.index(most - least + 1)
}

/// Group 0's log.
pub(super) struct ClusterLog {
    pub log: Log,
    /// The state after each number of entries.
    pub states: Vec<Arc<ClusterState>>,
}

impl ClusterLog {
    pub fn new(setup: &Setup, initial: &Arc<ClusterState>, dead: &[NodeId], rng: &mut Rng) -> Self {
        let mut built = Self { log: Log::new(), states: vec![Arc::clone(initial); 2] };

        let mut spares = Vec::new();
        for number in setup.initial_nodes..setup.initial_nodes + setup.spares {
            let id = node_id(number, 0);
            built.push(ClusterCommand::Register(registration(number, id, setup)));
            spares.push(id);
        }
        built.log.applied_min = built.log.entries.len();

        built.configure(rng);
        if setup.old_disks.has_plan {
            built.join(&spares);
        }
        built.log.applied_max = built.log.entries.len();

        if let (Loss::MemberInRepair, [node]) = (setup.old_disks.loss, dead) {
            built.repair(*node, &spares);
        }
        built.scrub();
        if rng.chance(300) {
            built.raise_to_another_old_level(rng);
        }
        built
    }

    pub fn last_state(&self) -> &Arc<ClusterState> {
        self.states.last().expect("the initial state is first")
    }

    fn has_level(&self, number: u8) -> bool {
        self.last_state().level.get() >= number
    }

    fn push(&mut self, command: ClusterCommand) {
        let index = self.log.push(codec::encode(&vec![command.clone()]));
        let mut state = ClusterState::clone(self.last_state());
        let outcome = cluster::apply(&mut state, Revision(index), command);
        assert!(!matches!(outcome, ClusterOutcome::Rejected(_)), "an old command: {outcome:?}");
        self.states.push(Arc::new(state));
    }

    fn configure(&mut self, rng: &mut Rng) {
        let grace_ms = Some(rng.within(&(0..4000)));
        self.push(ClusterCommand::Configure(SettingsChange { grace_ms, ..Default::default() }));
        let moves_per_node = Some(2);
        let change = SettingsChange { moves_per_node, ..Default::default() };
        self.push(ClusterCommand::Configure(change));
        self.scrub();

        if self.has_level(TOKENS_AND_LIMITS) {
            let limit = RateLimit { reads: Some(100), writes: None };
            self.push(ClusterCommand::SetRateLimit { prefix: "limited/".into(), limit });
            let token = AccessToken {
                name: "old".to_owned(),
                hash: [7; 32],
                scopes: Scopes::default(),
                expires_at_ms: None,
            };
            self.push(ClusterCommand::CreateAccessToken { id: AccessTokenId(7), token });
        }
    }

    /// A repeated request has a different effect at level 3 than at the floor.
    fn scrub(&mut self) {
        if self.has_level(SCRUBS) {
            self.push(ClusterCommand::Scrub { at_ms: 1 });
        }
    }

    fn join(&mut self, spares: &[NodeId]) {
        let state = Arc::clone(self.last_state());
        let joins = spares.iter().map(|spare| Change::Join(spec(&state, *spare)));
        self.plan_first(joins.map(|join| (join, PlanKind::Changes)));
    }

    /// Starts an automatic repair if the level and the ring allow it, or else an operator's.
    fn repair(&mut self, dead: NodeId, spares: &[NodeId]) {
        self.push(ClusterCommand::SetHealth(vec![(dead, Health::Down)]));

        let state = Arc::clone(self.last_state());
        let replace = |spare: &NodeId| Change::ReplaceLost { old: dead, new: spec(&state, *spare) };
        let mut candidates = Vec::new();
        if self.has_level(AUTOMATIC_REPAIRS) {
            candidates.push((Change::Remove(dead), PlanKind::Repair));
        }
        candidates.extend(spares.iter().map(|spare| (replace(spare), PlanKind::Changes)));
        candidates.push((Change::Remove(dead), PlanKind::Changes));
        self.plan_first(candidates.into_iter());
    }

    /// Appends the first of these plans that the planner and group 0 accept.
    fn plan_first(&mut self, mut candidates: impl Iterator<Item = (Change, PlanKind)>) {
        let commands = candidates.find_map(|(change, kind)| self.commands_of_plan(change, kind));
        for command in commands.into_iter().flatten() {
            self.push(command);
        }
    }

    fn commands_of_plan(&self, change: Change, kind: PlanKind) -> Option<Vec<ClusterCommand>> {
        let mut state = ClusterState::clone(self.last_state());
        let plan = state.compute_plan(std::slice::from_ref(&change)).ok()?;
        let at_ms = state.ring.activated_at_ms();

        let mut commands = Vec::new();
        if kind == PlanKind::Changes {
            commands.push(ClusterCommand::Stage(change));
        }
        let proposal = PlanProposal { kind, ..PlanProposal::of(&plan, at_ms) };
        commands.push(ClusterCommand::Apply(Box::new(proposal)));

        let revision = state.revision;
        for command in commands.clone() {
            if let ClusterOutcome::Rejected(_) = cluster::apply(&mut state, revision, command) {
                return None;
            }
        }
        Some(commands)
    }

    fn raise_to_another_old_level(&mut self, rng: &mut Rng) {
        let state = self.last_state();
        let higher: Vec<_> = old_levels().filter(|level| *level > state.level).collect();
        let supported_by = state.nodes.keys().copied().collect();
        if let Some(&to) = rng.pick(&higher) {
            self.push(ClusterCommand::RaiseLevel { to, supported_by });
        }
    }
}

/// A partition's log of acknowledged puts.
pub(super) struct PartitionLog {
    pub log: Log,
    /// The state after each number of entries.
    pub states: Vec<(PartitionState, RecordMap)>,
    pub keys: Vec<Bytes>,
}

impl PartitionLog {
    pub fn new(cluster: &ClusterState, partition: PartitionId) -> Self {
        let names = (0..).map(|number| Bytes::from(format!("old-{number}")));
        let names = names.filter(|name| partition_of(cluster, name) == partition);
        let keys: Vec<Bytes> = names.take(KEYS_PER_PARTITION).collect();
        let has_times = cluster.level.get() >= ENTRY_TIMES;
        let clock_ms = if has_times { cluster.ring.activated_at_ms() } else { 0 };

        let mut log = Log::new();
        let mut state = PartitionState::default();
        let mut rows = RecordMap::default();
        let mut states = vec![(state, rows.clone()); 2];
        for key in &keys {
            let put = Command::Put {
                key: key.clone(),
                value: key.clone(),
                content_type: None,
                condition: Condition::Always,
            };
            let commands = vec![put.clone()];
            let payload = EntryPayload { commands, clock_ms, ..EntryPayload::default() };
            log.push(payload.encode());

            state.apply_entry_time(payload.entry_time());
            rows.apply(&mut state, put);
            states.push((state, rows.clone()));
        }

        log.applied_max = log.entries.len();
        Self { log, states, keys }
    }
}
