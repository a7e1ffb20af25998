//! Computes the plan for staged changes, and rejects a plan that does not fit on the disks.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvapi::plans::DiskRoom;
use kvcore::decisions::links;
use kvcore::report::Reports;
use migration::readable_bytes;
use placement::{Change, NodeId, PartitionId, PlanRefusal, RingPlan};
use thiserror::Error;

use super::verdict::is_displaced;
use crate::view::View;

/// What is staged, as a plan: none if nothing is.
pub struct Draft {
    /// The view that it is made from.
    pub view: Arc<View>,
    /// The plan, or the rule that forbids it.
    pub prepared: Option<Result<Prepared, DraftRefusal>>,
}

/// Why staged changes make no plan.
#[derive(Clone, Debug, Error)]
pub enum DraftRefusal {
    /// They break a rule of placement.
    #[error(transparent)]
    Rule(#[from] PlanRefusal),
    /// What a node would receive does not fit on its disk.
    #[error(
        "node {node} would receive {} but has only {} available",
        readable_bytes(*needed),
        readable_bytes(*room)
    )]
    DiskSpace {
        /// The node.
        node: NodeId,
        /// Bytes that it would receive.
        needed: u64,
        /// Bytes that are free, without those that the node keeps free.
        room: u64,
    },
    /// A node that is to be evicted lives.
    #[error("node {node} is up: {witness} still receives its heartbeats. Fix the network")]
    StillHeard {
        /// The node.
        node: NodeId,
        /// One that hears it.
        witness: NodeId,
    },
    /// A node that is to enter the ring will not return: a node with another disk has its address.
    #[error("node {node} was restarted without its data, and must be removed before it can join")]
    Displaced {
        /// The node.
        node: NodeId,
    },
}

impl DraftRefusal {
    /// The rule, as a word that stays the same in every release.
    pub fn rule(&self) -> &'static str {
        match self {
            Self::Rule(refusal) => refusal.rule(),
            Self::DiskSpace { .. } => "disk-space",
            Self::StillHeard { .. } => "live-node",
            Self::Displaced { .. } => "lost-node",
        }
    }
}

/// A plan, and what the nodes hold that it is about.
#[derive(Debug)]
pub struct Prepared {
    /// The plan.
    pub plan: RingPlan,
    /// How much the nodes hold, receive and give up.
    pub sizes: Sizes,
}

/// Makes the plan for some changes. It takes time on a large ring, so it is nothing for an async thread.
pub fn prepare(view: &View, draft: &[Change], reports: Reports) -> Result<Prepared, DraftRefusal> {
    for node in draft.iter().filter_map(Change::lost) {
        if let Some(witness) = links::witness(&reports, node) {
            return Err(DraftRefusal::StillHeard { node, witness });
        }
    }
    let rules = view.state.settings.rules();
    let plan = placement::plan(&view.state.ring, draft, &rules)?;
    let is_new = |node: NodeId| view.state.ring.topology().get(node).is_none();
    for node in plan.nodes.iter().map(|movement| movement.node) {
        if is_new(node) && view.state.is_down(node) && is_displaced(&reports, node) {
            return Err(DraftRefusal::Displaced { node });
        }
    }
    let sizes = Sizes::new(view, &plan, reports);
    for movement in &plan.nodes {
        let needed = sizes.gained(movement.node);
        if let Some(report) = sizes.reports.get(&movement.node) {
            let room = report.disk_available.saturating_sub(report.disk_reserve);
            if needed > room && report.disk_total > 0 {
                return Err(DraftRefusal::DiskSpace { node: movement.node, needed, room });
            }
        }
    }
    Ok(Prepared { plan, sizes })
}

/// The sizes are those that nodes tell.
fn add(sizes: &mut BTreeMap<NodeId, u64>, node: NodeId, bytes: u64) {
    let size = sizes.entry(node).or_default();
    *size = size.saturating_add(bytes);
}

/// How many bytes nodes hold, receive and give up.
#[derive(Debug)]
pub struct Sizes {
    reports: Reports,
    held: BTreeMap<NodeId, u64>,
    gained: BTreeMap<NodeId, u64>,
    lost: BTreeMap<NodeId, u64>,
    /// Nodes that did not tell, so that the bytes are too few.
    pub silent: Vec<NodeId>,
}

impl Sizes {
    fn new(view: &View, plan: &RingPlan, reports: Reports) -> Self {
        let mut of_partition: BTreeMap<PartitionId, u64> = BTreeMap::new();
        for replica in reports.values().flat_map(|report| &report.replicas) {
            let bytes = of_partition.entry(replica.partition).or_default();
            *bytes = replica.bytes.max(*bytes);
        }
        let size = |partition| of_partition.get(&partition).copied().unwrap_or(0);
        let mut held: BTreeMap<NodeId, u64> = BTreeMap::new();
        for partition in view.ring.partition_bits().partitions() {
            for node in view.owners(partition) {
                add(&mut held, node, size(partition));
            }
        }
        let (mut gained, mut lost): (BTreeMap<NodeId, u64>, BTreeMap<NodeId, u64>) =
            Default::default();
        for difference in &plan.diff.partitions {
            let bytes = size(difference.partition);
            difference.gained.iter().for_each(|node| add(&mut gained, *node, bytes));
            difference.lost.iter().for_each(|node| add(&mut lost, *node, bytes));
        }
        let is_lost = |node: NodeId| plan.changes.iter().any(|it| it.lost() == Some(node));
        let counts = |node: &NodeId| {
            view.state.nodes.contains_key(node) && !reports.contains_key(node) && !is_lost(*node)
        };
        let touched = plan.nodes.iter().map(|movement| movement.node);
        let owners = view.ring.nodes().iter().map(|node| node.id);
        let mut silent: Vec<NodeId> = touched.chain(owners).filter(counts).collect();
        silent.sort_unstable();
        silent.dedup();
        Self { reports, held, gained, lost, silent }
    }

    /// Bytes that a node receives.
    pub fn gained(&self, node: NodeId) -> u64 {
        self.gained.get(&node).copied().unwrap_or(0)
    }

    /// Bytes that all nodes receive together.
    pub fn gained_by_all(&self) -> u64 {
        self.gained.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }

    /// Bytes that a node holds now.
    pub fn before(&self, node: NodeId) -> u64 {
        self.held.get(&node).copied().unwrap_or(0)
    }

    /// Bytes that a node will hold.
    pub fn after(&self, node: NodeId) -> u64 {
        let lost = self.lost.get(&node).copied().unwrap_or(0);
        self.before(node).saturating_add(self.gained(node)).saturating_sub(lost)
    }

    /// The room on a node's disk, if it told.
    pub fn disk(&self, node: NodeId) -> Option<DiskRoom> {
        let report = self.reports.get(&node).filter(|report| report.disk_total > 0)?;
        Some(DiskRoom {
            available: report.disk_available,
            available_after: report.disk_available.saturating_sub(self.gained(node)),
            reserve: report.disk_reserve,
            total: report.disk_total,
        })
    }
}
