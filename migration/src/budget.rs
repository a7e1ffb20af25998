//! Admission of moves: limits the number of concurrent snapshot transfers.
//!
//! A move that is catching up does not count against the budget. It already has its snapshot, and
//! waits only for log messages and for the digest comparison, which has its own limit. Otherwise
//! small transfers would spend most of their time waiting for round trips. For the same reason,
//! several small partitions count as one move.

use std::collections::BTreeMap;

use placement::NodeId;

use crate::moves::{Move, MoveId};
use crate::plan::Plan;
use crate::stage::{Stage, Step, Transition};

/// The limit on concurrent transfers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Applies separately to a node's incoming and outgoing transfers.
    pub moves_per_node: u32,
}

/// Small partitions share a slot in the budget, up to this total size and count.
const SHARED_BYTES_MAX: u64 = 64 << 20;
const SHARED_MOVES_MAX: u32 = 8;

impl Budget {
    /// Returns the budget scaled up so that small partitions share a slot. Partitions have similar
    /// sizes, so the plan's completed transfers serve as the estimate.
    #[must_use]
    pub fn shared(self, plan: &Plan) -> Self {
        let copied = plan.moves.iter().filter(|mv| mv.watermark.is_some());
        let largest = copied.map(|mv| mv.progress.bytes_total).max();
        largest.map_or(self, |bytes| self.for_size(bytes))
    }

    /// Returns the budget for partitions of at most `bytes` each.
    #[must_use]
    pub fn for_size(self, bytes: u64) -> Self {
        let fit = SHARED_BYTES_MAX / bytes.max(1);
        let fit = u32::try_from(fit).unwrap_or(u32::MAX).clamp(1, SHARED_MOVES_MAX);
        Self { moves_per_node: self.moves_per_node.saturating_mul(fit) }
    }
}

/// Returns the pending moves that may start now, each with its transition. Partitions with the
/// fewest live replicas go first.
///
/// `holders` returns the nodes that have a live replica of a move's partition. The first node is
/// the snapshot source.
pub fn admit(
    plan: &Plan,
    budget: Budget,
    holders: impl Fn(&Move) -> Vec<NodeId>,
) -> Vec<(MoveId, Transition)> {
    if plan.paused || !plan.is_moving() {
        return Vec::new();
    }

    let mut outgoing: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut incoming: BTreeMap<NodeId, u32> = BTreeMap::new();
    let is_copying =
        |mv: &Move| mv.stage.step() == Some(Step::Copying) && !mv.stage.lacks_majority();
    for mv in plan.moves.iter().filter(|mv| is_copying(mv)) {
        if let Some(&from) = holders(mv).first() {
            *outgoing.entry(from).or_default() += 1;
        }
        if let Some(gain) = mv.gain {
            *incoming.entry(gain.node).or_default() += 1;
        }
    }

    let mut admitted = Vec::new();
    let pending = plan.numbered().filter(|(_, mv)| mv.stage == Stage::Running(Step::Pending));
    let mut pending: Vec<_> = pending.map(|(id, mv)| (id, mv, holders(mv))).collect();
    pending.sort_by_key(|(_, _, holders)| holders.len());
    for (id, mv, holders) in pending {
        let Some(gain) = mv.gain else {
            let transition =
                if mv.witness().is_some() { Transition::Admit } else { Transition::Skip };
            admitted.push((id, transition));
            continue;
        };

        let from = holders.first().copied();
        let busy = |counts: &BTreeMap<NodeId, u32>, node: NodeId| {
            counts.get(&node).is_some_and(|count| *count >= budget.moves_per_node)
        };
        if busy(&incoming, gain.node) || from.is_some_and(|from| busy(&outgoing, from)) {
            continue;
        }

        *incoming.entry(gain.node).or_default() += 1;
        if let Some(from) = from {
            *outgoing.entry(from).or_default() += 1;
        }
        admitted.push((id, Transition::Admit));
    }
    admitted
}
