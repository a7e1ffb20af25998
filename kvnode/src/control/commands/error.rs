//! The errors of operator commands.

use kvcore::cluster::ClusterRefusal;
use kvcore::decisions::maintenance::StillNeeded;
use placement::{NodeId, NodeName};
use thiserror::Error;

use crate::rpc::error::RequestError;
use crate::status::draft::DraftRefusal;

/// Why an order was not carried out. Nodes stand in the texts by their identities.
#[derive(Clone, Debug, Error)]
pub enum CommandError {
    /// It did not get through, or its outcome is not known.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// Group 0 refused it, by the state in force.
    #[error(transparent)]
    Cluster(#[from] ClusterRefusal),
    /// The changes make no plan.
    #[error(transparent)]
    Draft(#[from] DraftRefusal),
    /// No node has this name.
    #[error("no node is named {name}")]
    NoSuchNode {
        /// The name.
        name: NodeName,
    },
    /// A node cannot join since it is there to replace a member of its name.
    #[error("{name} is down, and a new {name} can replace it")]
    Replaceable {
        /// The name.
        name: NodeName,
    },
    /// A member is to be replaced, and nobody has registered for that.
    #[error(
        "{name} is down, and no new {name} has registered: start one with the same settings and \
         a new, empty data directory"
    )]
    NoReplacement {
        /// The name.
        name: NodeName,
    },
    /// A plan is to be cancelled or paused after its cut-over.
    #[error("it is too late to cancel or pause plan {plan}: its ring is already in use")]
    AlreadyPublished {
        /// The plan.
        plan: migration::PlanId,
    },
    /// A node is to be replaced that owns nothing.
    #[error("{name} is not in the ring, so there is nothing to replace")]
    NothingToReplace {
        /// The name.
        name: NodeName,
    },
    /// A member is to be replaced by a new node of its name, but is not down.
    #[error(
        "{name} is up, or was until a few seconds ago, so there is no dead {name} to replace; if it \
         was just stopped, try again; if it is a spare, run `kvctl join {name} --now`"
    )]
    NotLost {
        /// The name.
        name: NodeName,
    },
    /// Not every node supports a newer feature level.
    #[error("not all nodes are upgraded; outdated or not responding: {}", listed(nodes))]
    NotUpgraded {
        /// Those that do not support it, or do not answer.
        nodes: Vec<NodeId>,
    },
    /// Partitions would stop with a node, since others of their nodes are missing or behind.
    #[error("{} partitions need {name} while these nodes are {}", why.partitions, awaited(why))]
    Needed {
        /// The node.
        name: NodeName,
        /// What is in the way.
        why: StillNeeded,
    },
    /// There is no plan to do something with.
    #[error("there is no plan")]
    NoPlan,
    /// The plan is not the one that was reviewed.
    #[error("{0}: review the plan again")]
    Stale(String),
    /// A recovery would give up other nodes than those that were reviewed.
    #[error("the nodes to evict differ from those in the request; they are now {gone:?}")]
    OthersGone {
        /// Their names.
        gone: Vec<String>,
    },
    /// A recovery would give up a node that only some others miss.
    #[error(
        "{node} is still connected to {witness}, and may be accepting writes that a recovery \
         would lose: fix the network, or restart {node} if it hangs"
    )]
    StillReached {
        /// The node's name.
        node: String,
        /// The name of one that reaches it.
        witness: String,
    },
    /// A value of the order is not legal.
    #[error("{reason}")]
    Malformed {
        /// What is wrong.
        reason: String,
    },
    /// The plan could not be computed.
    #[error("the plan could not be computed: {reason}")]
    Interrupted {
        /// The system's word.
        reason: String,
    },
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
        None => format!("unavailable: {}. Start them first", list(&why.missing)),
    }
}
