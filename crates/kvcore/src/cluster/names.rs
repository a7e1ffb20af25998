//! Resolves conflicts between nodes with the same name.
//!
//! At most one live node has a given name. A new node may register under the name of a member that
//! is down, in order to replace it. This happens when a host restarts with an empty disk.
//!
//! The roles of such nodes are not stored. They are derived from the ring, the plans and the
//! departures.

use placement::{Change, NodeId, NodeName, NodeSpec, NodeState};

use super::command::ClusterRejection;
use super::plans::{record_departure, remove_from_directory};
use super::state::{ClusterState, Health, NodeRecord, Registration};
use crate::level::Level;

impl ClusterState {
    /// Returns whether a node has left the directory, or is down while a live node has its address,
    /// as after a lost disk.
    #[must_use]
    pub fn is_departed_or_replaced(&self, node: NodeId) -> bool {
        let Some(record) = self.nodes.get(&node) else { return true };
        let address = &record.registration.peer_address;
        let has_address = |other: &NodeRecord| {
            other.health != Health::Down && other.registration.peer_address == *address
        };
        record.health == Health::Down && self.nodes.values().any(has_address)
    }

    /// Returns the ring entry for a node in the directory.
    #[must_use]
    pub fn spec(&self, node: NodeId) -> Option<NodeSpec> {
        let registration = &self.nodes.get(&node)?.registration;
        Some(NodeSpec {
            id: node,
            name: registration.name.clone(),
            zone: registration.zone.clone(),
            weight: registration.weight,
            state: NodeState::Active,
        })
    }

    /// Resolves a name that an operator gave. Ring members take precedence over other nodes, and
    /// evicted nodes come last.
    #[must_use]
    pub fn node_named(&self, name: &NodeName) -> Option<&NodeRecord> {
        let in_ring = |node: NodeId| self.ring.topology().get(node).is_some();
        self.nodes
            .iter()
            .filter(|(_, record)| record.registration.name == *name)
            .min_by_key(|(node, _)| (self.is_evicted(**node), !in_ring(**node), **node))
            .map(|(_, record)| record)
    }

    /// Returns the ring member that `node` would replace, which is the member with the same name.
    #[must_use]
    pub fn predecessor(&self, node: NodeId) -> Option<NodeId> {
        let in_ring = |node: NodeId| self.ring.topology().get(node).is_some();
        if in_ring(node) || self.is_evicted(node) {
            return None;
        }
        let name = &self.nodes.get(&node)?.registration.name;
        let mut others_named = self.others_named(name, node);
        others_named.find(|other| in_ring(*other) && !self.is_evicted(*other))
    }

    /// Returns the node that would replace `member`, preferring a node that is up.
    #[must_use]
    pub fn successor(&self, member: NodeId) -> Option<NodeId> {
        let name = &self.nodes.get(&member)?.registration.name;
        self.others_named(name, member)
            .filter(|node| self.predecessor(*node) == Some(member))
            .min_by_key(|node| self.nodes[node].health != Health::Up)
    }

    /// Returns the node that took the name of `node`, if `node` lost its disk before it entered the
    /// ring. There is nothing to replace, so the new node joins like any spare.
    #[must_use]
    pub fn restarted_empty(&self, node: NodeId) -> Option<NodeId> {
        let is_outside = |node: NodeId| self.ring.topology().get(node).is_none();
        let record = self.nodes.get(&node).filter(|_| self.is_down(node) && is_outside(node))?;
        self.others_named(&record.registration.name, node).find(|other| {
            is_outside(*other)
                && !self.is_down(*other)
                && !self.is_evicted(*other)
                && self.predecessor(*other).is_none()
        })
    }

    /// Returns whether a node is not evicted, and has a replica that a plan has yet to retire. A
    /// partition may need that replica for its majority.
    pub(crate) fn is_old_owner(&self, node: NodeId) -> bool {
        let mut running = self.open_moves().filter(|mv| !mv.stage.is_ended());
        !self.is_evicted(node) && running.any(|mv| mv.lose.is_some_and(|lose| lose.node == node))
    }

