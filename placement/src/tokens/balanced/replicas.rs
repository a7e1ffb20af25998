//! Assigns the replicas of each partition to nodes.

use super::layout::Layout;
use super::min_cost::{Movable, minimize_moves};
use super::rebalance::{Fill, Units, rebalance};
use super::{Node, Rows};

/// Returns the assignment closest to `before` that satisfies the layout. The order within a row is
/// arbitrary.
pub(super) fn assign(layout: &Layout, before: &Rows) -> Rows {
    let mut replicas = Replicas::new(layout, before);
    for partition in 0..layout.partitions {
        replicas.drop_excess(partition);
    }
    for partition in 0..layout.partitions {
        replicas.add_missing(partition);
    }
    // The replicas added above have no data yet, so reassigning them is free.
    replicas.set_reassignable(|node, partition| !before[partition].contains(&node));
    rebalance(&mut replicas);
    replicas.set_reassignable(|_, _| true);
    replicas.sort_candidates();
    rebalance(&mut replicas);
    minimize_moves(&mut replicas);
    replicas.rows
}

struct Replicas<'a> {
    layout: &'a Layout,
    before: &'a Rows,
    rows: Rows,
    /// Replicas per node.
    held: Vec<usize>,
    held_before: Vec<usize>,
    /// The partitions that each node may give away. Reassigned partitions are not removed from the
    /// list.
    partitions_of: Vec<Vec<usize>>,
}

impl<'a> Replicas<'a> {
    fn new(layout: &'a Layout, before: &'a Rows) -> Self {
        let mut held = vec![0; layout.nodes()];
        for node in before.iter().flatten() {
            held[*node] += 1;
        }
        let partitions_of = vec![Vec::new(); layout.nodes()];
        Self {
            layout,
            before,
            rows: before.clone(),
            held_before: held.clone(),
            held,
            partitions_of,
        }
    }

    /// Returns a node's fill level with a per-partition tie-break, so equally full nodes sort
    /// differently for each partition.
    fn fill(&self, node: Node, partition: usize) -> (Fill, u64) {
        let jitter = self.layout.tie_break(node, partition);
        (Fill::new(self.held[node], self.layout.quota[node], jitter), jitter)
    }

    /// Drops the replicas that the layout does not allow, from the fullest nodes.
    fn drop_excess(&mut self, partition: usize) {
        while let Some(node) = self
            .layout
            .excess(&self.rows[partition])
            .into_iter()
            .max_by_key(|it| self.fill(*it, partition))
        {
            self.rows[partition].retain(|it| *it != node);
            self.held[node] -= 1;
        }
    }

    /// Adds replicas on the emptiest nodes until the partition has all its owners.
    fn add_missing(&mut self, partition: usize) {
        while let Some(node) = self
            .layout
            .vacancies(&self.rows[partition])
            .into_iter()
            .min_by_key(|it| self.fill(*it, partition))
        {
            self.rows[partition].push(node);
            self.held[node] += 1;
        }
    }

    fn set_reassignable(&mut self, is_allowed: impl Fn(Node, usize) -> bool) {
        self.partitions_of.iter_mut().for_each(Vec::clear);
        for (partition, row) in self.rows.iter().enumerate() {
            for &node in row.iter().filter(|node| is_allowed(**node, partition)) {
                self.partitions_of[node].push(partition);
            }
        }
        for (node, partitions) in self.partitions_of.iter_mut().enumerate() {
            partitions.sort_unstable_by_key(|&p| (self.layout.tie_break(node, p), p));
        }
    }

    /// Orders each node's partitions for reassignment. A node first gives away replicas that it has
    /// not received yet, then as many of its primaries as it has in excess, and then the rest. This
    /// keeps moves low, and balances the primaries without further changes.
    fn sort_candidates(&mut self) {
        let before = self.before;
        let surplus = self.primary_surplus();
        for (node, partitions) in self.partitions_of.iter_mut().enumerate() {
            let (old, new): (Vec<usize>, Vec<usize>) =
                partitions.iter().partition(|&&p| before[p].contains(&node));
            let (primary, replica): (Vec<usize>, Vec<usize>) =
                old.iter().partition(|&&p| before[p].first() == Some(&node));
            let (first, last) = primary.split_at(surplus[node].min(primary.len()));
            *partitions = [last, &replica, first, &new].concat();
        }
    }

    fn primary_surplus(&self) -> Vec<usize> {
        let mut held = vec![0; self.layout.nodes()];
        for primary in self.before.iter().filter_map(|row| row.first()) {
            held[*primary] += 1;
        }
        let quotas = self.layout.primary_quotas(&self.layout.quota, &held);
        held.iter().zip(quotas).map(|(held, quota)| held.saturating_sub(quota)).collect()
    }
}

impl Units for Replicas<'_> {
    fn nodes(&self) -> usize {
        self.layout.nodes()
    }

    fn held(&self, node: Node) -> usize {
        self.held[node]
    }

    fn partitions_of(&self, node: Node) -> &[usize] {
        &self.partitions_of[node]
    }

    fn quota(&self, node: Node) -> usize {
        self.layout.quota[node]
    }

    fn targets(&self, partition: usize, source: Node, among: &[Node], targets: &mut Vec<Node>) {
        let row = &self.rows[partition];
        if row.contains(&source) {
            targets.extend(among.iter().copied().filter(self.layout.may_take_from(row, source)));
        }
    }

    fn are_close(&self, source: Node, target: Node) -> bool {
        self.layout.zone_of[source] == self.layout.zone_of[target]
    }

    fn reassign(&mut self, partition: usize, source: Node, target: Node) {
        let index = self.rows[partition].iter().position(|node| *node == source);
        self.rows[partition][index.expect("the source owns the partition")] = target;
        self.partitions_of[target].push(partition);
        self.held[source] -= 1;
        self.held[target] += 1;
    }
}

impl Movable for Replicas<'_> {
    fn held_before(&self, node: Node) -> usize {
        self.held_before[node]
    }

    fn moves(&self) -> usize {
        let moved = |(row, before): (&Vec<Node>, &Vec<Node>)| {
            row.iter().filter(|node| !before.contains(node)).count()
        };
        self.rows.iter().zip(self.before).map(moved).sum()
    }

    fn moves_added(&self, partition: usize, source: Node, target: Node) -> i8 {
        let before = &self.before[partition];
        i8::from(before.contains(&source)) - i8::from(before.contains(&target))
    }
}
