//! Redirects the new replicas of an even assignment away from the nodes that cannot receive them.
//!
//! The result keeps the zone rules, but not the quotas. A later plan evens it out.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::layout::Layout;
use super::packing::scale;
use super::{Node, Rows};
use crate::ids::{NodeId, PartitionId};
use crate::restrictions::{Hindrance, Restrictions};
use crate::topology::NodeSpec;

/// The restrictions of one plan, and what its changes mean for them.
pub(crate) struct Detour<'a> {
    pub restrictions: &'a Restrictions,
    /// The nodes that the changes name. They keep what the even assignment gives them.
    pub named: BTreeSet<NodeId>,
    /// The nodes that the plan evicts. Such a plan is urgent, so it moves only what it must.
    pub lost: &'a BTreeSet<NodeId>,
}

/// How well a node suits a new replica, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suitability {
    Ready,
    InMaintenance,
    /// The node has the replica, but the checksum gate will wait for it.
    StoppedOwner,
    Down,
    NoSpace,
}

pub(super) struct Redirect<'a> {
    pub nodes: &'a [&'a NodeSpec],
    pub layout: &'a Layout,
    pub detour: &'a Detour<'a>,
    pub before: &'a Rows,
    /// Whether a majority of each partition's current owners works.
    pub has_majority: Vec<bool>,
    /// What a replica of each partition adds to the load that the ring is balanced by.
    pub loads: Vec<u64>,
}

