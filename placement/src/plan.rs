//! Computes the ring that staged membership changes produce, with its cost and its risks.
//!
//! A plan is a pure function of the current ring, the changes, the rules, and the frozen measurements and restrictions.
//! The order in which the changes were staged does not matter. Equal arguments give an equal plan on every machine, so
//! [`RingPlan::digest`] identifies the plan. If two operators apply different plans to the same
//! ring, one wins by compare-and-swap on the base epoch and the digest.
//!
//! 1. Validate the changes against the members and build the next topology (`staging`).
//! 2. Allocate tokens, starting from the current tokens (`target`).
//! 3. Reject the plan if it would lower the current redundancy or zone coverage (`protection`).
//! 4. Count the data movement (`movement`) and collect warnings (`warning`).
//!
//! Transfer times and the transfers themselves are out of scope.

mod digest;
mod movement;
mod protection;
mod rejection;
mod staging;
mod target;
mod warning;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::balance::Balance;
use crate::diff::RingDiff;
use crate::ids::{Epoch, NodeId, Zone};
use crate::restrictions::Restrictions;
use crate::ring::{Redundancy, Ring};
use crate::snapshot::{Checksum, RingSnapshot, SnapshotParts};
use crate::tokens::{Goal, TokenPolicy};
use crate::topology::{NodeSpec, ReplicationFactor, Weight};
use crate::weighting::{Rebalance, Weighting};

pub use movement::{NodeMovement, ReplicaFlow};
pub use protection::check_protection;
pub use rejection::{AffectedPartitions, PlanRejection};
pub use warning::PlanWarning;

/// Maximum number of changes in one plan. It allows replacing all nodes of the largest planned
/// cluster (120), and keeps a draft in the log below 64 KiB.
pub const CHANGES_MAX: usize = 256;

/// A staged membership change.
///
/// Changes are stored in the log, so the order of the variants and of their fields is part of the
/// format.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Adds a new member. The state in the spec is ignored.
    Join(NodeSpec),
    /// Removes a live member. Its replicas can be read while they move.
    Drain(NodeId),
    /// Removes a dead member. Its replicas are already lost and do not count toward redundancy.
    Remove(NodeId),
    /// Replaces a member with a new node, which takes exactly its tokens. If the weight or zone
    /// differs, the ring is then rebalanced.
    Replace {
        /// The member that leaves. It may be dead: it is a transfer source only if no other replica
        /// remains.
        old: NodeId,
        /// The replacement. The state in the spec is ignored.
        new: NodeSpec,
    },
    /// Changes a member's weight.
    Reweight {
        /// The member.
        node: NodeId,
        /// The new weight.
        weight: Weight,
    },
    /// Replaces a dead member with a new node, which takes exactly its tokens. This combines a
    /// removal and a replacement: the old member's replicas are already lost and do not count
    /// toward redundancy.
    ReplaceLost {
        /// The dead member.
        old: NodeId,
        /// The replacement. The state in the spec is ignored.
        new: NodeSpec,
    },
    /// Records that a member has moved to another zone with its data.
    Rezone {
        /// The member.
        node: NodeId,
        /// The new zone.
        zone: Zone,
    },
    /// Evens out the measured load. Later plans keep using its measures.
    Rebalance(Rebalance),
    /// Changes the number of replicas of every partition.
    ReplicationFactor {
        /// The new number.
        factor: ReplicationFactor,
        /// Whether the operator accepts that a lower factor tolerates fewer failures.
        may_lower: bool,
    },
}

/// What a change is about. A plan has at most one change for each subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// A node's membership, weight or zone.
    Node(NodeId),
    /// The number of replicas.
    ReplicationFactor,
    /// The balance of the measured load.
    Balance,
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(node) => write!(f, "a change of node {node}"),
            Self::ReplicationFactor => f.write_str("a change of the replication factor"),
            Self::Balance => f.write_str("a rebalance"),
        }
    }
}

impl Change {
    /// Returns what the change is about. Only a replacement has two subjects: the old and the new node.
    pub fn subjects(&self) -> impl Iterator<Item = Subject> + use<> {
        let (first, second) = match self {
            Self::Join(spec) => (Subject::Node(spec.id), None),
            Self::Drain(node)
            | Self::Remove(node)
            | Self::Reweight { node, .. }
            | Self::Rezone { node, .. } => (Subject::Node(*node), None),
            Self::Replace { old, new } | Self::ReplaceLost { old, new } => {
                (Subject::Node(*old), Some(Subject::Node(new.id)))
            }
            Self::Rebalance(_) => (Subject::Balance, None),
            Self::ReplicationFactor { .. } => (Subject::ReplicationFactor, None),
        };
        std::iter::once(first).chain(second)
    }

    /// Returns the nodes among the change's subjects.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.subjects()
            .filter_map(|it| if let Subject::Node(node) = it { Some(node) } else { None })
    }

    /// Returns the request if the change is a rebalance.
    pub fn rebalance(&self) -> Option<Rebalance> {
        if let Self::Rebalance(rebalance) = self { Some(*rebalance) } else { None }
    }

    /// Returns the member that the change removes as dead, if any.
    pub fn lost(&self) -> Option<NodeId> {
        match self {
            Self::Remove(node) | Self::ReplaceLost { old: node, new: _ } => Some(*node),
            Self::Join(_)
            | Self::Drain(_)
            | Self::Replace { .. }
            | Self::Reweight { .. }
            | Self::Rezone { .. }
            | Self::Rebalance(_)
            | Self::ReplicationFactor { .. } => None,
        }
    }
}

