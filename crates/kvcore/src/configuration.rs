//! The applied Raft configuration of a group.

pub use migration::Member;
use placement::NodeId;
use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};

use crate::ids::{LogIndex, ReplicaId, Revision};

/// A group's applied configuration: its voters and learners, and their nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The voters. In a joint configuration, the voters of the incoming half.
    pub voters: Vec<ReplicaId>,
    /// The learners, which receive the log but count toward no quorum.
    pub learners: Vec<ReplicaId>,
    /// Voters of the outgoing half; empty unless the configuration is joint.
    pub voters_outgoing: Vec<ReplicaId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: Vec<ReplicaId>,
    /// The node of each replica above, sorted by replica ID.
    pub members: Vec<Member>,
    /// The log index of the last change.
    pub conf_change_index: LogIndex,
    /// The view revision under which the last change was made. A leader with an older view makes no
    /// change.
    pub revision: Revision,
}

impl Configuration {
    /// Returns a configuration with these voters and no learners.
    #[must_use]
    pub fn of_voters(members: &[Member]) -> Self {
        let mut members = members.to_vec();
        members.sort_unstable();
        Self {
            voters: members.iter().map(|member| member.replica).collect(),
            members,
            ..Self::default()
        }
    }

    /// Whether a replica votes in either half.
    #[must_use]
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.voters_outgoing.contains(&replica)
    }

    /// Whether a replica is a voter, and remains a voter after a joint configuration is left.
    #[must_use]
    pub fn is_staying_voter(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica)
    }

    /// Whether a replica is part of the configuration in any role.
    #[must_use]
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica)
            || self.learners.contains(&replica)
            || self.learners_next.contains(&replica)
    }

    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Returns the node that holds a replica.
    #[must_use]
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.members.iter().find(|member| member.replica == replica).map(|member| member.node)
    }

    /// Whether the voters on the nodes that `has_node` selects form a majority. A joint
    /// configuration needs a majority of both halves.
    #[must_use]
    pub fn has_majority(&self, has_node: impl Fn(NodeId) -> bool) -> bool {
        self.is_majority(|voter| self.node_of(voter).is_some_and(&has_node))
    }

    /// Like [`Configuration::has_majority`], for the voters that `has_voter` selects.
    #[must_use]
    pub fn is_majority(&self, has_voter: impl Fn(ReplicaId) -> bool) -> bool {
        let votes = |voter: &&ReplicaId| has_voter(**voter);
        [&self.voters, &self.voters_outgoing].into_iter().all(|voters| {
            voters.is_empty() || voters.iter().filter(votes).count() > voters.len() / 2
        })
    }

    /// Converts to raft-rs's `ConfState`.
    #[must_use]
    pub fn to_conf_state(&self) -> ConfState {
        let raw = |ids: &[ReplicaId]| ids.iter().map(|id| id.get()).collect::<Vec<_>>();
        let mut state = ConfState::default();
        state.set_voters(raw(&self.voters));
        state.set_learners(raw(&self.learners));
        state.set_voters_outgoing(raw(&self.voters_outgoing));
        state.set_learners_next(raw(&self.learners_next));
        state
    }

    /// Converts from raft-rs's `ConfState`, and looks up each replica's node in `known`.
    #[must_use]
    pub fn from_conf_state(state: &ConfState, known: &[Member]) -> Self {
        // raft-rs keeps unordered sets. Sorting makes the result identical on all replicas.
        let ids = |raw: &[u64]| {
            let mut ids: Vec<_> = raw.iter().copied().map(ReplicaId).collect();
            ids.sort_unstable();
            ids
        };
        let mut configuration = Self {
            voters: ids(state.get_voters()),
            learners: ids(state.get_learners()),
            voters_outgoing: ids(state.get_voters_outgoing()),
            learners_next: ids(state.get_learners_next()),
            ..Self::default()
        };
        configuration.members =
            known.iter().copied().filter(|member| configuration.contains(member.replica)).collect();
        configuration.members.sort_unstable();
        configuration.members.dedup();
        configuration
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joint_configuration_needs_a_majority_of_both_halves() {
        let on_node = |node: u64| Member {
            replica: ReplicaId(10 + node),
            node: NodeId::from_u128(u128::from(node)),
        };
        let mut configuration = Configuration::of_voters(&[1, 2, 3, 4, 5].map(on_node));
        configuration.voters = [1, 2, 3].map(|node| on_node(node).replica).to_vec();
        let has = |configuration: &Configuration, nodes: &[u128]| {
            configuration.has_majority(|node| nodes.contains(&node.as_u128()))
        };
        assert!(has(&configuration, &[1, 2]) && !has(&configuration, &[1, 4, 5]));
        configuration.voters_outgoing = [3, 4, 5].map(|node| on_node(node).replica).to_vec();
        assert!(!has(&configuration, &[1, 2]), "no majority of the outgoing voters");
        assert!(!has(&configuration, &[4, 5]), "no majority of the incoming voters");
        assert!(has(&configuration, &[1, 3, 4]));
    }
}
