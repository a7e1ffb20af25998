//! The reasons why an operator's command is rejected.

use kvcore::cluster::ClusterRejection;
use kvcore::decisions::maintenance::StillNeeded;
use placement::{NodeId, NodeName};
use thiserror::Error;

use crate::status::draft::DraftRejection;

/// The reason why a command was rejected. Some messages contain node IDs instead of names.
#[derive(Clone, Debug, Error)]
pub enum CommandRejection {
    /// Group 0 rejected the command, based on its current state.
    #[error(transparent)]
    Cluster(#[from] ClusterRejection),
    /// The changes yield no valid plan.
    #[error(transparent)]
    Draft(#[from] DraftRejection),
    #[error("no node is named {name}")]
    NoSuchNode { name: NodeName },
    /// The node cannot join, because it has registered as the replacement for a member with the
    /// same name.
    #[error("{name} is down, and a new {name} can replace it")]
    Replaceable { name: NodeName },
    /// No replacement has registered for the member.
    #[error(
        "{name} is down, and no new {name} has registered: start one with the same settings and \
         a new, empty data directory"
    )]
    NoReplacement { name: NodeName },
    /// The plan cannot be canceled or paused after its cut-over.
    #[error("it is too late to cancel or pause plan {plan}: its ring is already in use")]
    AlreadyPublished { plan: migration::PlanId },
    /// The node to replace owns nothing.
    #[error("{name} is not in the ring, so there is nothing to replace")]
    NothingToReplace { name: NodeName },
    /// The member to be replaced by a new node with the same name is not down.
    #[error(
        "{name} is up, or was until a few seconds ago, so there is no dead {name} to replace; if it \
         was just stopped, try again; if it is a spare, run `kvctl join {name} --now`"
    )]
    NotLost { name: NodeName },
    /// Not every node supports a newer feature level.
    #[error("not all nodes are upgraded; outdated or not responding: {}", listed(nodes))]
    NotUpgraded {
        /// The nodes that do not support it, or do not respond.
        nodes: Vec<NodeId>,
    },
    /// Partitions would lose their majority without this node, because other owners are unavailable
    /// or behind.
    #[error("{} partitions need {name} while these nodes are {}", why.partitions, awaited(why))]
    Needed { name: NodeName, why: StillNeeded },
    #[error("a rebalance needs current measurements, but {reason}")]
    Unmeasured { reason: String },
    #[error("there is no plan")]
    NoPlan,
    /// The plan differs from the reviewed plan.
    #[error("{0}: review the plan again")]
    Stale(String),
    /// The recovery would evict different nodes than were reviewed.
    #[error("the nodes to evict differ from those in the request; they are now {lost:?}")]
    LostNodesChanged {
        /// The names of the nodes that are missing now.
        lost: Vec<String>,
    },
    /// The recovery would evict a node that some other node still reaches.
    #[error(
        "{node} is still connected to {witness}, and may be accepting writes that a recovery \
         would lose: fix the network, or restart {node} if it hangs"
    )]
    StillReached {
        node: String,
        /// The name of a node that reaches `node`.
        witness: String,
    },
    /// An argument of the command is invalid.
    #[error("{reason}")]
    Malformed { reason: String },
}

fn listed(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn awaited(why: &StillNeeded) -> String {
    let list =
        |names: &[NodeName]| names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
    if why.missing.is_empty() && !why.cut.is_empty() {
        return format!("cut off from each other: {}. Fix the network first", list(&why.cut));
    }
    match why.behind.first().filter(|_| why.missing.is_empty()) {
        Some(first) => {
            format!("catching up: {}. Run `kvctl node wait {first}` first", list(&why.behind))
        }
        None => format!("unavailable: {}. Start or repair them first", list(&why.missing)),
    }
}
