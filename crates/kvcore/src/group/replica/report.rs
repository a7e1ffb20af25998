//! Builds the replica's reports to the rest of the node.

use std::collections::BTreeSet;

use migration::{
    Follower, Installation, Milestones, Observed, ObservedTransfer, TransferProblem, Verification,
};
use placement::NodeId;
use raft::StateRole;

use super::Replica;
use crate::cluster::SurvivingReplica;
use crate::configuration::Member;
use crate::event::Effect;
use crate::group::Turn;
use crate::group::replica::summary::{GroupSummary, Role};
use crate::ids::{LogIndex, LogPosition, ReplicaId, Term};
use crate::message::{PeerMessage, TransferFailure};
use crate::time::Time;

impl<R> Replica<R> {
    /// Returns whether the replica may vote but has not caught up since the node started.
    pub fn is_catching_up(&self) -> bool {
        self.raft.gate.is_catching_up()
    }

    /// Describes this replica for a recovery. A snapshot that this turn is about to install counts
    /// as installed.
    pub fn surviving_replica(&self) -> SurvivingReplica {
        let surviving_replica = self.summary(None).surviving_replica();
        let Some(snapshot) = self.raft.raw.raft.snap() else { return surviving_replica };
        let metadata = snapshot.get_metadata();
        let last = LogPosition { index: LogIndex(metadata.index), term: Term(metadata.term) };
        SurvivingReplica { applied: last.index, last, ..surviving_replica }
    }

    /// `now_ms` is the cluster's wall time, if known.
    pub fn summary(&self, now_ms: Option<u64>) -> GroupSummary {
        let log = self.raft.log();
        let role = match self.raft.raw.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if log.record.configuration.is_voter(self.raft.id) => {
                Role::Follower
            }
            StateRole::Follower => Role::Learner,
        };

        GroupSummary {
            group: self.raft.group,
            replica: self.raft.id,
            role,
            leader: self.raft.leader_node(),
            term: self.raft.term(),
            commit: LogIndex(self.raft.raw.raft.raft_log.committed),
            applied: log.progress.applied.index,
            first: log.record.truncated.index.next(),
            last: log.last(),
            last_term: log.term_of(log.last()).unwrap_or_default(),
            log_bytes: log.progress.log_bytes,
            generation: log.record.generation,
            configuration: log.record.configuration.clone(),
            state: log.progress.state,
            compared: self.verifier.compared(&self.raft, now_ms),
            difference: self.verifier.difference(&self.raft),
            is_set_aside: self.raft.is_set_aside(),
            is_disputed: self.log_matcher.is_disputed(),
            is_damaged: self.raft.is_damaged(),
            unreadable: self.describe_unreadable(),
            needs_snapshot: self.raft.snapshot_need(),
            is_log_in_doubt: self.raft.is_log_in_doubt(),
            expiry_lag: self.expiry.lag(),
            stalled_on: self.stall.stalled_on(),
            outpaced: self.transfers.outpaced(&self.raft),
        }
    }

    /// Reports this replica's generation and applied index to its leader, unless its data cannot be
    /// trusted.
    pub fn report_installation(&self, to: NodeId, turn: &mut Turn<'_, R>) {
        let raft = &self.raft;
        let log = self.raft.log();
        if raft.leader_node() != Some(to) || raft.is_damaged() || raft.is_set_aside() {
            return;
        }
        let generation = log.record.generation.get();
        let applied = log.progress.applied.index;
        let installation = Installation { replica: raft.id, generation, applied };
        let message = PeerMessage::Installation { group: raft.group, installation };
        turn.effects.push(Effect::Send { to, message });
    }

    /// Returns the observed state of this leader's group, for reconciling moves. `is_healthy` tests
    /// a node, and `destroyed` lists the replicas that have reported their data destroyed.
    pub fn observed(
        &self,
        is_healthy: impl Fn(NodeId) -> bool,
        destroyed: &BTreeSet<ReplicaId>,
        turn: &Turn<'_, R>,
    ) -> Observed {
        let now = turn.now;
        let configuration = self.raft.configuration();
        let others = configuration.members.iter().filter(|member| member.replica != self.raft.id);
        let learners = configuration.learners.iter().chain(&configuration.learners_next);

        Observed {
            leader: self.raft.id,
            last_index: LogIndex(self.raft.raw.raft.raft_log.last_index()),
            committed: LogIndex(self.raft.raw.raft.raft_log.committed),
            voters: configuration.voters.clone(),
            outgoing: configuration.voters_outgoing.clone(),
            learners: learners.copied().collect(),
            conf_change_index: configuration.conf_change_index,
            followers: others.map(|member| self.follower(*member, &is_healthy, now)).collect(),
            verification: self.verifier.last().cloned(),
            destroyed: destroyed
                .iter()
                .copied()
                .filter(|id| !configuration.contains(*id))
                .collect(),
            installations: self.verifier.installations(),
            is_mismatch_known: self.verifier.difference(&self.raft).is_some(),
        }
    }

    /// Returns the milestones of [`Replica::observed`], without building the report.
    pub fn milestones(&self) -> Milestones {
        let followers =
            self.raft.raw.raft.prs().iter().filter(|(id, _)| **id != self.raft.id.get());
        let installed =
            followers.filter(|(id, it)| it.matched > 0 && !self.lacks_data(ReplicaId(**id)));
        Milestones {
            conf_change_index: self.raft.configuration().conf_change_index,
            installed: installed.count(),
            compared: self.verifier.last().map(Verification::index),
        }
    }

    /// raft-rs knows only of the snapshots that this leader has sent.
    fn lacks_data(&self, follower: ReplicaId) -> bool {
        self.raft.needs_snapshot(follower) || self.raft.is_cut_off(follower)
    }

    fn follower(
        &self,
        member: Member,
        is_healthy: &impl Fn(NodeId) -> bool,
        now: Time,
    ) -> Follower {
        let progress = self.raft.raw.raft.prs().get(member.replica.get());
        let matched = progress.map_or(0, |it| it.matched);
        Follower {
            member,
            matched: LogIndex(matched),
            active: self.raft.is_alive(member.replica, now)
                && is_healthy(member.node)
                && !self.raft.is_far_behind(member.replica),
            needs_snapshot: self.lacks_data(member.replica),
            transfer: self.transfer_to(member.replica, now),
        }
    }

    fn transfer_to(&self, replica: ReplicaId, now: Time) -> ObservedTransfer {
        let Some(transfer) = self.transfers.state_for(&self.raft, replica) else {
            let bytes = self.transfers.bytes_installed(replica);
            return ObservedTransfer {
                bytes_done: bytes,
                bytes_total: bytes,
                ..ObservedTransfer::default()
            };
        };
        let last_problem = transfer.last_failure.map(|failure| match failure {
            TransferFailure::DiskFull => TransferProblem::DiskFull,
            TransferFailure::LogOverrun { .. } => TransferProblem::LogTruncated,
            other @ (TransferFailure::CorruptChunk { .. }
            | TransferFailure::SnapshotMissing
            | TransferFailure::Stalled
            | TransferFailure::Storage(_)) => TransferProblem::Other(other.to_string()),
        });
        let wait = |at: Time| u64::try_from(at.since(now).as_millis()).unwrap_or(u64::MAX);
        ObservedTransfer {
            bytes_done: transfer.bytes_done,
            bytes_total: transfer.bytes_total,
            failures: transfer.failures,
            last_problem,
            retry_in_ms: transfer.next_attempt.map(wait),
        }
    }
}
