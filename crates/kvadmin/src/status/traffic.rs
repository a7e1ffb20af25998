//! Separates the requests that follow a partition's primary from those that stay on their nodes.

use std::collections::BTreeMap;

use kvcore::report::{RaftRole, Reports};
use placement::{Amounts, NodeId, PartitionId, Ring};
use thiserror::Error;

use crate::view::View;

/// While no node serves this many requests per 1,000 seconds, they say nothing about a busy hour.
const BUSY_RATE_MIN: u64 = 100_000;

/// Why requests cannot be balanced now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum UnknownRates {
    #[error("the leaders' load is too light")]
    Light,
    #[error("{0} has been running for less than a minute")]
    Partial(NodeId),
    #[error("partition {0} has no leader that reports them")]
    Leaderless(PartitionId),
    #[error("the load is less than half of what the cluster was balanced for")]
    Quiet,
}

/// The requests of the last minute, per 1,000 seconds.
#[derive(Debug)]
pub struct Traffic {
    /// For each partition, what its leader serves beyond what a follower serves.
    movable: Vec<u64>,
    /// For each node, the reads that it would serve under any primaries.
    fixed: BTreeMap<NodeId, u64>,
}

impl Traffic {
    /// # Errors
    /// The reports do not show a full minute of a significant load.
    pub fn of(view: &View, reports: &Reports) -> Result<Self, UnknownRates> {
        let traffic = Self::reported(view, reports);

        let led = traffic.with_primaries(&view.ring, BTreeMap::new());
        if led.values().all(|rate| *rate < BUSY_RATE_MIN) {
            return Err(UnknownRates::Light);
        }

        let is_partial =
            |node: &NodeId| reports.get(node).is_some_and(|report| report.has_partial_rates);
        if let Some(node) = view.ring.nodes().iter().map(|node| node.id).find(is_partial) {
            return Err(UnknownRates::Partial(node));
        }

        let leaders = leaders(reports);
        match view
            .ring
            .partition_bits()
            .partitions()
            .find(|partition| !leaders.contains_key(partition))
        {
            Some(partition) => Err(UnknownRates::Leaderless(partition)),
            None => Ok(traffic),
        }
    }

    fn reported(view: &View, reports: &Reports) -> Self {
        let mut movable = vec![0; view.state.replicas.len()];
        let mut follower_reads = movable.clone();
        let mut fixed = BTreeMap::new();

        // Every node counts, because the leader may have changed meanwhile.
        for (node, report) in reports {
            for (partition, rate) in &report.minute_rates {
                add(movable.get_mut(partition.as_usize()), *rate);
            }
            for (partition, reads) in &report.replica_reads {
                add(follower_reads.get_mut(partition.as_usize()), reads.follower);
                add(
                    Some(fixed.entry(*node).or_default()),
                    reads.follower.saturating_add(reads.stale),
                );
            }
        }

        // If clients spread their reads, a leader would keep its share of them as a follower.
        let followers = (view.ring.owners_per_partition() as u64 - 1).max(1);
        for (partition, leader) in leaders(reports) {
            let Some(rate) = movable.get_mut(partition.as_usize()) else { continue };
            let kept = (follower_reads[partition.as_usize()] / followers).min(*rate);
            *rate -= kept;
            add(Some(fixed.entry(leader).or_default()), kept);
        }

        Self { movable, fixed }
    }

    /// Returns the requests that would move with each partition's primary.
    #[must_use]
    pub fn movable(&self) -> Amounts {
        self.movable.iter().copied().map(Some).collect()
    }

    /// Returns all requests per unit of weight of the node that would be the busiest in `ring`.
    #[must_use]
    pub fn peak(&self, ring: &Ring) -> u64 {
        let loads = self.with_primaries(ring, self.fixed.clone());
        let per_weight = ring
            .nodes()
            .iter()
            .filter_map(|node| Some(loads.get(&node.id)? / u64::from(node.weight.get())));
        per_weight.max().unwrap_or(0)
    }

    fn with_primaries(
        &self,
        ring: &Ring,
        mut loads: BTreeMap<NodeId, u64>,
    ) -> BTreeMap<NodeId, u64> {
        for (partition, rate) in ring.partition_bits().partitions().zip(&self.movable) {
            add(ring.primary(partition).map(|node| loads.entry(node).or_default()), *rate);
        }
        loads
    }
}

fn leaders(reports: &Reports) -> BTreeMap<PartitionId, NodeId> {
    let mut leaders = BTreeMap::new();
    for (node, report) in reports {
        let led = report.replicas.iter().filter(|replica| replica.raft.role == RaftRole::Leader);
        leaders.extend(led.map(|replica| (replica.partition, *node)));
    }
    leaders
}

/// Reports may have any rate, and name any partition.
fn add(sum: Option<&mut u64>, rate: u64) {
    if let Some(sum) = sum {
        *sum = sum.saturating_add(rate);
    }
}
