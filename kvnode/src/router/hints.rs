//! Cached leaders of the groups that have no replica on this node, as reported by other nodes.
//!
//! A correct hint saves a round trip, and a wrong hint costs one.

use std::collections::HashMap;

use arc_swap::ArcSwap;
use kvcore::GroupId;
use placement::NodeId;

/// The last known leader of each group.
#[derive(Debug, Default)]
pub(super) struct LeaderHints {
    hints: ArcSwap<HashMap<GroupId, NodeId>>,
}

impl LeaderHints {
    pub fn get(&self, group: GroupId) -> Option<NodeId> {
        self.hints.load().get(&group).copied()
    }

    /// Records a group's leader. `None` clears the hint.
    pub fn set(&self, group: GroupId, leader: Option<NodeId>) {
        if self.get(group) == leader {
            return;
        }
        // Leaders rarely change, so copying the table on a change is cheaper than locking on every
        // read.
        self.hints.rcu(|hints| {
            let mut hints = HashMap::clone(hints);
            match leader {
                Some(leader) => hints.insert(group, leader),
                None => hints.remove(&group),
            };
            hints
        });
    }
}
