//! Logs when a peer becomes unreachable, and when it is reachable again.

use std::collections::{BTreeMap, BTreeSet};

use kvadmin::view::View;
use placement::NodeId;

use crate::observability::journal::{Kind, Line};

/// Tracks which peers were unreachable or relayed at the last poll.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    unreachable: BTreeSet<NodeId>,
    logged: BTreeSet<NodeId>,
    relayed: BTreeSet<NodeId>,
}

impl Reachability {
    /// Takes the unreachable peers with their errors, and returns the lines to log. A peer is
    /// logged only if it is unreachable in two consecutive polls: a connection that is refused once
    /// while a node starts is harmless.
    pub fn poll(&mut self, errors: BTreeMap<NodeId, String>, view: &View) -> Vec<Line> {
        let mut lines = Vec::new();
        let mut unreachable = BTreeSet::new();
        for (node, reason) in errors {
            // Ignore nodes that have left.
            let Some(name) = view.name_of(node) else { continue };
            unreachable.insert(node);
            if self.unreachable.contains(&node) && self.logged.insert(node) {
                lines.push(
                    Line::info(format!("cannot reach node: {reason}"))
                        .event(Kind::NodeUnreachable)
                        .with_node(name.as_str()),
                );
            }
        }

        self.logged.retain(|node| {
            let is_reachable = !unreachable.contains(node);
            if is_reachable
                && !view.state.is_departed_or_replaced(*node)
                && let Some(name) = view.name_of(*node)
            {
                lines.push(
                    Line::info("node is reachable again")
                        .event(Kind::NodeReachable)
                        .with_node(name.as_str()),
                );
            }
            !is_reachable
        });

        self.unreachable = unreachable;
        lines
    }

    /// Returns a line for each peer whose traffic has started or stopped going through a relay.
    pub fn poll_relays(&mut self, relays: BTreeMap<NodeId, NodeId>, view: &View) -> Vec<Line> {
        let before = std::mem::replace(&mut self.relayed, relays.keys().copied().collect());
        let started =
            relays.iter().filter(|(node, _)| !before.contains(node)).filter_map(|(node, relay)| {
                let text = format!(
                    "cannot reach node directly: relaying through {}",
                    view.name_of(*relay)?
                );
                Some(
                    Line::warn(text)
                        .event(Kind::RelayStarted)
                        .with_node(view.name_of(*node)?.as_str()),
                )
            });
        let ended = before.difference(&self.relayed).filter_map(|node| view.name_of(*node));
        started
            .chain(ended.map(|name| {
                Line::info("stopped relaying").event(Kind::RelayEnded).with_node(name.as_str())
            }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use kvadmin::test_cluster::first_view;

    use super::*;

    #[test]
    fn a_node_is_logged_when_unreachable_for_more_than_one_poll() {
        let view = first_view();
        let mut reachability = Reachability::default();
        let mut poll = |nodes: &[u128], reason: &str| {
            let error = |node: &u128| (NodeId::from_u128(*node), reason.to_owned());
            let lines = reachability.poll(nodes.iter().map(error).collect(), &view);
            lines.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert!(poll(&[2], "refused").is_empty());
        assert!(poll(&[], "").is_empty());
        assert!(poll(&[2, 9], "refused").is_empty());
        assert_eq!(poll(&[2, 9], "refused"), ["INFO cannot reach node: refused node=n2"]);
        assert!(poll(&[2, 9], "silent").is_empty());
        assert_eq!(poll(&[9], "silent"), ["INFO node is reachable again node=n2"]);
    }
}
