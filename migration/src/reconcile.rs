//! Reconciliation: the next step from the configuration that a group has to the one it should have.

use placement::NodeId;
use thiserror::Error;

use crate::ids::{Member, ReplicaId};
use crate::moves::Move;
use crate::observed::Observed;

/// Entries that a replica may be behind and still count as caught up: the log of about a heartbeat
/// under load. It bounds the work between a swap and the new voter's first acknowledgement.
pub const LAG_MAX: u64 = 256;

/// The configuration that a group should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// Who votes, in the order of the owners: the first should lead.
    pub voters: Vec<Member>,
    /// Who follows without a vote.
    pub learners: Vec<Member>,
}

impl Desired {
    /// What the published owners of a partition and its moves ask for.
    pub fn of<'a>(owners: &[Member], moves: impl Iterator<Item = &'a Move>) -> Self {
        let mut learners: Vec<Member> = Vec::new();
        for learner in moves.flat_map(Move::followers) {
            if !owners.contains(&learner) && !learners.contains(&learner) {
                learners.push(learner);
            }
        }
        Self { voters: owners.to_vec(), learners }
    }

    /// The same without the learners that must wait, since their node holds another member of the group. A recovered
    /// partition may be led by a replica that is to go, and a repair may want a new one on that node.
    #[must_use]
    pub fn beside(mut self, members: &[Member]) -> Self {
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

/// One change of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupStep {
    /// Add a replica that follows without a vote.
    AddLearner(Member),
    /// Enter the joint configuration: all moves of the partition at once.
    Swap {
        /// Learners that become voters.
        promote: Vec<ReplicaId>,
        /// Voters that become learners.
        demote: Vec<ReplicaId>,
    },
    /// Give the leadership to this voter of the incoming half, since the leader is on its way out.
    HandOver(ReplicaId),
    /// Leave the joint configuration.
    LeaveJoint,
    /// Remove a learner.
    Remove(ReplicaId),
}

/// What keeps a group from its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ChangeObstacle {
    /// A replica that is to vote is down, is not copied or is behind.
    #[error("the replica on {0} is down or behind")]
    Behind(NodeId),
    /// No voter of the incoming half can take the leadership.
    #[error("no new voter can lead")]
    NoSuccessor,
}

/// What a group does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// It has the configuration that is desired.
    Steady,
    /// A step can be taken.
    Step(GroupStep),
    /// A step is desired and cannot be taken yet.
    Wait(ChangeObstacle),
}

/// Compares what a group has with what is desired. Repeating the steps that this names, each once it
/// is applied, ends in [`Next::Steady`] from every configuration, as long as the desired voters live.
#[must_use]
pub fn reconcile(desired: &Desired, observed: &Observed) -> Next {
    if observed.is_joint() {
        return leave_joint(desired, observed);
    }
    // What has no place goes first: its node may hold no other replica of the group until it has.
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
    // All moves of a partition change hands together; a voter that is not ready would make the new
    // quorum weaker than the old one is.
    if let Some(behind) = desired.voters.iter().find(|it| !observed.is_close(it.replica, LAG_MAX)) {
        return Next::Wait(ChangeObstacle::Behind(behind.node));
    }
    let promote = promote.iter().map(|it| it.replica).collect();
    Next::Step(GroupStep::Swap { promote, demote })
}

/// A leader that stays leaves the joint configuration; one on its way out first hands over, so that
/// the group is led without a gap.
fn leave_joint(desired: &Desired, observed: &Observed) -> Next {
    if observed.voters.contains(&observed.leader) {
        return Next::Step(GroupStep::LeaveJoint);
    }
    let in_order =
        desired.voters.iter().map(|member| member.replica).chain(observed.voters.iter().copied());
    let ready = |replica: &ReplicaId| {
        observed.voters.contains(replica)
            && observed
                .follower(*replica)
                .is_some_and(|it| it.active && it.matched >= observed.changed_at)
    };
    match in_order.into_iter().find(ready) {
        Some(successor) => Next::Step(GroupStep::HandOver(successor)),
        None => Next::Wait(ChangeObstacle::NoSuccessor),
    }
}
