//! Describes nodes and changes for operators, with node names in place of node IDs.

use std::fmt::Display;

use placement::{Change, NodeId, NodeName, Rebalance};

use crate::status::words::all_of;
use crate::view::View;

/// Returns the name of a node, even if it has left, or its ID if the node is unknown. If two nodes
/// share a name, a suffix tells them apart.
pub fn name_of(view: &View, node: NodeId) -> String {
    let state = &view.state;
    let Some(name) = plain_name(view, node) else { return node.to_string() };
    let holder = state.node_named(name).map(|record| record.registration.id);
    if state.predecessor(node).is_some() {
        format!("{name} (new)")
    } else if state.is_evicted(node) && holder.is_some_and(|holder| holder != node) {
        format!("{name} (lost)")
    } else {
        name.to_string()
    }
}

/// Returns the name of a node, even if it has left.
pub fn plain_name(view: &View, node: NodeId) -> Option<&NodeName> {
    view.name_of(node).or_else(|| Some(&view.state.departed.get(&node)?.name))
}

/// Formats the voters of group 0, in parentheses.
pub fn group0_voter_names(view: &View) -> String {
    let mut names: Vec<String> =
        view.state.group0.iter().map(|member| name_of(view, member.node)).collect();
    names.sort_unstable();
    format!(" ({})", names.join(", "))
}

/// Formats `text` with node IDs replaced by node names.
pub fn with_names(text: &impl Display, view: &View) -> String {
    let mut text = text.to_string();
    for id in view.state.nodes.keys().chain(view.state.departed.keys()) {
        let identity = id.to_string();
        if text.contains(&identity) {
            text = text.replace(&identity, &name_of(view, *id));
        }
    }
    text
}

/// Describes a change.
pub fn change(view: &View, change: &Change) -> String {
    let is_pending_eviction =
        view.state.draft.contains(change) && view.state.pending_evictions().contains(change);

    match change {
        Change::Join(spec) => format!("join {} in zone {}", spec.name, spec.zone),
        Change::Drain(node) => format!("drain {}", name_of(view, *node)),
        Change::Remove(node) if is_pending_eviction => {
            format!("remove the evicted {}", name_of(view, *node))
        }
        Change::ReplaceLost { old, new }
            if plain_name(view, *old).is_some_and(|name| *name != new.name) =>
        {
            let state = if is_pending_eviction { "evicted" } else { "dead" };
            format!("replace the {state} {} with {}", name_of(view, *old), new.name)
        }
        Change::ReplaceLost { old: _, new } if is_pending_eviction => {
            format!("replace the evicted {0} with the new {0}", new.name)
        }
        Change::Remove(node) => format!("remove {}", name_of(view, *node)),
        Change::Replace { old, new } => {
            format!("replace {} with {}", name_of(view, *old), new.name)
        }
        Change::ReplaceLost { old: _, new } => {
            format!("replace the dead {0} with the new {0}", new.name)
        }
        Change::Reweight { node, weight } => {
            format!("change the weight of {} to {weight}", name_of(view, *node))
        }
        Change::Rezone { node, zone } => format!("move {} to zone {zone}", name_of(view, *node)),
        Change::Rebalance(Rebalance { by, bytes_max }) => {
            let measures = all_of(
                by.bytes.then_some("bytes").into_iter().chain(by.requests.then_some("requests")),
            );
            let limit =
                bytes_max.map(|it| format!(", moving at most {}", migration::readable_bytes(it)));
            format!("rebalance by {measures}{}", limit.unwrap_or_default())
        }
        Change::ReplicationFactor { factor, may_lower: _ } => {
            format!("change the replication factor to {factor}")
        }
    }
}
