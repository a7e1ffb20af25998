//! Schedules the rebuilds of a damaged replica. [`crate::rebuild`] has the rules.
//!
//! While no snapshot is arriving, the replica surveys the other members once a second. The survey
//! shows whether to keep waiting for a snapshot or to start a rebuild.

use std::time::Duration;

use placement::NodeId;

use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{Generation, LogPosition, ReplicaId, SyncId, Term};
use crate::level::Level;
use crate::message::PeerMessage;
use crate::rebuild::{
    self, Basis, DiscardIntent, Outcome, Rebuilt, ReplicaState, RowRange, SurveyQuery, Task,
};
use crate::time::Time;

/// The pause between two surveys, and the timeout of a survey. Scaled with the election timeout.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt doubles up to this many times.
const DOUBLINGS_MAX: u32 = 3;

/// The repair of one damaged replica.
#[derive(Debug, Default)]
pub(crate) struct Rebuilder {
    phase: Phase,
    failures: u32,
    attempt_not_before: Time,
    /// The ranges that the last attempt could not read anywhere.
    unreadable: Vec<RowRange>,
    /// Once an operator has discarded those ranges: the evicted members, which cannot object.
    discard_without: Option<Vec<NodeId>>,
    /// Whether a read has failed on a sole voter, which keeps serving the other rows.
    pub has_failed_reads: bool,
    /// Whether the last survey has shown that the leader cannot send the requested snapshot.
    pub is_request_futile: bool,
    /// The other members that the last survey has found damaged. They cannot take over the leadership.
    pub damaged: Vec<ReplicaId>,
    /// See [`SurveyQuery::tag`].
    tag: u64,
    /// The term of the last survey by a leader, and its [`SurveyQuery::leader_truncated`].
    leader_truncated: Option<(Term, LogPosition)>,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Waiting {
        until: Time,
    },
    Surveying {
        until: Time,
        states: Vec<ReplicaState>,
    },
    Running {
        generation: Generation,
        is_discarding: bool,
    },
    /// The replica switches to the generation when it is next driven.
    Finished(Generation, Box<Rebuilt>),
    /// The replica has switched to a generation without the discarded rows, and serves after this sync.
    Syncing(SyncId),
}

