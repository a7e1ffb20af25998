//! Chooses the primary of each partition.

use super::layout::Layout;
use super::rebalance::{Fill, Units, rebalance};
use super::{Node, Rows};

/// Returns the primary of each partition. Primaries are balanced, and change as little as possible.
pub(super) fn assign(layout: &Layout, rows: &Rows, before: &Rows) -> Vec<Node> {
    let mut primaries = Primaries::new(layout, rows, before);
    rebalance(&mut primaries);
    primaries.share_excess(layout);
    primaries.primary_of.into_iter().flatten().collect()
}

struct Primaries<'a> {
    rows: &'a Rows,
    primary_of: Vec<Option<Node>>,
    /// Primaries per node.
    held: Vec<usize>,
    quota: Vec<usize>,
    /// The partitions for which each node is or was the primary.
    partitions_of: Vec<Vec<usize>>,
}

impl<'a> Primaries<'a> {
    /// Keeps the previous primaries that are still owners. Every other partition goes to its
    /// emptiest owner.
    fn new(layout: &'a Layout, rows: &'a Rows, before: &Rows) -> Self {
        let still_owner = |(row, before): (&Vec<Node>, &Vec<Node>)| {
            before.first().copied().filter(|primary| row.contains(primary))
        };
        let mut primary_of: Vec<Option<Node>> = rows.iter().zip(before).map(still_owner).collect();
        let mut held = count(layout, primary_of.iter().flatten());
        let quota = layout.primary_quotas(&count(layout, rows.iter().flatten()), &held);
        for (partition, row) in rows.iter().enumerate() {
            if primary_of[partition].is_none() {
                let emptiest = row.iter().copied().min_by_key(|&node| {
                    let jitter = layout.tie_break(node, partition);
                    (Fill::new(held[node], quota[node], jitter), jitter)
                });
                held[emptiest.expect("every partition has an owner")] += 1;
                primary_of[partition] = emptiest;
            }
        }
        let mut partitions_of = vec![Vec::new(); layout.nodes()];
        for (partition, primary) in primary_of.iter().enumerate() {
            partitions_of[primary.expect("every partition has a primary")].push(partition);
        }
        Self { rows, primary_of, held, quota, partitions_of }
    }
}

impl Primaries<'_> {
    /// Balances primaries among nodes that stay above their quota. If the same few nodes own many
    /// partitions, no chain leads from them to a node below its quota, but they can still share the
    /// excess evenly.
    fn share_excess(&mut self, layout: &Layout) {
        // This terminates because each step reduces the sum of primaries squared over weight.
        let mut improved = true;
        while improved {
            improved = false;
            for partition in 0..self.rows.len() {
                let Some(source) = self.primary_of[partition] else {
                    continue;
                };
                if self.held[source] <= self.quota[source] {
                    continue;
                }
                let weight = |node: Node| layout.weights[node] as usize;
                let is_improvement = |target: &Node| {
                    let after = self.held[*target] + 1;
                    self.held[source] * weight(*target) > after * weight(source)
                };
                let targets = self.rows[partition].iter().copied().filter(is_improvement);
                let emptiest =
                    targets.min_by_key(|&target| Fill::new(self.held[target], weight(target), 0));
                if let Some(target) = emptiest {
                    self.reassign(partition, source, target);
                    improved = true;
                }
            }
        }
    }
}

/// Counts the occurrences of each node.
fn count<'n>(layout: &Layout, nodes: impl Iterator<Item = &'n Node>) -> Vec<usize> {
    let mut counts = vec![0; layout.nodes()];
    nodes.for_each(|node| counts[*node] += 1);
    counts
}

impl Units for Primaries<'_> {
    fn nodes(&self) -> usize {
        self.quota.len()
    }

    fn held(&self, node: Node) -> usize {
        self.held[node]
    }

    fn quota(&self, node: Node) -> usize {
        self.quota[node]
    }

    fn partitions_of(&self, node: Node) -> &[usize] {
        &self.partitions_of[node]
    }

    fn targets(&self, partition: usize, source: Node, among: &[Node], targets: &mut Vec<Node>) {
        if self.primary_of[partition] == Some(source) {
            let row = &self.rows[partition];
            targets.extend(among.iter().copied().filter(|n| *n != source && row.contains(n)));
        }
    }

    fn are_close(&self, _holder: Node, _taker: Node) -> bool {
        true
    }

    fn reassign(&mut self, partition: usize, source: Node, target: Node) {
        self.primary_of[partition] = Some(target);
        self.partitions_of[target].push(partition);
        self.held[source] -= 1;
        self.held[target] += 1;
    }
}
