//! Logs when a peer becomes unreachable, and when it is reachable again.

use std::collections::{BTreeMap, BTreeSet};

use placement::NodeId;

use super::line::Line;
use crate::view::View;

/// Tracks which peers were unreachable or relayed at the last poll.
#[derive(Debug, Default)]
pub(crate) struct Reached {
    unreached: BTreeSet<NodeId>,
    told: BTreeSet<NodeId>,
    relayed: BTreeSet<NodeId>,
}

impl Reached {
    /// Takes the unreachable peers with their errors, and returns the lines to log. A peer is logged only if it is unreachable in two consecutive polls: a connection that is refused once while a node starts is harmless.
    pub fn look(&mut self, troubles: BTreeMap<NodeId, String>, view: &View) -> Vec<Line> {
        let mut lines = Vec::new();
        let mut unreached = BTreeSet::new();
        for (node, reason) in troubles {
            // Ignore nodes that have left.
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

    /// Returns a line for each peer whose traffic has started or stopped going through a relay.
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
