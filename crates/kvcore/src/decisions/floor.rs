//! Decides how a cluster below [`Level::FLOOR`] reaches it, and which nodes may meet until then.
//!
//! A node of this release always reports at least the floor, so only older releases are below it.

use thiserror::Error;

use crate::cluster::{ClusterCommand, ClusterState};
use crate::ids::ClusterId;
use crate::level::Level;

/// How to upgrade a cluster that is below the floor.
pub const ADVICE: &str = "finish the upgrade with 0.6.0 (replace dead members, run 0.6.0 on all \
    nodes, and run `kvctl upgrade finish`), or stop all nodes that run an older release before you \
    start this one";

/// A running node, as its handshake describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningNode {
    /// The node's peer address.
    pub address: String,
    pub cluster: Option<ClusterId>,
    pub level: Level,
}

/// A running member that keeps a node from starting.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "the member at {address} runs at feature level {level}, and this release needs level {}: \
     {ADVICE}. The data directory was not changed",
    Level::FLOOR
)]
pub struct OldMember {
    pub address: String,
    pub level: Level,
}

/// Returns whether a peer with this handshake is rejected. An empty node of the last release reports
/// level 1, and may join.
#[must_use]
pub fn is_below_floor(cluster: Option<ClusterId>, level: Level) -> bool {
    cluster.is_some() && level < Level::FLOOR
}

/// Checks that a member may raise its data directory to the floor. `cluster` is `None` if the
/// directory does not tell which cluster it belongs to.
///
/// # Errors
/// Returns [`OldMember`] if the node would be cut off from a running member.
pub fn check_start(cluster: Option<ClusterId>, running: &[RunningNode]) -> Result<(), OldMember> {
    let is_member = |node: &&RunningNode| cluster.is_none() || node.cluster == cluster;
    let mut members = running.iter().filter(is_member);

    match members.find(|node| is_below_floor(node.cluster, node.level)) {
        Some(node) => Err(OldMember { address: node.address.clone(), level: node.level }),
        None => Ok(()),
    }
}

/// Returns the command that group 0's leader must propose before any other, if there is one.
///
/// It lists every node, because a node that does not support the floor is rejected anyway.
#[must_use]
pub fn raise(state: &ClusterState) -> Option<ClusterCommand> {
    (state.level < Level::FLOOR).then(|| ClusterCommand::RaiseLevel {
        to: Level::FLOOR,
        supported_by: state.nodes.keys().copied().collect(),
    })
}
