//! The identity handshake, which decides whether two processes may communicate.
//!
//! Each side sends an [`Introduction`], reports whether its lineage includes the incarnation that
//! the other side admitted last, and sends its [`Verdict`]. Both sides then compute the same
//! [`HandshakeOutcome`], each from its own perspective.

use std::cmp::Ordering;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use super::fence::{Fence, IdentityConflict, OperatorDecisions};
use crate::cluster::{ClusterState, Divergence, RecoveryInfo};
use crate::ids::Incarnation;

/// A process's description of itself, which opens the handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The receiver's incarnation that the sender admitted last.
    pub admitted: Option<Incarnation>,
    /// See [`has_majority`].
    pub has_majority: bool,
    /// The recoveries of group 0 in the sender's history, oldest first.
    pub recoveries: Vec<RecoveryInfo>,
    /// The operator's decisions on the sender.
    pub decisions: OperatorDecisions,
}

/// How a process classifies its peer's incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The peer is the incarnation that was admitted last.
    Known,
    /// The peer is the first incarnation of its identity, or a successor of the admitted
    /// incarnation.
    New,
    /// The peer is a successor of the admitted incarnation, but that incarnation is still running.
    Duplicate,
    /// The peer is neither the admitted incarnation nor a successor of it.
    Outdated,
}

/// Classifies the `offered` incarnation of a peer. `includes` is whether the peer's lineage
/// includes `admitted`.
///
/// If an incarnation was admitted before, [`Verdict::New`] is provisional: the caller must probe
/// that incarnation, and the verdict becomes [`Verdict::Duplicate`] if it responds.
#[must_use]
pub fn classify_peer(
    admitted: Option<Incarnation>,
    offered: Incarnation,
    includes: bool,
) -> Verdict {
    match admitted {
        None => Verdict::New,
        Some(admitted) if admitted == offered => Verdict::Known,
        Some(admitted) => match offered.declared_ms.cmp(&admitted.declared_ms) {
            Ordering::Greater => Verdict::New,
            Ordering::Equal if includes && offered.start > admitted.start => Verdict::New,
            Ordering::Equal | Ordering::Less => Verdict::Outdated,
        },
    }
}

/// Whether a node and its connected peers are a majority of the ring's nodes. A single node never
/// counts as a majority, because any copied disk can be recovered into a one-node cluster.
#[must_use]
pub fn has_majority(
    view: &ClusterState,
    local: NodeId,
    is_connected: impl Fn(NodeId) -> bool,
) -> bool {
    let nodes = view.ring.nodes();
    let present = nodes.iter().filter(|node| node.id == local || is_connected(node.id)).count();
    present > 1 && 2 * present > nodes.len()
}

/// One side of a handshake.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeSide<'a> {
    pub introduction: &'a Introduction,
    /// This side's verdict on the other side.
    pub verdict: Verdict,
}

/// The outcome of a handshake, for one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeOutcome {
    /// The two sides may communicate. This side records the peer's incarnation, and closes
    /// connections to the peer's other incarnations.
    Admit,
    /// The peer must stop, for this reason. This side raises an alarm.
    Reject(Fence),
    /// This side must stop. The peer may have to stop too.
    Stop(Fence),
}

impl HandshakeOutcome {
    /// Computes the outcome for the `local` side. `dialled` is whether that side opened the
    /// connection.
    #[must_use]
    pub fn of(local: HandshakeSide<'_>, remote: HandshakeSide<'_>, dialled: bool) -> Self {
        let fence = |one: HandshakeSide<'_>, other: HandshakeSide<'_>, dialled| {
            if is_rejection(one.verdict) || is_rejection(other.verdict) {
                // The recoveries of a rejected incarnation are ignored.
                let reason = rejection(one, other, dialled)?;
                let admitted = other.introduction.admitted.unwrap_or_default();
                return Some(Fence::Rejected { reason, admitted });
            }
            rival_fence(one.introduction, other.introduction)
        };
        match (fence(local, remote, dialled), fence(remote, local, !dialled)) {
            (Some(on_local), _) => Self::Stop(on_local),
            (None, Some(on_remote)) => Self::Reject(on_remote),
            (None, None) => Self::Admit,
        }
    }
}

fn is_rejection(verdict: Verdict) -> bool {
    matches!(verdict, Verdict::Duplicate | Verdict::Outdated)
}

/// Returns why `one` must stop, if it must, given that at least one side rejects the other.
fn rejection(
    one: HandshakeSide<'_>,
    other: HandshakeSide<'_>,
    dialled: bool,
) -> Option<IdentityConflict> {
    let majorities = (one.introduction.has_majority, other.introduction.has_majority);
    let loses = match (one.verdict, other.verdict) {
        // A running predecessor is conclusive, and so is a rejection by an already admitted peer.
        (_, Verdict::Duplicate) => return Some(IdentityConflict::Duplicate),
        (Verdict::Duplicate, _) | (_, Verdict::Known) => false,
        (Verdict::Known, _) => true,
        // The two sides may belong to two clones of the cluster, each of which sees the other as
        // the impostor.
        (Verdict::New | Verdict::Outdated, Verdict::New | Verdict::Outdated) => match majorities {
            (true, false) => false,
            (false, true) => true,
            (false, false) if one.verdict != other.verdict => other.verdict == Verdict::Outdated,
            // A clone knows the addresses of the original, but not the other way around.
            (true, true) | (false, false) => dialled,
        },
    };
    loses.then_some(match other.verdict {
        Verdict::Outdated => IdentityConflict::Outdated,
        Verdict::Known | Verdict::New | Verdict::Duplicate => IdentityConflict::Outvoted,
    })
}

/// Returns the fence for `one` if it must stop because the two histories diverge.
fn rival_fence(one: &Introduction, other: &Introduction) -> Option<Fence> {
    let divergence = Divergence::of(&one.recoveries, &other.recoveries)?;
    let (on_local, on_remote) =
        (one.decisions.chosen_ms(&divergence), other.decisions.chosen_ms(&divergence));
    match on_local.cmp(&on_remote) {
        Ordering::Greater => None,
        // A side that only lacks the recovery decides later, when it receives the view.
        Ordering::Less if divergence.local.is_none() && on_local == 0 => None,
        Ordering::Equal if !divergence.is_rivalry() && on_local == 0 => None,
        Ordering::Equal | Ordering::Less => {
            Some(Fence::Rival { divergence, overruled_ms: on_remote })
        }
    }
}
