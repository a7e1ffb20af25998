//! Logs when a peer becomes unreachable, and when it is reachable again.

use std::collections::{BTreeMap, BTreeSet};

use placement::NodeId;

use super::line::Line;
use crate::view::View;

/// The nodes that could not be reached when somebody last looked.
#[derive(Debug, Default)]
pub(crate) struct Reached {
    unreached: BTreeSet<NodeId>,
    told: BTreeSet<NodeId>,
    relayed: BTreeSet<NodeId>,
}

impl Reached {
    /// Takes a look at the nodes that cannot be reached, and why. Only what lasts from one look to the
    /// next is told: a connection that is refused once while a node starts is no trouble.
    pub fn look(&mut self, troubles: BTreeMap<NodeId, String>, view: &View) -> Vec<Line> {
        let mut lines = Vec::new();
        let mut unreached = BTreeSet::new();
        for (node, reason) in troubles {
            // Nobody misses a node that has left.
            let Some(name) = view.name_of(node) else { continue };
            unreached.insert(node);
            if self.unreached.contains(&node) && self.told.insert(node) {
                lines.push(
                    Line::info(format!("cannot reach node: {reason}")).of_node(name.as_str()),
                );
            }
        }
        self.told.retain(|node| {
            let is_over = !unreached.contains(node);
            if let Some(name) =
                view.name_of(*node).filter(|_| is_over && !view.state.is_gone(*node))
            {
                lines.push(Line::info("node is reachable again").of_node(name.as_str()));
            }
            !is_over
        });
        self.unreached = unreached;
        lines
    }

    /// Takes a look at the nodes that are reached through another.
    pub fn look_at_relays(&mut self, relays: BTreeMap<NodeId, NodeId>, view: &View) -> Vec<Line> {
        let before = std::mem::replace(&mut self.relayed, relays.keys().copied().collect());
        let begun =
            relays.iter().filter(|(node, _)| !before.contains(node)).filter_map(|(node, relay)| {
                let text = format!(
                    "cannot reach node directly: relaying through {}",
                    view.name_of(*relay)?
                );
                Some(Line::warn(text).of_node(view.name_of(*node)?.as_str()))
            });
        let ended = before.difference(&self.relayed).filter_map(|node| view.name_of(*node));
        begun
            .chain(ended.map(|name| Line::info("stopped relaying").of_node(name.as_str())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::fake::first_view;

    #[test]
    fn a_node_is_told_when_it_cannot_be_reached_for_longer_than_a_look() {
        let view = first_view();
        let mut reached = Reached::default();
        let mut look = |nodes: &[u128], reason: &str| {
            let trouble = |node: &u128| (NodeId::from_u128(*node), reason.to_owned());
            let lines = reached.look(nodes.iter().map(trouble).collect(), &view);
            lines.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert!(look(&[2], "refused").is_empty());
        assert!(look(&[], "").is_empty());
        assert!(look(&[2, 9], "refused").is_empty());
        assert_eq!(look(&[2, 9], "refused"), ["INFO cannot reach node: refused node=n2"]);
        assert!(look(&[2, 9], "silent").is_empty());
        assert_eq!(look(&[9], "silent"), ["INFO node is reachable again node=n2"]);
    }
}
