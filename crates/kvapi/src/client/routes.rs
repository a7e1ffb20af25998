//! The routing table: the ring, node addresses and learned leaders.
//!
//! A table is immutable except for the learned leaders. They are only hints: a wrong hint costs one
//! rejected request that names the right leader, and never causes a wrong result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use placement::{Epoch, PartitionId, Ring};

use crate::kv::{DirectoryNode, Health, RingDocument};

/// Marks a partition without a learned leader.
const NO_NODE: u32 = u32::MAX;

/// The routes for one ring and one directory.
#[derive(Debug)]
pub struct RouteTable {
    ring: Ring,
    directory_revision: u64,
    nodes: Vec<DirectoryNode>,
    /// For each node of the ring, its index in `nodes`, or [`NO_NODE`] if its address is unknown.
    members: Vec<u32>,
    /// For each partition, the index of its learned leader in `nodes`.
    leaders: Vec<AtomicU32>,
}

impl RouteTable {
    /// Builds the routes from a verified document, with no learned leaders.
    pub fn new(document: RingDocument) -> Self {
        let ring = Ring::new(Arc::new(document.snapshot));
        let nodes = document.directory.nodes;
        let index = |id| nodes.iter().position(|node| node.id == id).map_or(NO_NODE, to_u32);
        let members = ring.nodes().iter().map(|node| index(node.id)).collect();
        let partitions = ring.partition_bits().partitions().count();
        let leaders = (0..partitions).map(|_| AtomicU32::new(NO_NODE)).collect();
        let directory_revision = document.directory.revision;
        Self { ring, directory_revision, nodes, members, leaders }
    }

    /// Copies the learned leaders from an older table, if this table has their addresses.
    pub fn inherit(&self, older: &RouteTable) {
        for (partition, leader) in (0..).map(PartitionId::new).zip(&older.leaders) {
            let known = older.nodes.get(leader.load(Ordering::Relaxed) as usize);
            let Some(node) = known.and_then(|node| self.node_by_name(node.name.as_str())) else {
                continue;
            };
            self.learn(partition, node);
        }
    }

    /// The ring.
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Epoch of the ring.
    pub fn epoch(&self) -> Epoch {
        self.ring.epoch()
    }

    /// Revision of the directory.
    pub fn directory_revision(&self) -> u64 {
        self.directory_revision
    }

    /// All nodes with an address.
    pub fn nodes(&self) -> &[DirectoryNode] {
        &self.nodes
    }

    /// The index in [`RouteTable::nodes`] of the node with this name.
    pub fn node_by_name(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name.as_str() == name)
    }

    /// The index in [`RouteTable::nodes`] of the node with this `host:port`.
    pub fn node_by_address(&self, address: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.client_address == address)
    }

    /// The index in [`RouteTable::nodes`] of a partition's learned leader.
    pub fn leader(&self, partition: PartitionId) -> Option<usize> {
        let leader = self.leaders.get(partition.as_usize())?.load(Ordering::Relaxed);
        (leader != NO_NODE).then_some(leader as usize)
    }

    /// The index of the node to try first: the learned leader, or else the primary.
    pub fn first(&self, partition: PartitionId) -> Option<usize> {
        self.leader(partition).or_else(|| self.owners(partition).next())
    }

    /// The indexes of all owners with an address. The primary comes first, and nodes that are down
    /// come last.
    pub fn owners(&self, partition: PartitionId) -> impl Iterator<Item = usize> + '_ {
        let known = self.ring.owners(partition).iter().filter_map(|owner| {
            let index = *self.members.get(owner.as_usize())?;
            (index != NO_NODE).then_some(index as usize)
        });
        let is_down = |index: &usize| self.nodes[*index].health == Health::Down;
        let down = known.clone().filter(is_down);
        known.filter(move |index| !is_down(index)).chain(down)
    }

    /// The indexes of the owners that are not down.
    pub fn live_owners(&self, partition: PartitionId) -> impl Iterator<Item = usize> + '_ {
        self.owners(partition).filter(|index| self.nodes[*index].health != Health::Down)
    }

    /// Records that a node leads a partition.
    pub fn learn(&self, partition: PartitionId, node: usize) {
        if let Some(leader) = self.leaders.get(partition.as_usize())
            && node < self.nodes.len()
        {
            leader.store(to_u32(node), Ordering::Relaxed);
        }
    }

    /// Forgets a partition's leader, if it is still this node.
    pub fn forget(&self, partition: PartitionId, node: usize) {
        if let Some(leader) = self.leaders.get(partition.as_usize()) {
            let _ = leader.compare_exchange(
                to_u32(node),
                NO_NODE,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
        }
    }
}

fn to_u32(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(NO_NODE)
}
