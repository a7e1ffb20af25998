//! Estimates how long a plan will take until its ring is in use, before there is any progress to
//! measure.
//!
//! The busiest node determines the duration. It sends or receives snapshots, and reads each moved
//! partition that it holds to verify it. The pacer limits all of this work to one rate, which
//! depends on the client load. The constants were measured with four nodes on one machine with two
//! cores.

use std::collections::BTreeMap;

use kvapi::words::span;
use migration::MoveBudget;
use placement::NodeId;

use super::draft::Prepared;
use crate::view::View;

/// Bytes per second that a node transfers and verifies: without clients, with clients, and at the
/// pacer's floor.
const IDLE_RATE: u64 = 240 << 20;
const LOADED_RATE: u64 = 56 << 20;
const LOWEST_RATE: u64 = 32 << 20;
/// With fewer requests per second, the clients do not slow the plan.
const LOADED_REQUESTS_MIN: u64 = 20;
/// Overhead of the round trips between the start of a transfer and the start of the next transfer
/// in its slot.
const TRANSFER_OVERHEAD_MS: u64 = 400;
/// Time from the last verification until all partitions have their new voters.
const PUBLICATION_MS: u64 = 1500;

/// The estimates for a plan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Durations {
    /// At the current load.
    pub expected_ms: u64,
    idle_ms: u64,
    longest_ms: u64,
}

/// The work that a plan causes on one node.
#[derive(Clone, Copy, Debug, Default)]
struct Work {
    sent: Transfers,
    received: Transfers,
    verified: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Transfers {
    bytes: u64,
    count: u64,
}

impl Durations {
    /// Returns `None` if transfers are paused.
    pub fn of(view: &View, prepared: &Prepared) -> Option<Self> {
        let settings = &view.state.settings;
        let throttle = settings.transfer_rate(&prepared.plan.changes);
        let moves_per_node = settings.transfer.moves_per_node;
        let budget = MoveBudget { moves_per_node, bytes_per_second: throttle };
        let largest = prepared.sizes.snapshots.values().max().copied().unwrap_or(0);
        let budget =
            if settings.transfer.is_throttled() { budget } else { budget.for_size(largest) };
        let nodes = work(view, prepared);
        let at = |rate: u64| {
            let mut longest_ms = 0;
            for Work { sent, received, verified } in nodes.values() {
                let paced = sent.bytes.saturating_add(received.bytes).saturating_add(*verified);
                let throttled_ms =
                    sent.bytes.max(received.bytes).saturating_mul(1000).checked_div(throttle)?;
                let rounds =
                    sent.count.max(received.count).div_ceil(budget.moves_per_node.max(1).into());
                let working_ms = throttled_ms.max(paced.saturating_mul(1000) / rate);
                longest_ms =
                    longest_ms.max(working_ms.saturating_add(rounds * TRANSFER_OVERHEAD_MS));
            }

            // Nothing overlaps the verification of the last partition.
            let last_ms = largest.saturating_mul(1000) / rate;
            Some(longest_ms.saturating_add(last_ms).saturating_add(PUBLICATION_MS))
        };
        let replicas = prepared.reports.values().flat_map(|report| &report.replicas);
        let is_loaded = replicas.fold(0_u64, |sum, it| {
            sum.saturating_add(it.millireads).saturating_add(it.milliwrites)
        }) >= LOADED_REQUESTS_MIN * 1000;
        let expected_ms = at(if is_loaded { LOADED_RATE } else { IDLE_RATE })?;
        Some(Self { expected_ms, idle_ms: at(IDLE_RATE)?, longest_ms: at(LOWEST_RATE)? })
    }

    /// Returns a sentence about the effect of load, if load can double the duration.
    pub fn range(self) -> Option<String> {
        (self.longest_ms / 2 > self.idle_ms).then(|| {
            format!(
                "the duration depends on client load: from about {} without clients to about {} under heavy load",
                span(self.idle_ms),
                span(self.longest_ms)
            )
        })
    }
}

fn work(view: &View, Prepared { plan, sizes, reports, .. }: &Prepared) -> BTreeMap<NodeId, Work> {
    let mut nodes: BTreeMap<NodeId, Work> = BTreeMap::new();
    let is_lowered =
        plan.redundancy_after.replication_factor < plan.redundancy_before.replication_factor;
    for difference in plan.diff.partitions.iter().filter(|it| is_lowered || !it.gained.is_empty()) {
        let bytes = sizes.uncompressed(difference.partition);
        let add = |it: &mut Transfers| {
            *it = Transfers { bytes: it.bytes.saturating_add(bytes), count: it.count + 1 }
        };
        let live = || view.owners(difference.partition).filter(|node| reports.contains_key(node));
        for target in difference.gained.iter() {
            add(&mut nodes.entry(*target).or_default().received);
            if let Some(leader) = live().next() {
                add(&mut nodes.entry(leader).or_default().sent);
            }
        }
        for node in live().chain(difference.gained.iter().copied()) {
            let verified = &mut nodes.entry(node).or_default().verified;
            *verified = verified.saturating_add(bytes);
        }
    }
    nodes
}
