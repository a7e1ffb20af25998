//! Computes the bytes that a change moves, and whether they fit on the disks.
//!
//! Sizes are on-disk sizes: compressed, and without garbage. They come from the replicas that
//! respond, so a dead node's data is measured on the other nodes. A size that no replica has measured
//! is shown, but never keeps a plan from starting.

use std::collections::{BTreeMap, BTreeSet};

use kvapi::plans::DiskRoom;
use kvcore::report::{NodeReport, ReplicaReport, Reports};
use migration::readable_bytes;
use placement::{Amounts, Change, NodeId, PartitionId, RingPlan};
use thiserror::Error;

use crate::view::View;

/// A node has too little free space for the replicas that it would receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "node {node} would receive {} but has only {} available",
    readable_bytes(*needed),
    readable_bytes(*available)
)]
pub struct Shortage {
    pub node: NodeId,
    /// Bytes that it would receive.
    pub needed: u64,
    /// Free bytes, excluding the reserve.
    pub available: u64,
}

/// Bytes that the nodes hold, gain and lose in a plan.
#[derive(Debug)]
pub struct Sizes {
    nodes: BTreeMap<NodeId, NodeSizes>,
    partitions: Partitions,
    /// The uncompressed size of each partition that gains a replica.
    pub snapshots: BTreeMap<PartitionId, u64>,
    /// The first node on which the plan does not fit.
    pub shortage: Option<Shortage>,
    /// Nodes that did not report, so the sizes may be too low.
    pub unresponsive: Vec<NodeId>,
    /// The number of moving partitions whose sizes are guesses.
    pub unmeasured: usize,
}

/// The effect of a plan on one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeSizes {
    /// Bytes held before the plan.
    pub before: u64,
    /// Bytes received.
    pub gained: u64,
    /// Bytes released.
    pub lost: u64,
    /// Disk space, if the node reported it.
    pub disk: Option<DiskRoom>,
}

