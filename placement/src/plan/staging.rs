//! Applies changes to the topology, and checks every rule that does not need the next ring.

use std::collections::{BTreeMap, BTreeSet};

use super::{CHANGES_MAX, Change, PlanRejection, Subject};
use crate::ids::NodeId;
use crate::snapshot::RingSnapshot;
use crate::topology::{NodeSpec, NodeState, ReplicationFactor, Topology};
use crate::weighting::{BalanceBy, Rebalance};

/// Changes that are consistent with each other and with the members.
pub(super) struct Staged {
    /// Ordered by their first subject.
    pub(super) changes: Vec<Change>,
    /// The members after the changes.
    pub(super) topology: Topology,
    /// Members that are removed as dead. Their replicas do not count toward redundancy.
    pub(super) removed: BTreeSet<NodeId>,
    /// Maps each replaced node to the node that takes its tokens.
    pub(super) replacements: BTreeMap<NodeId, NodeId>,
    /// The replication factor after the changes.
    pub(super) factor: ReplicationFactor,
    /// Has no measures unless a rebalance is staged.
    pub(super) rebalance: Rebalance,
}

impl Staged {
    pub(super) fn keeps_members_and_factor(&self, ring: &RingSnapshot) -> bool {
        self.topology == *ring.topology() && self.factor == ring.replication_factor()
    }
}

/// Validates the changes individually and against each other, and applies them to the members.
pub(super) fn stage(base: &RingSnapshot, changes: &[Change]) -> Result<Staged, PlanRejection> {
    if changes.len() > CHANGES_MAX {
        return Err(PlanRejection::TooManyChanges { count: changes.len() });
    }
    let mut changes = changes.to_vec();
    changes.sort_by_key(|change| change.subjects().next());
    check_no_duplicates(&changes)?;

    let members = base.topology();
    let mut nodes: BTreeMap<NodeId, NodeSpec> =
        members.nodes().iter().map(|node| (node.id, node.clone())).collect();
    let mut removed = BTreeSet::new();
    let mut replacements = BTreeMap::new();
    let mut factor = base.replication_factor();
    let mut rebalance = Rebalance::default();
    for change in &changes {
        match change {
            Change::Join(new) => {
                check_is_new(members, new)?;
                nodes.insert(new.id, activated(new));
            }
            Change::Drain(node) => {
                take(&mut nodes, *node)?;
            }
            Change::Remove(node) => {
                take(&mut nodes, *node)?;
                removed.insert(*node);
            }
            Change::Replace { old, new } | Change::ReplaceLost { old, new } => {
                take(&mut nodes, *old)?;
                check_is_new(members, new)?;
                nodes.insert(new.id, activated(new));
                replacements.insert(*old, new.id);
                removed.extend(change.lost());
            }
            Change::Reweight { node, weight } => {
                let member =
                    nodes.get_mut(node).ok_or(PlanRejection::UnknownNode { node: *node })?;
                member.weight = *weight;
            }
            Change::Rezone { node, zone } => {
                let member =
                    nodes.get_mut(node).ok_or(PlanRejection::UnknownNode { node: *node })?;
                member.zone = zone.clone();
            }
            Change::Rebalance(requested) => rebalance = *requested,
            Change::ReplicationFactor { factor: to, may_lower: false } if *to < factor => {
                return Err(PlanRejection::LowerFactor { from: factor, to: *to });
            }
            Change::ReplicationFactor { factor: to, may_lower: _ } => factor = *to,
        }
    }
    check_names(members, &changes)?;
    let without_node =
        changes.iter().flat_map(Change::subjects).find(|it| !matches!(it, Subject::Node(_)));
    if let Some(subject) = without_node.filter(|_| !removed.is_empty()) {
        return Err(PlanRejection::RepairFirst { subject });
    }
    if nodes.is_empty() {
        return Err(PlanRejection::NoNodesLeft);
    }
    let topology = Topology::new(nodes.into_values().collect())?;
    if factor > base.replication_factor() && factor.as_usize() > topology.len() {
        return Err(PlanRejection::TooFewNodes { nodes: topology.len(), factor });
    }
    let staged = Staged { changes, topology, removed, replacements, factor, rebalance };
    if staged.keeps_members_and_factor(base) && rebalance.by == BalanceBy::COUNT {
        return Err(PlanRejection::NothingToDo);
    }
    Ok(staged)
}

fn check_no_duplicates(changes: &[Change]) -> Result<(), PlanRejection> {
    let mut seen = BTreeSet::new();
    match changes.iter().flat_map(Change::subjects).find(|it| !seen.insert(*it)) {
        Some(Subject::Node(node)) => Err(PlanRejection::DuplicateChange { node }),
        Some(subject) => Err(PlanRejection::DuplicateSubject { subject }),
        None => Ok(()),
    }
}

fn check_is_new(members: &Topology, new: &NodeSpec) -> Result<(), PlanRejection> {
    match members.get(new.id) {
        Some(_) => Err(PlanRejection::AlreadyMember { node: new.id }),
        None => Ok(()),
    }
}

fn take(nodes: &mut BTreeMap<NodeId, NodeSpec>, node: NodeId) -> Result<NodeSpec, PlanRejection> {
    nodes.remove(&node).ok_or(PlanRejection::UnknownNode { node })
}

/// Returns the node with the `Active` state that it has in the next ring.
fn activated(node: &NodeSpec) -> NodeSpec {
    NodeSpec { state: NodeState::Active, ..node.clone() }
}

/// Checks that names stay unique during the migration, when joining and leaving nodes coexist.
fn check_names(members: &Topology, changes: &[Change]) -> Result<(), PlanRejection> {
    let mut holders: BTreeMap<_, NodeId> =
        members.nodes().iter().map(|node| (&node.name, node.id)).collect();
    for change in changes {
        let (new, replaced) = match change {
            Change::Join(new) => (new, None),
            Change::Replace { old, new } | Change::ReplaceLost { old, new } => (new, Some(*old)),
            Change::Drain(_)
            | Change::Remove(_)
            | Change::Reweight { .. }
            | Change::Rezone { .. }
            | Change::Rebalance(_)
            | Change::ReplicationFactor { .. } => continue,
        };
        let holder = holders.insert(&new.name, new.id);
        if let Some(holder) = holder.filter(|holder| Some(*holder) != replaced) {
            let name = new.name.clone();
            return Err(PlanRejection::NameTaken { node: new.id, name, holder });
        }
    }
    Ok(())
}