impl Redirect<'_> {
    /// Returns the nodes that cannot take what `even` gives them.
    fn avoided(&self, even: &Rows) -> BTreeSet<Node> {
        let received = self.received_bytes(even);
        (0..self.nodes.len())
            .filter(|&node| self.hindrance(node).is_some() || !self.fits(node, received[node]))
            .collect()
    }

    /// Returns the avoided nodes that have fewer replicas in `rows` than in `even`.
    pub(super) fn bypassed(&self, even: &Rows, rows: &Rows) -> Vec<NodeId> {
        let [even_counts, counts] = [even, rows].map(|rows| self.sum_by_node(rows, |_, _| 1));
        let bypassed =
            self.avoided(even).into_iter().filter(|&node| counts[node] < even_counts[node]);
        bypassed.map(|node| self.nodes[node].id).collect()
    }

    /// Returns `even` if the restrictions do not affect it.
    pub(super) fn apply(&self, even: Rows) -> Rows {
        let avoided = self.avoided(&even);
        let is_avoided = |node| avoided.contains(&node);
        let is_repair = !self.detour.lost.is_empty();

        let is_affected = |(partition, row): (usize, &Vec<Node>)| {
            row.iter().any(|node| self.may_redirect(partition, *node) && is_avoided(*node))
                || (is_repair && self.waits_for_owner(partition, row))
        };
        let has_transfers = !self.detour.restrictions.transferred.is_empty();
        if !has_transfers && !even.iter().enumerate().any(is_affected) {
            return even;
        }

        let mut rows = even;
        for (partition, row) in rows.iter_mut().enumerate() {
            row.retain(|node| {
                !(self.may_redirect(partition, *node) && (is_repair || is_avoided(*node)))
            });
            self.add_allowed(row, self.before[partition].iter().copied());

            // The gate needs every owner that stays, but not an owner that leaves.
            if is_repair && self.waits_for_owner(partition, row) {
                row.retain(|node| !self.is_stopped_owner(partition, *node));
            }

            let has_replica = |node: &Node| self.is_transferred(partition, *node);
            self.add_allowed(row, (0..self.nodes.len()).filter(has_replica));
        }

        self.fill_vacancies(&mut rows);
        rows
    }

    /// Adds each candidate that the zone rules allow.
    fn add_allowed(&self, row: &mut Vec<Node>, candidates: impl Iterator<Item = Node>) {
        for node in candidates {
            if row.len() == self.layout.owners_per_partition {
                return;
            }
            if row.contains(&node) {
                continue;
            }

            row.push(node);
            if !self.layout.excess(row).is_empty() {
                row.pop();
            }
        }
    }

    /// Gives each missing replica to the emptiest of the most suitable nodes, largest replica first.
    fn fill_vacancies(&self, rows: &mut Rows) {
        let mut received = self.received_bytes(rows);
        let mut loads = self.sum_by_node(rows, |partition, _| self.loads[partition]);

        let mut partitions = Vec::from_iter(0..rows.len());
        partitions
            .sort_by_key(|partition| Reverse((self.size(*partition), self.loads[*partition])));

        for partition in partitions {
            while let Some(node) =
                self.layout.vacancies(&rows[partition]).into_iter().min_by_key(|&node| {
                    let load = loads[node] + self.loads[partition];
                    let fill = scale(load, 1 << 10, self.layout.weights[node].into());
                    (
                        self.suitability(partition, node, received[node]),
                        fill,
                        self.layout.tie_break(node, partition),
                    )
                })
            {
                rows[partition].push(node);
                loads[node] += self.loads[partition];
                received[node] += self.bytes_to_send(partition, node);
            }
        }
    }

    fn suitability(&self, partition: usize, node: Node, received: u64) -> Suitability {
        if self.is_stopped_owner(partition, node) {
            return Suitability::StoppedOwner;
        }
        if !self.fits(node, received + self.bytes_to_send(partition, node)) {
            return Suitability::NoSpace;
        }

        match self.hindrance(node) {
            None => Suitability::Ready,
            Some(Hindrance::Maintenance) => Suitability::InMaintenance,
            Some(Hindrance::Down) => Suitability::Down,
            Some(Hindrance::NoSpace | Hindrance::Full) => Suitability::NoSpace,
        }
    }

    /// Returns whether a partition gains a replica that could not be verified. A partition without a
    /// majority cannot change at all, and the plan does not wait for it.
    fn waits_for_owner(&self, partition: usize, row: &[Node]) -> bool {
        let kept = row.iter().filter(|node| self.before[partition].contains(node)).count();

        kept < self.layout.owners_per_partition
            && self.has_majority[partition]
            && row.iter().any(|node| self.is_stopped_owner(partition, *node))
    }

    fn may_redirect(&self, partition: usize, node: Node) -> bool {
        !self.before[partition].contains(&node) && !self.detour.named.contains(&self.nodes[node].id)
    }

    fn is_stopped_owner(&self, partition: usize, node: Node) -> bool {
        self.before[partition].contains(&node)
            && self.hindrance(node).is_some_and(Hindrance::stops_replicas)
    }

    fn is_transferred(&self, partition: usize, node: Node) -> bool {
        let partition =
            PartitionId::new(u32::try_from(partition).expect("at most 65536 partitions"));

        self.detour.restrictions.transferred.contains(&(partition, self.nodes[node].id))
            && !self.hindrance(node).is_some_and(Hindrance::stops_replicas)
    }

    fn hindrance(&self, node: Node) -> Option<Hindrance> {
        self.detour.restrictions.avoided.get(&self.nodes[node].id).copied()
    }

    fn fits(&self, node: Node, bytes: u64) -> bool {
        self.detour
            .restrictions
            .free_bytes
            .get(&self.nodes[node].id)
            .is_none_or(|free| bytes <= *free)
    }

    fn size(&self, partition: usize) -> u64 {
        self.detour.restrictions.sizes.get(partition).unwrap_or(0)
    }

    fn bytes_to_send(&self, partition: usize, node: Node) -> u64 {
        let has_data =
            self.before[partition].contains(&node) || self.is_transferred(partition, node);
        if has_data { 0 } else { self.size(partition) }
    }

    fn received_bytes(&self, rows: &Rows) -> Vec<u64> {
        self.sum_by_node(rows, |partition, node| self.bytes_to_send(partition, node))
    }

    fn sum_by_node(&self, rows: &Rows, amount: impl Fn(usize, Node) -> u64) -> Vec<u64> {
        let mut sums = vec![0; self.nodes.len()];
        for (partition, row) in rows.iter().enumerate() {
            for &node in row {
                sums[node] += amount(partition, node);
            }
        }
        sums
    }
}
