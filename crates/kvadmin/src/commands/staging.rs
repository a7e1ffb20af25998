//! Turns an operator's requests, which name nodes, into the changes of a draft.

use kvapi::plans::ChangeRequest;
use kvcore::cluster::{ClusterRejection, returned_node};
use placement::{Change, NodeId, NodeName, NodeSpec, Weight};

use super::CommandRejection;
use crate::view::View;

/// Returns the changes that a request adds to the draft.
///
/// # Errors
/// Fails if the request names a node that is unknown, or is not in the state that the change
/// requires.
pub fn to_stage(view: &View, changes: &[ChangeRequest]) -> Result<Vec<Change>, CommandRejection> {
    let mut changes = resolve_changes(view, changes)?;
    // Repeating a command with `--now` is not a conflict.
    let is_staged = |change: &Change| view.state.draft.contains(change);
    changes.retain(|change| !matches!(change, Change::ReplaceLost { .. }) || !is_staged(change));
    if let Some(node) = returned_node(&view.state, &changes) {
        return Err(ClusterRejection::NotDown { node }.into());
    }
    // If a recovery has evicted the whole ring, no repair can remove its nodes: they leave when
    // others join.
    let is_ring_evicted = view.state.evicted_members().len() == view.ring.nodes().len();
    let joins = |change: &Change| is_ring_evicted && matches!(change, Change::Join(_));
    if changes.iter().any(|change| change.lost().is_some() || joins(change)) {
        add_pending_evictions(view, &view.state.draft, &mut changes);
    }
    Ok(changes)
}

/// Resolves the node names in change requests to IDs.
pub fn resolve_changes(
    view: &View,
    changes: &[ChangeRequest],
) -> Result<Vec<Change>, CommandRejection> {
    changes.iter().map(|change| change_of(view, change)).collect()
}

/// Adds the unpublished evictions whose nodes are named neither in `staged` nor in `changes`.
pub fn add_pending_evictions(view: &View, staged: &[Change], changes: &mut Vec<Change>) {
    let named: Vec<_> = staged.iter().chain(&*changes).flat_map(Change::nodes).collect();
    let pending = view.state.pending_evictions().into_iter();
    changes.extend(pending.filter(|change| change.nodes().all(|node| !named.contains(&node))));
}

fn change_of(view: &View, change: &ChangeRequest) -> Result<Change, CommandRejection> {
    Ok(match change {
        ChangeRequest::Join { node } => {
            let id = resolve_name(view, node)?;
            // A live member can share its name with the dead node that it has replaced.
            if view.state.is_down(id) && view.state.successor(id).is_some() {
                return Err(CommandRejection::Replaceable { name: node.clone() });
            }
            Change::Join(spec(view, view.state.restarted_empty(id).unwrap_or(id))?)
        }
        ChangeRequest::Drain { node } => Change::Drain(resolve_name(view, node)?),
        ChangeRequest::Remove { node } => Change::Remove(resolve_dead_name(view, node)?),
        ChangeRequest::Replace { old, new } if old == new => replace_lost(view, old)?,
        ChangeRequest::Replace { old, new } => {
            let old = resolve_name(view, old)?;
            let new = resolve_name(view, new)?;
            Change::Replace {
                old,
                new: spec(view, view.state.restarted_empty(new).unwrap_or(new))?,
            }
        }
        ChangeRequest::Reweight { node, weight } => {
            let weight = Weight::new(*weight)
                .map_err(|error| CommandRejection::Malformed { reason: error.to_string() })?;
            Change::Reweight { node: resolve_name(view, node)?, weight }
        }
        ChangeRequest::Rezone { node, zone } => {
            Change::Rezone { node: resolve_name(view, node)?, zone: zone.clone() }
        }
    })
}

/// Builds the change that replaces a down member with the new node that has registered under its
/// name.
fn replace_lost(view: &View, name: &NodeName) -> Result<Change, CommandRejection> {
    let old = resolve_name(view, name)?;
    match view.state.successor(old) {
        Some(new) => Ok(Change::ReplaceLost { old, new: spec(view, new)? }),
        None if returned_node(&view.state, &[Change::Remove(old)]).is_some() => {
            Err(CommandRejection::NotLost { name: name.clone() })
        }
        None if view.state.ring.topology().get(old).is_none() => {
            Err(CommandRejection::NothingToReplace { name: name.clone() })
        }
        None => Err(CommandRejection::NoReplacement { name: name.clone() }),
    }
}

fn spec(view: &View, node: NodeId) -> Result<NodeSpec, ClusterRejection> {
    view.state.spec(node).ok_or(ClusterRejection::NoSuchNode { node })
}

/// Returns the node with this name.
pub fn resolve_name(view: &View, name: &NodeName) -> Result<NodeId, CommandRejection> {
    let record = view.state.node_named(name);
    let id = record.map(|record| record.registration.id);
    id.ok_or_else(|| CommandRejection::NoSuchNode { name: name.clone() })
}

/// Like [`resolve_name`], but also finds a node that a plan has evicted. Removing it again does no harm.
pub fn resolve_dead_name(view: &View, name: &NodeName) -> Result<NodeId, CommandRejection> {
    resolve_name(view, name).or_else(|error| {
        let mut departed = view.state.departed.iter();
        let evicted =
            departed.find(|(_, departure)| departure.is_evicted && departure.name == *name);
        evicted.map(|(node, _)| *node).ok_or(error)
    })
}
