//! Admission of moves: limits the number of concurrent snapshot transfers, and their bytes.
//!
//! A move that is catching up does not count against the budget. It already has its snapshot, and
//! waits only for log messages and for the digest comparison, which has its own limit. Otherwise
//! small transfers would spend most of their time waiting for round trips. For the same reason,
//! several small partitions count as one move.
//!
//! Large transfers run one after another. Side by side they would only share one rate, and each
//! would keep its snapshot and its log for longer.

use std::collections::BTreeMap;

use placement::NodeId;

use crate::advance::Progress;
use crate::moves::{Move, MoveId};
use crate::plan::Plan;
use crate::stage::{Stage, Step, Transition};

/// The limit on concurrent transfers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveBudget {
    /// Applies separately to a node's incoming and outgoing transfers.
    pub moves_per_node: u32,
    /// The rate limit of each node and direction.
    pub bytes_per_second: u64,
}

/// A source starts its next transfer when its running transfers have less than this left to send.
pub const BYTES_AHEAD_MAX: u64 = 256 << 20;
/// Under a throttle, the limit is what the throttle admits in this many seconds.
const SECONDS_AHEAD_MAX: u64 = 4;
/// A target takes large transfers from further sources while each runs at least at this rate, in
/// bytes per second. It is a little below the rate that a busy source keeps up.
const PARALLEL_RATE_MIN: u64 = 24 << 20;

/// Small partitions share a slot in the budget, up to this total size and count.
const SHARED_BYTES_MAX: u64 = 64 << 20;
const SHARED_MOVES_MAX: u32 = 8;

impl MoveBudget {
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
        Self { moves_per_node: self.moves_per_node.saturating_mul(fit), ..self }
    }

    fn bytes_ahead(self) -> u64 {
        self.bytes_per_second.saturating_mul(SECONDS_AHEAD_MAX).clamp(1, BYTES_AHEAD_MAX)
    }

    fn may_send(self, running: Traffic) -> bool {
        running.count < self.moves_per_node && running.bytes_left < self.bytes_ahead()
    }

    /// A target is often faster than one source, which also serves clients.
    fn may_receive(self, running: Traffic) -> bool {
        let has_spare_rate =
            !running.has_slow_transfer && running.bytes_per_second < self.bytes_per_second / 2;
        running.count < self.moves_per_node
            && (running.bytes_left < self.bytes_ahead() || has_spare_rate)
    }
}

/// The transfers of one node in one direction.
#[derive(Clone, Copy, Debug, Default)]
struct Traffic {
    count: u32,
    bytes_left: u64,
    bytes_per_second: u64,
    /// Whether a transfer is below [`PARALLEL_RATE_MIN`], or has no measured rate yet.
    has_slow_transfer: bool,
}

impl Traffic {
    fn add(&mut self, mv: &Move) {
        self.count += 1;
        // A blocked move sends nothing, and must not hold up the moves to other nodes.
        if matches!(mv.stage, Stage::Blocked { .. }) {
            return;
        }

        let Progress { bytes_done, bytes_total, bytes_per_second, .. } = mv.progress;
        self.bytes_left = self.bytes_left.saturating_add(bytes_total.saturating_sub(bytes_done));
        self.bytes_per_second = self.bytes_per_second.saturating_add(bytes_per_second);
        self.has_slow_transfer |= bytes_per_second < PARALLEL_RATE_MIN;
    }
}

/// Returns the pending moves that may start now, each with its transition. Partitions with the
/// fewest live replicas go first.
///
/// `holders` returns the nodes that have a live replica of a move's partition. The first node is
/// the snapshot source.
pub fn admit(
    plan: &Plan,
    budget: MoveBudget,
    holders: impl Fn(&Move) -> Vec<NodeId>,
) -> Vec<(MoveId, Transition)> {
    if plan.paused || !plan.is_moving() {
        return Vec::new();
    }

    let mut outgoing: BTreeMap<NodeId, Traffic> = BTreeMap::new();
    let mut incoming: BTreeMap<NodeId, Traffic> = BTreeMap::new();
    let is_copying =
        |mv: &Move| mv.stage.step() == Some(Step::Copying) && !mv.stage.lacks_majority();
    for mv in plan.moves.iter().filter(|mv| is_copying(mv)) {
        if let Some(&from) = holders(mv).first() {
            outgoing.entry(from).or_default().add(mv);
        }
        if let Some(gain) = mv.gain {
            incoming.entry(gain.node).or_default().add(mv);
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
        let sending = from.and_then(|from| outgoing.get(&from)).copied().unwrap_or_default();
        let receiving = incoming.get(&gain.node).copied().unwrap_or_default();
        if !budget.may_send(sending) || !budget.may_receive(receiving) {
            continue;
        }

        incoming.entry(gain.node).or_default().add(mv);
        if let Some(from) = from {
            outgoing.entry(from).or_default().add(mv);
        }
        admitted.push((id, Transition::Admit));
    }
    admitted
}
