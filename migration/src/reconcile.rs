//! Reconciliation: computes the next step from a group's observed configuration toward its desired
//! configuration.

use placement::NodeId;
use thiserror::Error;

use crate::ids::{Member, ReplicaId};
use crate::moves::Move;
use crate::observed::Observed;

/// The maximum lag, in entries, at which a replica counts as caught up: about one heartbeat
/// interval of log under load. It bounds the work between a swap and the new voter's first
/// acknowledgment.
pub const LAG_MAX: u64 = 256;

/// The configuration that a group should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// The voters, in owner order. The first voter is the preferred leader.
    pub voters: Vec<Member>,
    pub learners: Vec<Member>,
}

impl Desired {
    /// Derives a partition's desired configuration from its published owners and its moves.
    pub fn of<'a>(owners: &[Member], moves: impl Iterator<Item = &'a Move>) -> Self {
        let mut learners: Vec<Member> = Vec::new();
        for learner in moves.flat_map(Move::followers) {
            if !owners.contains(&learner) && !learners.contains(&learner) {
                learners.push(learner);
            }
        }
        Self { voters: owners.to_vec(), learners }
    }

    /// Drops the learners that must wait because their node still holds another member of the
    /// group. For example, a recovered partition may be led by a replica that is due for removal,
    /// while a repair places a new replica on the same node.
    #[must_use]
    pub fn without_conflicts(mut self, members: &[Member]) -> Self {
        self.learners.retain(|learner| {
            members.contains(learner) || members.iter().all(|member| member.node != learner.node)
        });
        self
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        self.voters.iter().chain(&self.learners)
    }

    fn votes(&self, replica: ReplicaId) -> bool {
        self.voters.iter().any(|it| it.replica == replica)
    }
}

/// One configuration change or leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupStep {
    AddLearner(Member),
    /// Enters the joint configuration, for all moves of the partition together.
    Swap {
        /// Learners that become voters.
        promote: Vec<ReplicaId>,
        /// Voters that become learners.
        demote: Vec<ReplicaId>,
    },
    /// Transfers leadership to this incoming voter, because the leader is being demoted.
    TransferLeader(ReplicaId),
    LeaveJoint,
    /// Removes a learner.
    Remove(ReplicaId),
}

/// The reason why a group cannot take its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ChangeObstacle {
    /// A desired voter is down, has no snapshot yet, or is behind.
    #[error("the replica on {0} is down or behind")]
    Behind(NodeId),
    /// No incoming voter can take over leadership.
    #[error("no new voter can lead")]
    NoSuccessor,
}

/// The result of reconciliation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// The group has its desired configuration.
    Steady,
    /// The group can take this step.
    Step(GroupStep),
    /// A step is needed, but cannot be taken yet.
    Wait(ChangeObstacle),
}

/// Returns the next step toward the desired configuration.
///
/// Applying the returned steps one at a time reaches [`Next::Steady`] from any configuration, as
/// long as the desired voters are live.
#[must_use]
pub fn reconcile(desired: &Desired, observed: &Observed) -> Next {
    if observed.is_joint() {
        return leave_joint(desired, observed);
    }
    // Remove unwanted learners first, because a node can hold only one replica of a group.
    let extra = observed.learners.iter().find(|id| !desired.members().any(|it| it.replica == **id));
    if let Some(extra) = extra {
        return Next::Step(GroupStep::Remove(*extra));
    }
    if let Some(missing) = desired.members().find(|member| !observed.contains(member.replica)) {
        return Next::Step(GroupStep::AddLearner(*missing));
    }
    let promote: Vec<&Member> =
        desired.voters.iter().filter(|it| !observed.voters.contains(&it.replica)).collect();
    let demote: Vec<ReplicaId> =
        observed.voters.iter().copied().filter(|it| !desired.votes(*it)).collect();
    if promote.is_empty() && demote.is_empty() {
        return Next::Steady;
    }
    // All moves of a partition swap together. A voter that is not ready would make the new quorum
    // weaker than the old quorum.
    if let Some(behind) =
        desired.voters.iter().find(|it| !observed.is_caught_up(it.replica, LAG_MAX))
    {
        return Next::Wait(ChangeObstacle::Behind(behind.node));
    }
    let promote = promote.iter().map(|it| it.replica).collect();
    Next::Step(GroupStep::Swap { promote, demote })
}

/// Returns the next step out of a joint configuration. A leader that is being demoted transfers
/// leadership first, so that the group is never leaderless.
fn leave_joint(desired: &Desired, observed: &Observed) -> Next {
    if observed.voters.contains(&observed.leader) {
        return Next::Step(GroupStep::LeaveJoint);
    }
    let in_order =
        desired.voters.iter().map(|member| member.replica).chain(observed.voters.iter().copied());
    let ready = |replica: &ReplicaId| {
        observed.voters.contains(replica)
            && observed.follower(*replica).is_some_and(|it| {
                it.active && !it.needs_snapshot && it.matched >= observed.conf_change_index
            })
    };
    match in_order.into_iter().find(ready) {
        Some(successor) => Next::Step(GroupStep::TransferLeader(successor)),
        None => Next::Wait(ChangeObstacle::NoSuccessor),
    }
}
