//! Whether a load balancer should send requests to this node.

use std::time::Duration;

use kvcore::GroupId;
use placement::NodeId;

use super::{Router, describe};

/// More reasons than this help nobody.
const REASONS_MAX: usize = 8;
/// A peer is out of reach once dialling it has failed for this long: nodes that start together miss each other at first.
const OUT_OF_REACH_AFTER: Duration = Duration::from_secs(3);

impl Router {
    /// Whether the node can serve: it is initialised, reaches another member if there is one, and every local group with a
    /// majority in reach knows a leader. No other node could serve the rest, so they take none out of a load balancer.
    ///
    /// # Errors
    /// The reasons why it cannot.
    pub fn ready(&self) -> Result<(), Vec<String>> {
        let Some(view) = self.view() else {
            return Err(vec!["the cluster is not initialised".to_owned()]);
        };
        let (here, failing) = (self.node.id(), self.peers.failing_for());
        let fails = |node: NodeId| failing.get(&node).map(|time| *time >= OUT_OF_REACH_AFTER);
        let dialled: Vec<bool> = view.ring.nodes().iter().filter_map(|it| fails(it.id)).collect();
        if !dialled.is_empty() && !dialled.contains(&false) {
            return Err(vec!["no other member can be reached".to_owned()]);
        }
        let is_in_reach =
            |node| node == here || fails(node) != Some(true) && !view.state.is_down(node);
        let has_majority = |group: GroupId| {
            let members = view.state.members(group);
            2 * members.iter().filter(|member| is_in_reach(member.node)).count() > members.len()
        };
        if !view.state.groups().any(has_majority) {
            return Err(vec!["no partition has a reachable majority".to_owned()]);
        }
        let should_serve = |group: &GroupId| {
            view.state.members(*group).iter().any(|member| member.node == here)
                && has_majority(*group)
        };
        let groups = self.store.groups.load();
        let mut missing = view.state.groups().filter(should_serve).filter_map(|group| match groups
            .get(group)
            .filter(|known| known.replica.is_some())
        {
            None => Some(format!("{} has no replica on this node yet", describe(group))),
            Some(known) if known.leader.is_none() => {
                Some(format!("{} has no known leader", describe(group)))
            }
            Some(_) => None,
        });
        let mut reasons: Vec<String> = missing.by_ref().take(REASONS_MAX).collect();
        if let more @ 1.. = missing.count() {
            reasons.push(format!("{more} more groups"));
        }
        if reasons.is_empty() { Ok(()) } else { Err(reasons) }
    }
}
