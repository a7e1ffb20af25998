//! Configuration changes. A leader proposes one change at a time, and enters and leaves joint
//! configurations explicitly.

use std::time::Duration;

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::configuration::{Configuration, Member};
use crate::group::raft_group::RaftGroup;
use crate::group::replication::leadership::Leadership;
use crate::group::turn::Turn;
use crate::group::write::propose::Proposer;
use crate::ids::{LogIndex, ReplicaId, Revision, Term};
use crate::time::Time;

/// A change of a group's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConfigurationChange {
    /// Adds a replica as a learner.
    AddLearner(Member),
    /// Enters a joint configuration. The `promote` replicas vote immediately, and the `demote`
    /// replicas become learners when the group leaves the joint configuration.
    Swap {
        /// Learners that become voters.
        promote: Vec<ReplicaId>,
        /// Voters that become learners.
        demote: Vec<ReplicaId>,
    },
    /// Leaves the joint configuration.
    LeaveJoint,
    /// Removes a learner.
    Remove(ReplicaId),
}

/// An empty entry that the remaining voters must acknowledge before other voters are demoted.
#[derive(Clone, Copy, Debug)]
struct LivenessCheck {
    term: Term,
    index: LogIndex,
    since: Time,
}

/// A slower acknowledgement does not show that the voter is still alive. Scaled with the election
/// timeout.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The data in the `context` field of a `ConfChangeV2`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ChangeContext {
    /// The added replicas and their nodes.
    added: Vec<Member>,
    /// The revision of the view under which the change was proposed.
    revision: Revision,
}

/// Proposes configuration changes on the leader.
#[derive(Debug, Default)]
pub(crate) struct ChangeProposer {
    /// The liveness check in progress.
    liveness_check: Option<LivenessCheck>,
}

impl ChangeProposer {
    /// Proposes a configuration change that was decided under the view with `revision`. Does
    /// nothing unless this leader may propose and the change applies to the current configuration.
    pub fn propose<R>(
        &self,
        raft: &mut RaftGroup,
        leadership: &Leadership<R>,
        proposer: &mut Proposer<R>,
        change: &ConfigurationChange,
        revision: Revision,
        turn: &Turn<'_, R>,
    ) {
        let is_allowed = raft.is_leader()
            && raft.may_serve(turn)
            && is_applicable(raft, change)
            && !raft.raw.raft.has_pending_conf()
            && !leadership.is_transferring();
        if !is_allowed {
            return;
        }
        let mut context = ChangeContext { added: Vec::new(), revision };
        let mut entry = to_raft(change, turn.faults.learner_counts());
        if let ConfigurationChange::AddLearner(member) = change {
            context.added.push(*member);
        }
        entry.context = codec::encode(&context).into();
        if raft.raw.propose_conf_change(Vec::new(), entry).is_ok() {
            proposer.note_proposal(raft, vec![None], turn.now);
        }
    }

    /// Returns whether all `voters` have just acknowledged a new entry. Proposes that entry if no
    /// check is in progress.
    ///
    /// A group with fewer voters may depend on a voter that has failed since its last heartbeat
    /// response.
    pub fn confirm_liveness<R>(
        &mut self,
        raft: &mut RaftGroup,
        proposer: &mut Proposer<R>,
        voters: &[ReplicaId],
        turn: &Turn<'_, R>,
    ) -> bool {
        let term = raft.term();
        let is_current = |check: &LivenessCheck| {
            check.term == term
                && turn.now.since(check.since) < turn.settings.scaled(LIVENESS_CHECK_TIMEOUT)
        };
        if let Some(check) = self.liveness_check.filter(is_current) {
            let prs = raft.raw.raft.prs();
            let matched = |id: &ReplicaId| prs.get(id.get()).map_or(0, |progress| progress.matched);
            let all = voters.iter().all(|id| matched(id) >= check.index.get());
            self.liveness_check = self.liveness_check.filter(|_| !all);
            return all;
        }
        if raft.is_leader() && raft.raw.propose(Vec::new(), Vec::new()).is_ok() {
            proposer.note_proposal(raft, vec![None], turn.now);
            let index = LogIndex(raft.raw.raft.raft_log.last_index());
            self.liveness_check = Some(LivenessCheck { term, index, since: turn.now });
        }
        false
    }
}

fn is_applicable(raft: &RaftGroup, change: &ConfigurationChange) -> bool {
    let now = raft.configuration();
    match change {
        ConfigurationChange::AddLearner(member) => !now.is_joint() && !now.contains(member.replica),
        ConfigurationChange::Swap { promote, demote } => {
            !now.is_joint()
                && promote.len() + demote.len() > 0
                && promote.iter().all(|id| now.learners.contains(id))
                && demote.iter().all(|id| now.voters.contains(id))
                && now.voters.len() + promote.len() > demote.len()
        }
        ConfigurationChange::LeaveJoint => now.is_joint(),
        ConfigurationChange::Remove(replica) => !now.is_joint() && now.learners.contains(replica),
    }
}

/// Records a configuration that raft-rs has applied.
pub(crate) fn configuration_changed(
    raft: &mut RaftGroup,
    state: &ConfState,
    context: &ChangeContext,
    index: LogIndex,
) {
    assert!(!state.get_voters().is_empty(), "a group always has voters");
    let log = raft.raw.mut_store();
    let before = &log.record.configuration;
    let known: Vec<Member> = before.members.iter().chain(&context.added).copied().collect();
    let revision = before.revision.max(context.revision);
    log.record.configuration = Configuration {
        conf_change_index: index,
        revision,
        ..Configuration::from_conf_state(state, &known)
    };
    raft.record_dirty = true;
}

fn to_raft(change: &ConfigurationChange, learner_counts: bool) -> ConfChangeV2 {
    let mut raft = ConfChangeV2::default();
    let single = |kind: ConfChangeType, replica: ReplicaId| {
        let mut single = ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = replica.get();
        single
    };
    match change {
        ConfigurationChange::AddLearner(member) => {
            let kind = match learner_counts {
                true => ConfChangeType::AddNode,
                false => ConfChangeType::AddLearnerNode,
            };
            raft.mut_changes().push(single(kind, member.replica));
        }
        ConfigurationChange::Swap { promote, demote } => {
            raft.set_transition(ConfChangeTransition::Explicit);
            let promoted = promote.iter().map(|id| single(ConfChangeType::AddNode, *id));
            let demoted = demote.iter().map(|id| single(ConfChangeType::AddLearnerNode, *id));
            raft.mut_changes().extend(promoted.chain(demoted));
        }
        ConfigurationChange::LeaveJoint => {}
        ConfigurationChange::Remove(replica) => {
            raft.mut_changes().push(single(ConfChangeType::RemoveNode, *replica));
        }
    }
    raft
}
