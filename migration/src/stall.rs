//! Finds the replica that a move waits for. The result is only reported: publication and eviction
//! depend on the replicated stage alone.

use std::fmt;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use crate::ids::Member;
use crate::moves::Move;
use crate::observed::Observed;
use crate::reconcile::LAG_MAX;
use crate::stage::{Stage, Step};

/// What a move needs from a node. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Awaited {
    Snapshot {
        from: NodeId,
        to: NodeId,
    },
    CatchUp(NodeId),
    Digest(NodeId),
    /// A configuration change by the leader on this node.
    Swap(NodeId),
    Deletion(NodeId),
}

/// The state of a partition's group, as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub struct WaitContext<'a> {
    pub observed: &'a Observed,
    pub leader: NodeId,
    /// The owners that remain when the moves are done.
    pub staying: &'a [Member],
    /// A node whose digest takes many times as long as the others.
    pub late_digest: Option<NodeId>,
}

impl Awaited {
    /// Returns what a move waits for, and a number that falls while that makes progress. Returns
    /// `None` if the move is recorded as blocked, or waits for no particular node.
    #[must_use]
    pub fn of(mv: &Move, context: &WaitContext<'_>) -> Option<(Self, u64)> {
        let WaitContext { observed, leader, staying, late_digest } = *context;
        let step = match mv.stage {
            Stage::Blocked { .. } | Stage::Done | Stage::Running(Step::Pending) => return None,
            Stage::Running(Step::Serving) if mv.after_swap.is_some() => return None,
            Stage::Aborted(_) | Stage::Running(Step::Retiring) => {
                return Some((Self::Deletion(mv.replica_to_destroy()?.node), 0));
            }
            Stage::Running(step) => step,
        };

        let gain = mv.gain.filter(|_| step.is_before_publication());
        let witness = mv.witness().filter(|_| step == Step::CatchingUp);
        let mut needed = gain.iter().chain(&witness).chain(staying);
        let Some(behind) = needed.find(|it| !observed.is_caught_up(it.replica, LAG_MAX)) else {
            return match step {
                Step::CatchingUp | Step::Serving => Some((Self::Digest(late_digest?), 0)),
                Step::Swapping => Some((Self::Swap(leader), 0)),
                Step::Pending | Step::Copying | Step::Verified | Step::Retiring => None,
            };
        };

        Some(match observed.follower(behind.replica) {
            None => (Self::Swap(leader), 0),
            Some(it) if it.needs_snapshot || step == Step::Copying => (
                Self::Snapshot { from: leader, to: behind.node },
                u64::MAX - it.transfer.bytes_done,
            ),
            Some(it) => (
                Self::CatchUp(behind.node),
                observed.last_index.get().saturating_sub(it.matched.get()),
            ),
        })
    }
}

impl fmt::Display for Awaited {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot { from, to } => write!(formatter, "{to} receives no data from {from}"),
            Self::CatchUp(node) => write!(formatter, "{node} does not catch up"),
            Self::Digest(node) => write!(formatter, "{node} does not finish its checksum"),
            Self::Swap(node) => {
                write!(formatter, "the leader {node} cannot change the partition's members")
            }
            Self::Deletion(node) => write!(formatter, "{node} does not delete its replica"),
        }
    }
}