/// The size of each partition.
#[derive(Debug)]
struct Partitions(BTreeMap<PartitionId, PartitionSize>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PartitionSize {
    is_measured: bool,
    on_disk: u64,
    uncompressed: u64,
}

/// Returns the size of one replica of each partition, where it has been measured.
pub(super) fn measured(view: &View, reports: &Reports) -> Amounts {
    let partitions = Partitions::new(view, reports);
    view.ring
        .partition_bits()
        .partitions()
        .map(|partition| partitions.measured(partition))
        .collect()
}

impl Sizes {
    pub(super) fn new(view: &View, plan: &RingPlan, reports: &Reports) -> Self {
        let partitions = Partitions::new(view, reports);
        let held = partitions.held(view);
        let mut nodes: BTreeMap<NodeId, NodeSizes> = BTreeMap::new();
        for (node, bytes) in held {
            nodes.entry(node).or_default().before = bytes;
        }

        let mut received: BTreeMap<NodeId, BTreeSet<PartitionId>> = BTreeMap::new();
        for difference in &plan.diff.partitions {
            let size = partitions.get(difference.partition);
            for node in difference.gained.iter() {
                received.entry(*node).or_default().insert(difference.partition);
                let sizes = nodes.entry(*node).or_default();
                sizes.gained = sizes.gained.saturating_add(size.on_disk);
            }
            for node in difference.lost.iter() {
                let sizes = nodes.entry(*node).or_default();
                sizes.lost = sizes.lost.saturating_add(size.on_disk);
            }
        }

        let mut shortage = None;
        for (node, report) in reports.iter().filter(|(_, report)| report.disk_total > 0) {
            let needed = received.get(node).map_or(0, |it| partitions.needed(report, it));
            shortage = shortage.or(Shortage::of(*node, report, needed));
            nodes.entry(*node).or_default().disk = Some(DiskRoom {
                available: report.disk_available,
                available_after: report.disk_available.saturating_sub(needed),
                reserve: report.disk_reserve,
                total: report.disk_total,
            });
        }

        let is_lost = |node: NodeId| plan.changes.iter().any(|it| it.lost() == Some(node));
        let is_unresponsive = |node: &NodeId| {
            view.state.nodes.contains_key(node) && !reports.contains_key(node) && !is_lost(*node)
        };
        let touched = plan.nodes.iter().map(|movement| movement.node);
        let owners = view.ring.nodes().iter().map(|node| node.id);
        let unresponsive: BTreeSet<NodeId> =
            touched.chain(owners).filter(is_unresponsive).collect();

        let moving: BTreeSet<PartitionId> = received.into_values().flatten().collect();
        Self {
            nodes,
            snapshots: moving
                .iter()
                .map(|partition| (*partition, partitions.get(*partition).uncompressed))
                .collect(),
            unmeasured: moving
                .iter()
                .filter(|partition| partitions.measured(**partition).is_none())
                .count(),
            partitions,
            shortage,
            unresponsive: unresponsive.into_iter().collect(),
        }
    }

    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeSizes {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    #[must_use]
    pub fn of_partitions(&self, partitions: &[PartitionId]) -> u64 {
        sum(partitions.iter().map(|it| self.partitions.get(*it).on_disk))
    }

    #[must_use]
    pub fn uncompressed(&self, partition: PartitionId) -> u64 {
        self.partitions.get(partition).uncompressed
    }

    /// Total bytes that all nodes receive.
    #[must_use]
    pub fn total_gained(&self) -> u64 {
        sum(self.nodes.values().map(|it| it.gained))
    }
}

impl Shortage {
    fn of(node: NodeId, report: &NodeReport, needed: u64) -> Option<Self> {
        let available = report.free_bytes()?;
        (needed > available).then_some(Self { node, needed, available })
    }

    /// Returns the shortages of all nodes that could not take over the replicas of `old`.
    #[must_use]
    pub fn of_replacing(view: &View, reports: &Reports, old: NodeId) -> Vec<Self> {
        let partitions = Partitions::new(view, reports);
        let all = view.ring.partition_bits().partitions();
        let owned: BTreeSet<PartitionId> =
            all.filter(|it| view.owners(*it).any(|owner| owner == old)).collect();
        let shortage = |(node, report): (&NodeId, &NodeReport)| {
            Self::of(*node, report, partitions.needed(report, &owned))
        };
        reports.iter().filter_map(shortage).collect()
    }

    /// Returns the shortage that joining these spares would cause.
    ///
    /// Planning is slow on a large ring, so it is skipped if each spare has space for the data of
    /// the fullest member, times the spare's weight.
    #[must_use]
    pub fn of_joining(view: &View, reports: &Reports, spares: &[NodeId]) -> Option<Self> {
        if spares.is_empty() {
            return None;
        }
        let fullest = Partitions::new(view, reports).held(view).into_values().max()?;
        let specs: Vec<_> = spares.iter().filter_map(|node| view.state.spec(*node)).collect();
        specs.iter().find_map(|spec| {
            let needed = fullest.saturating_mul(u64::from(spec.weight.get()));
            Self::of(spec.id, reports.get(&spec.id)?, needed)
        })?;
        let changes: Vec<Change> = specs.into_iter().map(Change::Join).collect();
        let plan = view.state.compute_plan(&changes).ok()?;
        Sizes::new(view, &plan, reports).shortage
    }
}

impl Partitions {
    fn new(view: &View, reports: &Reports) -> Self {
        let mut reported: BTreeMap<PartitionId, Vec<PartitionSize>> = BTreeMap::new();
        for (node, report) in reports {
            for (ReplicaReport { partition, raft, bytes, .. }, on_disk) in sizes_on_disk(report) {
                let is_owner =
                    view.state.replicas_of(*partition).iter().any(|owner| owner.node == *node);
                let is_complete = is_owner && raft.applied > 0 && !raft.is_set_aside;
                let is_measured = is_complete && !report.unmeasured.contains(partition);
                reported.entry(*partition).or_default().push(PartitionSize {
                    is_measured,
                    on_disk,
                    uncompressed: *bytes,
                });
            }
        }

        // The median of the measurements, or else the largest guess.
        let choose = |(partition, mut sizes): (PartitionId, Vec<PartitionSize>)| {
            sizes.sort_unstable();
            let guesses = sizes.partition_point(|size| !size.is_measured);
            (partition, sizes[guesses.midpoint(sizes.len()).min(sizes.len() - 1)])
        };
        Self(reported.into_iter().map(choose).collect())
    }

    fn measured(&self, partition: PartitionId) -> Option<u64> {
        let size = self.get(partition);
        size.is_measured.then_some(size.on_disk)
    }

    fn get(&self, partition: PartitionId) -> PartitionSize {
        self.0.get(&partition).copied().unwrap_or_default()
    }

    /// Returns the bytes that each member owns.
    fn held(&self, view: &View) -> BTreeMap<NodeId, u64> {
        let mut held: BTreeMap<NodeId, u64> = BTreeMap::new();
        for partition in view.ring.partition_bits().partitions() {
            for node in view.owners(partition) {
                let bytes = held.entry(node).or_default();
                *bytes = bytes.saturating_add(self.get(partition).on_disk);
            }
        }
        held
    }

    /// Returns the free space that a node needs for these partitions. The node may already have
    /// some of them from an earlier plan.
    fn needed(&self, report: &NodeReport, partitions: &BTreeSet<PartitionId>) -> u64 {
        let present = sizes_on_disk(report).filter(|(it, _)| partitions.contains(&it.partition));
        let all = sum(partitions.iter().filter_map(|partition| self.measured(*partition)));
        all.saturating_sub(sum(present.map(|(_, bytes)| bytes)))
    }
}

/// Returns a node's replicas, each with the bytes that it would take on another disk.
pub(super) fn sizes_on_disk(report: &NodeReport) -> impl Iterator<Item = (&ReplicaReport, u64)> {
    report.replicas.iter().map(|replica| {
        let reported = report.live_bytes.get(&replica.partition).copied();
        (replica, reported.unwrap_or(replica.bytes))
    })
}

/// Saturates, because the sizes come from other nodes and may be arbitrarily large.
fn sum(sizes: impl Iterator<Item = u64>) -> u64 {
    sizes.fold(0, u64::saturating_add)
}