    /// Returns the other nodes in the directory that have this name.
    pub(crate) fn others_named<'a>(
        &'a self,
        name: &'a NodeName,
        node: NodeId,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let others = self.nodes.iter().filter(move |(other, _)| **other != node);
        others.filter(move |(_, record)| record.registration.name == *name).map(|(other, _)| *other)
    }
}

/// Claims a name for a registering node, unless another live node has it.
///
/// A member that is down stays in the ring until it is replaced. A spare that is down holds no
/// data, so it is deregistered.
pub(super) fn claim(
    state: &mut ClusterState,
    registration: &Registration,
) -> Result<(), ClusterRejection> {
    let node = registration.id;
    let name = &registration.name;
    if state.nodes.get(&node).is_some_and(|known| known.registration.name == *name) {
        return Ok(());
    }
    let holders: Vec<NodeId> =
        state.others_named(name, node).filter(|other| !state.is_evicted(*other)).collect();
    for holder in &holders {
        if state.nodes[holder].health != Health::Down || state.is_needed(node) {
            return Err(ClusterRejection::NameTaken { name: name.to_string(), owner: *holder });
        }
        let is_leaving = !state.is_needed(*holder) && state.predecessor(*holder).is_none();
        if is_leaving && state.open_moves().any(|mv| mv.is_on(*holder)) {
            return Err(ClusterRejection::NameLeaving { name: name.to_string() });
        }
    }
    for holder in holders.into_iter().filter(|holder| !state.is_needed(*holder)).collect::<Vec<_>>()
    {
        deregister(state, holder);
    }
    Ok(())
}

/// Deregisters the replacements of members that are up again. Such a member keeps its name and
/// stays in the ring.
pub(super) fn deregister_obsolete_replacements(state: &mut ClusterState) {
    let is_up = |node: NodeId| state.nodes[&node].health == Health::Up;
    let is_obsolete =
        |node: &NodeId| !state.is_needed(*node) && state.predecessor(*node).is_some_and(is_up);
    for node in state.nodes.keys().copied().filter(is_obsolete).collect::<Vec<_>>() {
        deregister(state, node);
    }
}

/// Deregisters the candidates to replace a member that a plan did not choose.
pub(super) fn deregister_unused_replacements(state: &mut ClusterState, changes: &[Change]) {
    let members: Vec<NodeId> = replaced(changes).collect();
    let is_unused = |node: &NodeId| {
        !state.is_needed(*node) && state.predecessor(*node).is_some_and(|it| members.contains(&it))
    };
    for node in state.nodes.keys().copied().filter(is_unused).collect::<Vec<_>>() {
        deregister(state, node);
    }
}

/// Returns the members that `changes` replace as lost.
fn replaced(changes: &[Change]) -> impl Iterator<Item = NodeId> {
    changes.iter().filter_map(|change| match change {
        Change::ReplaceLost { old, new: _ } => Some(*old),
        Change::Join(_)
        | Change::Drain(_)
        | Change::Remove(_)
        | Change::Replace { .. }
        | Change::Reweight { .. }
        | Change::Rezone { .. }
        | Change::Rebalance(_)
        | Change::ReplicationFactor { .. } => None,
    })
}

/// Removes a node that owns nothing from the directory. A node without replicas may register again.
/// Otherwise the node is evicted, so that the data that a plan left on its disk is never used.
///
/// An old owner stays. It looks like a replacement once its own replacement is in the ring.
fn deregister(state: &mut ClusterState, node: NodeId) {
    if state.level >= Level::PROTECTED_OLD_OWNERS && state.is_old_owner(node) {
        return;
    }

    state.draft.retain(|change| change.nodes().all(|named| named != node));
    if state.open_moves().any(|mv| mv.is_on(node)) {
        let epoch = state.epoch();
        record_departure(state, node, true, epoch);
    } else {
        remove_from_directory(state, node);
    }
}