/// How a cluster allocates tokens. The rules are the same for all its plans.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRules {
    /// The token allocation policy.
    pub policy: TokenPolicy,
    /// Tokens per unit of weight under [`TokenPolicy::Random`]; ignored under `Balanced`.
    pub vnodes_per_node: u32,
}

/// The ring that a set of changes produces, compared with the current ring.
#[derive(Debug, Clone)]
pub struct RingPlan {
    /// The epoch of the ring that the plan starts from.
    pub base_epoch: Epoch,
    /// The changes, ordered by their first subject.
    pub changes: Vec<Change>,
    /// A preview of the next ring. The published ring differs only in its activation time, and
    /// therefore its checksum; see [`RingPlan::parts`].
    pub target: Arc<Ring>,
    /// The ownership changes, per partition and in total, with the theoretical minimum.
    pub diff: RingDiff,
    /// The balance of the current ring.
    pub balance_before: Balance,
    /// The balance of the next ring.
    pub balance_after: Balance,
    /// The redundancy of the current ring, assuming that all its nodes are alive.
    pub redundancy_before: Redundancy,
    /// The redundancy of the next ring.
    pub redundancy_after: Redundancy,
    /// Each node's gains and losses, ordered by node ID. Unaffected nodes are omitted.
    pub nodes: Vec<NodeMovement>,
    /// The replica transfers, grouped and ordered by source, then target.
    pub flows: Vec<ReplicaFlow>,
    /// Risks that an operator should review. They do not block the plan.
    pub warnings: Vec<PlanWarning>,
    /// The nodes that get less than their share, because they cannot receive replicas.
    pub bypassed: Vec<NodeId>,
    /// Identifies the plan: XXH3-128 of the base ring, the changes and the next ring.
    pub digest: Checksum,
}

impl RingPlan {
    /// Returns the parts of the next ring. Pass them to [`RingSnapshot::publish`] with the base
    /// ring as the predecessor.
    pub fn parts(&self, activated_at_ms: u64) -> SnapshotParts {
        let snapshot = self.target.snapshot();
        SnapshotParts {
            partition_bits: snapshot.partition_bits(),
            replication_factor: snapshot.replication_factor(),
            topology: snapshot.topology().clone(),
            tokens: snapshot.tokens().collect(),
            activated_at_ms,
        }
    }
}

/// Computes the plan that applies `changes` to a ring that was never rebalanced.
///
/// # Errors
/// Returns a [`PlanRejection`] that names the rule that the changes violate.
pub fn plan(
    base: &RingSnapshot,
    changes: &[Change],
    rules: &PlanRules,
) -> Result<RingPlan, PlanRejection> {
    plan_weighted(base, changes, rules, &Weighting::default())
}

/// Computes the plan that applies `changes` to a ring whose nodes can all receive replicas.
///
/// # Errors
/// Returns a [`PlanRejection`] that names the rule that the changes violate.
pub fn plan_weighted(
    base: &RingSnapshot,
    changes: &[Change],
    rules: &PlanRules,
    weighting: &Weighting,
) -> Result<RingPlan, PlanRejection> {
    plan_restricted(base, changes, rules, weighting, &Restrictions::default())
}

/// Computes the plan that applies `changes` to the current ring.
///
/// # Errors
/// Returns a [`PlanRejection`] that names the rule that the changes violate.
pub fn plan_restricted(
    base: &RingSnapshot,
    changes: &[Change],
    rules: &PlanRules,
    weighting: &Weighting,
    restrictions: &Restrictions,
) -> Result<RingPlan, PlanRejection> {
    let staged = staging::stage(base, changes)?;
    let goal = Goal { weighting, rebalance: staged.rebalance, restrictions };
    let base_ring = Ring::new(Arc::new(base.clone()));
    let (target, bypassed) = target::snapshot(base, &staged, rules, goal)?;
    let target = Ring::new(Arc::new(target));
    check_protection(&base_ring, &target, &staged.removed)?;

    let diff = RingDiff::between(&base_ring, &target)
        .expect("a published ring has the same partitions as its predecessor");
    if diff.is_empty() && staged.keeps_members_and_factor(base) {
        return Err(PlanRejection::NothingToDo);
    }

    let balance_before = Balance::of(&base_ring);
    let balance_after = Balance::of(&target);
    let redundancy_after = target.redundancy();
    let no_majority = protection::without_majority(&base_ring, &staged);
    let no_majority = no_majority.map(|partitions| PlanWarning::NoMajority { partitions });
    let mut warnings = warning::warnings(&target, &balance_after, &redundancy_after);
    if goal.measures().bytes {
        // These warnings count replicas. Zones can trade replicas only if their number differs from the factor.
        let can_zones_trade =
            redundancy_after.zones_total as usize != target.owners_per_partition();
        warnings.retain(|it| !matches!(it, PlanWarning::Overloaded { .. }));
        warnings.retain(|it| !(can_zones_trade && matches!(it, PlanWarning::UnevenZones { .. })));
    }

    Ok(RingPlan {
        base_epoch: base.epoch(),
        nodes: movement::by_node(&base_ring, &target, &diff),
        flows: movement::flows(&base_ring, &target, &diff, &staged),
        warnings: no_majority.into_iter().chain(warnings).collect(),
        digest: digest::digest(base, &staged.changes, target.snapshot()),
        changes: staged.changes,
        target: Arc::new(target),
        diff,
        bypassed,
        balance_before,
        balance_after,
        redundancy_before: base_ring.redundancy(),
        redundancy_after,
    })
}
