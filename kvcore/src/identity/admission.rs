//! What two processes decide when they meet.
//!
//! Each sends an [`Introduction`], says whether its lineage includes the incarnation that the other knows, and sends
//! its [`Verdict`]. Both then compute the same [`Meeting`], each from its own side.

use std::cmp::Ordering;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use super::fence::{Decisions, Fence, IdentityConflict};
use crate::cluster::{ClusterState, Parting, RecoveryName};
use crate::ids::Incarnation;

/// What a process tells a peer about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The sender.
    pub incarnation: Incarnation,
    /// The incarnation of the receiver that the sender admitted last.
    pub admitted: Option<Incarnation>,
    /// See [`has_majority`].
    pub has_majority: bool,
    /// The recoveries of group 0 in the sender's history, oldest first.
    pub recoveries: Vec<RecoveryName>,
    /// What the operator has decided on the sender.
    pub decisions: Decisions,
}

/// What a process thinks of the peer that has introduced itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// It is the incarnation that was admitted last.
    Known,
    /// It is the first of its identity, or succeeds the admitted one.
    New,
    /// It succeeds the admitted incarnation, which still runs.
    Twin,
    /// It neither is nor succeeds the admitted incarnation.
    Outdated,
}

/// Judges a peer by its incarnation, and by whether its lineage includes the admitted one.
///
/// [`Verdict::New`] with an admitted incarnation is provisional: the caller probes that incarnation, and the verdict
/// is [`Verdict::Twin`] if it answers.
#[must_use]
pub fn judge(admitted: Option<Incarnation>, offered: Incarnation, includes: bool) -> Verdict {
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

/// Whether a node, with the peers that it is connected to, is a majority of the ring's nodes. A node alone is none:
/// any copy of a disk can be recovered into a cluster of one.
#[must_use]
pub fn has_majority(
    view: &ClusterState,
    here: NodeId,
    is_connected: impl Fn(NodeId) -> bool,
) -> bool {
    let nodes = view.ring.nodes();
    let present = nodes.iter().filter(|node| node.id == here || is_connected(node.id)).count();
    present > 1 && 2 * present > nodes.len()
}

/// One side of a meeting.
#[derive(Clone, Copy, Debug)]
pub struct Party<'a> {
    /// What it said of itself.
    pub introduction: &'a Introduction,
    /// What it thinks of the other side.
    pub verdict: Verdict,
}

/// The outcome of a meeting, for one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Meeting {
    /// The two may talk. This side records the peer's incarnation, and closes the connections of any other.
    Admit,
    /// The peer must stop, for this reason. This side raises an alarm.
    Reject(Fence),
    /// This side must stop. The peer may have to stop too.
    Stop(Fence),
}

impl Meeting {
    /// The outcome for `here`. `dialled` tells whether it opened the connection.
    #[must_use]
    pub fn of(here: Party<'_>, there: Party<'_>, dialled: bool) -> Self {
        let fence = |one: Party<'_>, other: Party<'_>, dialled| {
            if is_rejection(one.verdict) || is_rejection(other.verdict) {
                // The recoveries of a rejected incarnation count for nothing.
                let why = rejection(one, other, dialled)?;
                let admitted = other.introduction.admitted.unwrap_or_default();
                return Some(Fence::Rejected { why, admitted });
            }
            rivalry(one.introduction, other.introduction)
        };
        match (fence(here, there, dialled), fence(there, here, !dialled)) {
            (Some(ours), _) => Self::Stop(ours),
            (None, Some(theirs)) => Self::Reject(theirs),
            (None, None) => Self::Admit,
        }
    }
}

fn is_rejection(verdict: Verdict) -> bool {
    matches!(verdict, Verdict::Twin | Verdict::Outdated)
}

/// Why `one` must stop, given that at least one of the two rejects the other.
fn rejection(one: Party<'_>, other: Party<'_>, dialled: bool) -> Option<IdentityConflict> {
    let majorities = (one.introduction.has_majority, other.introduction.has_majority);
    let loses = match (one.verdict, other.verdict) {
        // A running predecessor is proof, and so is the word of an admitted peer.
        (_, Verdict::Twin) => return Some(IdentityConflict::Twin),
        (Verdict::Twin, _) | (_, Verdict::Known) => false,
        (Verdict::Known, _) => true,
        // They may belong to two copies of the cluster, in each of which the other is the impostor.
        (Verdict::New | Verdict::Outdated, Verdict::New | Verdict::Outdated) => match majorities {
            (true, false) => false,
            (false, true) => true,
            (false, false) if one.verdict != other.verdict => other.verdict == Verdict::Outdated,
            // A copy knows the addresses of the original, but not the other way round.
            (true, true) | (false, false) => dialled,
        },
    };
    loses.then_some(match other.verdict {
        Verdict::Outdated => IdentityConflict::Outdated,
        Verdict::Known | Verdict::New | Verdict::Twin => IdentityConflict::Outvoted,
    })
}

/// Why `one` must stop for its history, if it must.
fn rivalry(one: &Introduction, other: &Introduction) -> Option<Fence> {
    let parting = Parting::of(&one.recoveries, &other.recoveries)?;
    let (ours, theirs) = (one.decisions.chosen_ms(&parting), other.decisions.chosen_ms(&parting));
    match ours.cmp(&theirs) {
        Ordering::Greater => None,
        // The side that lacks the recovery judges it by its view.
        Ordering::Less if parting.ours.is_none() && ours == 0 => None,
        Ordering::Equal if !parting.is_rivalry() && ours == 0 => None,
        Ordering::Equal | Ordering::Less => Some(Fence::Rival { parting, overruled_ms: theirs }),
    }
}