impl Rebuilder {
    /// Returns whether the replica must stay at its applied index.
    pub fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running { .. } | Phase::Finished(..) | Phase::Syncing(_))
    }

    pub fn is_syncing(&self) -> bool {
        matches!(self.phase, Phase::Syncing(_))
    }

    /// Returns whether an operator has asked for a discard that is not durable yet.
    pub fn is_discarding(&self) -> bool {
        self.discard_without.is_some() || self.is_syncing()
    }

    /// Returns whether an attempt relies on the promises of the other members, or has succeeded.
    pub fn has_started_discard(&self) -> bool {
        matches!(
            self.phase,
            Phase::Running { is_discarding: true, .. } | Phase::Finished(..) | Phase::Syncing(_)
        )
    }

    /// Describes the rows that are known to be unreadable on every replica.
    pub fn describe_unreadable(&self) -> Vec<String> {
        match self.unreadable.is_empty() && self.has_failed_reads {
            true => vec!["the keys whose reads fail".to_owned()],
            false => self.unreadable.iter().map(ToString::to_string).collect(),
        }
    }

    /// Starts a survey when one is due. Returns the responses of a survey that has ended.
    pub fn survey<R>(
        &mut self,
        raft: &RaftGroup,
        turn: &mut Turn<'_, R>,
    ) -> Option<Vec<ReplicaState>> {
        let next = turn.now + turn.settings.scaled(SURVEY_INTERVAL);
        let others = || raft.configuration().members.iter().filter(|it| it.replica != raft.id);
        if self.tag == 0 && raft.snapshot_need().is_some() {
            self.ignore_earlier_responses(turn);
        }
        let query = self.query(raft, turn.level);

        match &mut self.phase {
            Phase::Idle => self.phase = Phase::Waiting { until: next },
            Phase::Waiting { until } if turn.now >= *until => {
                for member in others() {
                    let message = PeerMessage::ReplicaQuery { group: raft.group, query };
                    turn.effects.push(Effect::Send { to: member.node, message });
                }
                self.phase = Phase::Surveying { until: next, states: Vec::new() };
            }
            Phase::Surveying { until, states }
                if turn.now >= *until || states.len() >= others().count() =>
            {
                let states = std::mem::take(states);
                self.phase = Phase::Waiting { until: next };
                return Some(states);
            }
            Phase::Waiting { .. }
            | Phase::Surveying { .. }
            | Phase::Running { .. }
            | Phase::Finished(..)
            | Phase::Syncing(_) => {}
        }
        None
    }

    fn query(&self, raft: &RaftGroup, level: Level) -> SurveyQuery {
        let log = raft.log();
        let intent = DiscardIntent {
            discarder: raft.id,
            applied: log.progress.applied.index,
            discards: log.progress.state.discards,
            truncated: log.record.truncated.index,
        };
        let is_discarding = self.is_discarding() && level >= Level::DURABLE_DISTRUST;
        let is_leader = raft.is_leader() && level >= Level::DURABLE_DISTRUST;
        SurveyQuery {
            tag: self.tag,
            discard: is_discarding.then_some(intent),
            leader_truncated: is_leader.then_some(log.record.truncated),
        }
    }

    /// Records where the log of this replica's damaged leader starts.
    pub fn note_leader_truncated(&mut self, raft: &RaftGroup, truncated: LogPosition) {
        self.leader_truncated = Some((raft.term(), truncated));
    }

    /// Returns whether this replica can follow its damaged leader only by a snapshot. The length of its
    /// log does not show that, because the uncommitted entries may conflict with the leader's.
    pub fn is_cut_off(&self, raft: &RaftGroup) -> bool {
        self.leader_truncated.is_some_and(|(term, truncated)| {
            term == raft.term()
                && raft.committed() < truncated.index
                && raft.log().term_of(truncated.index) != Some(truncated.term)
        })
    }

    /// Starts the survey in progress again, under a new tag.
    fn ignore_earlier_responses<R>(&mut self, turn: &Turn<'_, R>) {
        if turn.level >= Level::DURABLE_DISTRUST {
            self.tag = turn.now.as_nanos().max(self.tag + 1);
            if let Phase::Surveying { .. } = self.phase {
                self.phase = Phase::Waiting { until: turn.now };
            }
        }
    }

    /// Records another member's response to the survey.
    pub fn note_state(&mut self, state: ReplicaState) {
        if let Phase::Surveying { states, .. } = &mut self.phase
            && state.tag == self.tag
        {
            states.retain(|known| known.source.member != state.source.member);
            states.push(state);
        }
    }

    pub fn is_attempt_due(&self, now: Time) -> bool {
        now >= self.attempt_not_before
    }

    /// Starts an attempt after a survey.
    pub fn start<R>(
        &mut self,
        raft: &RaftGroup,
        (own, others): (&ReplicaState, &[ReplicaState]),
        basis: Basis,
        generation: Generation,
        turn: &mut Turn<'_, R>,
    ) {
        let partition = raft.group.partition().expect("group 0 has no rows that could be damaged");
        let truncated = raft.log().record.truncated.index;
        let is_allowed = |evicted: &Vec<NodeId>| {
            rebuild::may_discard(own, truncated, others, raft.configuration(), evicted)
                && (turn.level < Level::DURABLE_DISTRUST || rebuild::have_promised(own, others))
        };
        let is_discarding =
            !self.unreadable.is_empty() && self.discard_without.as_ref().is_some_and(is_allowed);

        let unreadable = self.unreadable.clone();
        let task = Task { partition, generation, basis, unreadable, is_discarding };
        turn.effects.push(Effect::Rebuild(Box::new(task)));
        self.phase = Phase::Running { generation, is_discarding };
    }

    pub fn attempt_ended<R>(
        &mut self,
        raft: &RaftGroup,
        generation: Generation,
        outcome: Outcome,
        turn: &mut Turn<'_, R>,
    ) {
        if !matches!(self.phase, Phase::Running { generation: running, .. } if running == generation)
        {
            // The generation was swept when the attempt was cancelled.
            return;
        }

        match outcome {
            Outcome::Rebuilt(rebuilt) => {
                self.phase = Phase::Finished(generation, rebuilt);
                return;
            }
            Outcome::Unreadable(ranges) => self.unreadable = ranges,
            Outcome::Failed => {}
        }

        raft.sweep_generation(generation, turn);
        self.phase = Phase::Idle;
        self.attempt_not_before =
            turn.now + SURVEY_INTERVAL * 2_u32.pow(self.failures.min(DOUBLINGS_MAX));
        self.failures = self.failures.saturating_add(1);
    }

    /// Takes a complete generation, and forgets the damage.
    pub fn take_finished(&mut self) -> Option<(Generation, Rebuilt)> {
        let Phase::Finished(generation, rebuilt) = &self.phase else { return None };
        let finished = (*generation, Rebuilt::clone(rebuilt));
        *self = Self { tag: self.tag, ..Self::default() };
        Some(finished)
    }

    pub fn await_sync(&mut self, sync: SyncId) {
        self.phase = Phase::Syncing(sync);
    }

    /// Returns whether the awaited sync has just completed.
    pub fn take_synced<R>(&mut self, turn: &Turn<'_, R>) -> bool {
        let is_synced = matches!(self.phase,
            Phase::Syncing(sync) if turn.completed_syncs.completed_at(sync).is_some());
        if is_synced {
            self.phase = Phase::Idle;
        }
        is_synced
    }

    /// Lets the next attempts discard the unreadable ranges.
    pub fn allow_discard<R>(&mut self, evicted: Vec<NodeId>, turn: &Turn<'_, R>) {
        if !self.unreadable.is_empty() || self.has_failed_reads {
            self.discard_without = Some(evicted);
            self.attempt_not_before = Time::ZERO;
            self.ignore_earlier_responses(turn);
        }
    }

    /// Ends any attempt and any discard of this replica, because another replica is about to discard.
    pub fn yield_to_discard<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if let Phase::Running { generation, .. } = self.phase {
            raft.sweep_generation(generation, turn);
            self.phase = Phase::Idle;
        }
        self.discard_without = None;
        self.ignore_earlier_responses(turn);
    }

    /// Ends any attempt, and forgets the results of earlier ones.
    pub fn cancel<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if let Phase::Running { generation, .. } | Phase::Finished(generation, _) = self.phase {
            raft.sweep_generation(generation, turn);
        }
        *self = Self { tag: self.tag, ..Self::default() };
    }
}
