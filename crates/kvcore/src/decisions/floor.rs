//! Decides how a cluster below [`Level::FLOOR`] reaches it, and which nodes may meet until then.
//!
//! A node of this release always reports at least the floor, so only older releases are below it.

use thiserror::Error;

use crate::cluster::{ClusterCommand, ClusterState};
use crate::ids::ClusterId;
use crate::level::Level;

/// How to upgrade a cluster that is below the floor.
const ADVICE: &str = "if no node runs this release yet, finish the upgrade with 0.6.0 (replace dead \
    members, run 0.6.0 on all nodes, and run `kvctl upgrade finish`); or stop all nodes that run an \
    older release before you start this one";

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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cluster::tests::bootstrapped;
    use crate::cluster::{ClusterOutcome, Health, apply, recover_cluster_state};
    use crate::ids::Revision;

    const OWN: Option<ClusterId> = Some(ClusterId(1));
    const OTHER: Option<ClusterId> = Some(ClusterId(2));

    fn old_state() -> ClusterState {
        ClusterState { level: Level::INITIAL, ..bootstrapped(&["a", "b", "c"]) }
    }

    fn running(cluster: Option<ClusterId>, level: Level) -> RunningNode {
        RunningNode { address: "n2:7401".to_owned(), cluster, level }
    }

    #[test]
    fn only_a_member_is_rejected_for_its_level() {
        assert!(is_below_floor(OWN, Level::INITIAL));
        assert!(!is_below_floor(OWN, Level::FLOOR));
        assert!(!is_below_floor(None, Level::INITIAL));
    }

    #[test]
    fn only_an_old_member_of_the_own_cluster_blocks_a_start() {
        let harmless = [
            running(OWN, Level::FLOOR),
            running(OTHER, Level::INITIAL),
            running(None, Level::INITIAL),
        ];
        assert_eq!(check_start(OWN, &[]), Ok(()));
        assert_eq!(check_start(OWN, &harmless), Ok(()));

        let message = check_start(OWN, &[running(OWN, Level::INITIAL)]).unwrap_err().to_string();
        assert!(message.contains("n2:7401") && message.contains("upgrade finish"), "{message}");
    }

    #[test]
    fn any_old_member_blocks_a_node_that_does_not_know_its_cluster() {
        assert!(check_start(None, &[running(OTHER, Level::INITIAL)]).is_err());
        assert_eq!(check_start(None, &[running(None, Level::INITIAL)]), Ok(()));
    }

    #[test]
    fn the_level_is_raised_once_although_a_member_is_down() {
        let mut state = old_state();
        state.nodes.values_mut().next().unwrap().health = Health::Down;

        let command = raise(&state).unwrap();
        assert_eq!(apply(&mut state, Revision(2), command), ClusterOutcome::Done);
        assert_eq!(state.level, Level::FLOOR);
        assert!(raise(&state).is_none());
    }

    #[test]
    fn a_recovery_of_group_0_raises_the_level_to_the_floor_and_lowers_none() {
        for (before, after) in [(Level::INITIAL, Level::FLOOR), (Level::NEWEST, Level::NEWEST)] {
            let state = ClusterState { level: before, ..old_state() };
            let mut lost: BTreeSet<_> = state.nodes.keys().copied().collect();
            let survivor = lost.pop_first().unwrap();

            let recovered = recover_cluster_state(&state, (survivor, Default::default()), &lost, 0);
            assert_eq!(recovered.level, after);
            assert!(recovered.recoveries[0].origin.is_some());
        }
    }
}
