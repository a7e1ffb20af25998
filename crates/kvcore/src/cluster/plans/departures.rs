//! Removes nodes that have left or were evicted.

use placement::{Epoch, NodeId};

use super::Applied;
use crate::cluster::command::{ClusterOutcome, ClusterRejection};
use crate::cluster::rules::check_down;
use crate::cluster::state::{ClusterState, Departure, NodeRecord};
use crate::level::Level;

/// Evicts a node that is in no ring.
pub(crate) fn evict(state: &mut ClusterState, node: NodeId) -> Applied {
    if !state.nodes.contains_key(&node) {
        return Err(ClusterRejection::NoSuchNode { node });
    }
    if state.is_needed(node) {
        return Err(ClusterRejection::InRing { node });
    }
    check_down(state, node)?;
    if state.awaited_nodes().contains(&node) {
        return Err(ClusterRejection::StillNeeded { node });
    }
    let epoch = state.epoch();
    record_departure(state, node, true, epoch);
    // A staged change for an evicted node would keep the whole draft from being applied.
    state.draft.retain(|change| change.nodes().all(|named| named != node));
    Ok(ClusterOutcome::Done)
}

/// Removes an idle spare that is down. No departure is recorded, so the node may register again.
pub(crate) fn forget(state: &mut ClusterState, node: NodeId) -> Applied {
    check_down(state, node)?;
    if state.nodes.contains_key(&node) && !state.is_idle_spare(node) {
        return Err(ClusterRejection::InRing { node });
    }

    remove_from_directory(state, node);
    Ok(ClusterOutcome::Done)
}

/// Removes a node from the directory (`state.nodes`) and records its departure, unless the node is
/// still needed.
pub(crate) fn record_departure(
    state: &mut ClusterState,
    node: NodeId,
    is_evicted: bool,
    epoch: Epoch,
) {
    if state.is_needed(node) {
        return;
    }
    if is_evicted {
        stop_waiting_for(state, node);
    }
    if let Some(record) = remove_from_directory(state, node) {
        let name = record.registration.name;
        state.departed.insert(node, Departure { name, is_evicted, epoch });
    }
}

pub(crate) fn remove_from_directory(state: &mut ClusterState, node: NodeId) -> Option<NodeRecord> {
    let record = state.nodes.remove(&node)?;
    state.directory_revision += 1;
    if state.level >= Level::STRICT_MEMBERSHIP {
        state.maintenance.remove(&node);
    }
    Some(record)
}

/// Stops moves from waiting for a lost node to confirm that its replicas are destroyed.
pub(crate) fn stop_waiting_for(state: &mut ClusterState, node: NodeId) {
    for mv in state.plans.iter_mut().flat_map(|plan| &mut plan.moves) {
        mv.is_old_node_lost |= mv.lose.is_some_and(|lose| lose.node == node);
        mv.residue = mv.residue.filter(|residue| residue.node != node);
    }
}
