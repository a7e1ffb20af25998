//! The reasons for rejecting a plan, with one variant per rule.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{CHANGES_MAX, Subject};
use crate::error::{PlacementError, SnapshotError};
use crate::ids::{NodeId, NodeName, PartitionId, Zone};
use crate::topology::ReplicationFactor;

/// The rule that a plan would violate, with the details that an operator needs.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PlanRejection {
    /// The changes leave the ring unchanged.
    #[error("the changes have no effect")]
    NothingToDo,
    /// There are more changes than a plan allows.
    #[error("a plan has at most {CHANGES_MAX} changes, not {count}")]
    TooManyChanges {
        /// The number of changes given.
        count: usize,
    },
    /// Two changes refer to the same node.
    #[error("node {node} appears in more than one change")]
    DuplicateChange {
        /// The node.
        node: NodeId,
    },
    /// A node to remove, replace, reweight or rezone is not a member.
    #[error("node {node} is not in the ring")]
    UnknownNode {
        /// The node.
        node: NodeId,
    },
    /// A joining node is already a member.
    #[error("node {node} is already in the ring")]
    AlreadyMember {
        /// The node.
        node: NodeId,
    },
    /// A joining node has the name of another node. A leaving member keeps its name until its data
    /// has moved; only its replacement may reuse the name.
    #[error("node {node} cannot join: the name {name} belongs to node {holder}")]
    NameTaken {
        /// The joining node.
        node: NodeId,
        /// The joining node's name.
        name: NodeName,
        /// The node that already has the name.
        holder: NodeId,
    },
    /// No node would remain to own the data.
    #[error("no node would be left in the ring")]
    NoNodesLeft,
    /// Some partitions would have fewer replicas than now. Replicas on nodes that are removed as
    /// dead do not count.
    #[error(
        "only {nodes_left} {} would remain for {replication_factor} replicas: {partitions} \
         would lose a replica",
        if *nodes_left == 1 { "node" } else { "nodes" }
    )]
    Redundancy {
        /// The number of nodes that would own data.
        nodes_left: usize,
        /// The configured number of replicas.
        replication_factor: u8,
        /// The partitions that would have fewer replicas.
        partitions: AffectedPartitions,
    },
    /// Some partitions would span fewer zones than now.
    #[error("only {zones_left} zones would remain: {partitions} would span fewer zones than now")]
    ZoneCover {
        /// The number of zones that would hold data.
        zones_left: usize,
        /// The zones that would stop holding data.
        zones_lost: Vec<Zone>,
        /// The partitions that would cover fewer zones.
        partitions: AffectedPartitions,
    },
    /// Some partitions that now survive the loss of any zone would lose their majority with one
    /// zone.
    #[error("the loss of one zone would then stop {partitions}")]
    ZoneLoss {
        /// The partitions that would not survive the loss of some zone.
        partitions: AffectedPartitions,
    },
    /// There are two rebalances, or two changes of the replication factor.
    #[error("{subject} is already staged")]
    DuplicateSubject {
        /// What both changes are about.
        subject: Subject,
    },
    /// The replication factor would be lowered without the operator's override.
    #[error(
        "lowering the replication factor from {from} to {to} reduces redundancy. To accept that, pass \
         --reduce-redundancy (HTTP: ?reduce_redundancy=true)"
    )]
    LowerFactor {
        /// The current factor.
        from: ReplicationFactor,
        /// The requested factor.
        to: ReplicationFactor,
    },
    /// The replication factor would be raised above the number of nodes.
    #[error(
        "{factor} replicas need {factor} nodes, but the ring would have {nodes}: stage the joins first"
    )]
    TooFewNodes {
        /// The number of nodes after the changes.
        nodes: usize,
        /// The requested factor.
        factor: ReplicationFactor,
    },
    /// A plan that evicts a node has no grace period and must not wait, unlike a rebalance or a new replication factor.
    #[error(
        "{subject} cannot share a plan with the removal of a dead node: apply only the removal first"
    )]
    RepairFirst {
        /// What the other change is about.
        subject: Subject,
    },
    /// A rebalance was requested under the random policy.
    #[error(
        "a rebalance needs the token policy `balanced`, but this ring has `random`, where hashes place the partitions: \
         change the weights of nodes instead"
    )]
    RandomPolicy,
    /// Token allocation failed for the resulting nodes.
    #[error("no ring can be built from these nodes")]
    Placement(#[from] PlacementError),
    /// The tokens do not form a valid ring.
    #[error("the resulting ring is not valid")]
    Snapshot(#[from] SnapshotError),
}

impl PlanRejection {
    /// Returns the name of the violated rule, which is stable across releases.
    pub const fn rule(&self) -> &'static str {
        match self {
            Self::NothingToDo => "nothing-to-do",
            Self::TooManyChanges { .. } => "too-many-changes",
            Self::DuplicateChange { .. } | Self::DuplicateSubject { .. } => "duplicate-change",
            Self::UnknownNode { .. } => "unknown-node",
            Self::AlreadyMember { .. } => "already-member",
            Self::NameTaken { .. } => "name-taken",
            Self::NoNodesLeft => "no-nodes-left",
            Self::Redundancy { .. } => "redundancy",
            Self::ZoneCover { .. } => "zone-cover",
            Self::ZoneLoss { .. } => "zone-loss",
            Self::LowerFactor { .. } => "lower-factor",
            Self::TooFewNodes { .. } => "too-few-nodes",
            Self::RepairFirst { .. } => "repair-first",
            Self::RandomPolicy => "token-policy",
            Self::Placement(_) => "placement",
            Self::Snapshot(_) => "snapshot",
        }
    }
}

/// The number of partitions that a rejection or warning affects, and the first few of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffectedPartitions {
    /// The number of affected partitions.
    pub count: u32,
    /// The lowest-numbered affected partitions, at most [`AffectedPartitions::FIRST_MAX`].
    pub first: Vec<PartitionId>,
}

impl AffectedPartitions {
    /// Maximum number of partitions listed individually: enough to look some up, and short enough
    /// for one line.
    pub const FIRST_MAX: usize = 8;

    /// Summarizes `partitions`, or returns `None` if it is empty.
    pub(super) fn collect(partitions: impl Iterator<Item = PartitionId>) -> Option<Self> {
        let mut affected = Self { count: 0, first: Vec::new() };
        for partition in partitions {
            affected.count += 1;
            if affected.first.len() < Self::FIRST_MAX {
                affected.first.push(partition);
            }
        }
        (affected.count > 0).then_some(affected)
    }
}

impl fmt::Display for AffectedPartitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.first.iter().map(PartitionId::to_string).collect();
        let more = if self.count as usize > self.first.len() { ", ..." } else { "" };
        let partitions = if self.count == 1 { "partition" } else { "partitions" };
        write!(f, "{} {partitions} ({}{more})", self.count, names.join(", "))
    }
}
