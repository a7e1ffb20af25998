//! Reassigns units (replicas or primaries) between nodes until each node meets its quota.

use std::collections::VecDeque;

use super::Node;

/// Per-partition units, each held by a node, that can be reassigned one at a time.
pub(super) trait Units {
    /// Returns the number of nodes.
    fn nodes(&self) -> usize;
    /// Returns the number of units that a node holds.
    fn held(&self, node: Node) -> usize;
    /// Returns the number of units that a node should hold.
    fn quota(&self, node: Node) -> usize;
    /// Returns the partitions whose unit a node may give away, with the first choice last. The list
    /// may include units that were already reassigned.
    fn partitions_of(&self, node: Node) -> &[usize];
    /// Appends to `targets` the nodes in `among` that may take a partition's unit from `source`.
    /// Appends nothing if `source` does not hold the unit.
    fn targets(&self, partition: usize, source: Node, among: &[Node], targets: &mut Vec<Node>);
    /// Returns whether two nodes compete for the same units, as nodes in one zone do. Units move
    /// between such nodes first, because a unit that leaves the zone forces another unit to move
    /// in.
    fn are_close(&self, source: Node, target: Node) -> bool;
    /// Reassigns a partition's unit from `source` to an eligible `target`.
    fn reassign(&mut self, partition: usize, source: Node, target: Node);
}

/// How full a node is relative to its quota, for comparison by [`Fill::cmp`].
///
/// Less than one unit of jitter is added to the node's count. Without jitter, nodes whose quotas
/// differ by one would always be chosen in the same order, and the same few nodes would share
/// partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fill {
    held: usize,
    quota: usize,
}

impl Fill {
    const JITTER_BITS: u32 = 16;

    pub(super) fn new(held: usize, quota: usize, jitter: u64) -> Self {
        let jitter = usize::from(jitter as u16);
        // At least one, so that a node with a quota of zero counts as fullest.
        Self { held: ((held << Self::JITTER_BITS) | jitter) + 1, quota }
    }
}

impl Ord for Fill {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.held * other.quota).cmp(&(other.held * self.quota))
    }
}

impl PartialOrd for Fill {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Reassigns units until no node above its quota can reach a node below its quota.
pub(super) fn rebalance(units: &mut impl Units) {
    for node in 0..units.nodes() {
        shed_surplus(units, node, true);
    }
    for node in 0..units.nodes() {
        shed_surplus(units, node, false);
    }
    for node in 0..units.nodes() {
        // Every chain reduces a surplus or a deficit, unless it crosses itself.
        let mut attempts = 2 * surplus(units, node);
        while surplus(units, node) > 0 && attempts > 0 {
            let Some(chain) = shortest_chain(units, node) else {
                break;
            };
            reassign_along_chain(units, &chain);
            attempts -= 1;
        }
    }
}

fn surplus(units: &impl Units, node: Node) -> usize {
    units.held(node).saturating_sub(units.quota(node))
}

fn deficit(units: &impl Units, node: Node) -> usize {
    units.quota(node).saturating_sub(units.held(node))
}

/// Returns the emptiest of the `nodes` that are below their quota.
fn emptiest_below(units: &impl Units, nodes: &[Node]) -> Option<Node> {
    let below = nodes.iter().copied().filter(|&node| deficit(units, node) > 0);
    below.min_by_key(|&node| Fill::new(units.held(node), units.quota(node), 0))
}

/// Reassigns a node's surplus directly to nodes below their quota, in one pass over its partitions.
/// This does nearly all of the rebalancing.
fn shed_surplus(units: &mut impl Units, source: Node, close_only: bool) {
    let surplus = surplus(units, source);
    let may_receive =
        |node: &Node| deficit(units, *node) > 0 && (!close_only || units.are_close(source, *node));
    let receivers: Vec<Node> = (0..units.nodes()).filter(may_receive).collect();
    reassign_to(units, source, &receivers, surplus);
}

/// Reassigns at most `units_max` units to the `receivers` that are below their quota.
fn reassign_to(units: &mut impl Units, source: Node, receivers: &[Node], units_max: usize) {
    let mut left = units_max;
    if left == 0 || receivers.is_empty() {
        return;
    }
    let mut targets = Vec::new();
    for partition in units.partitions_of(source).to_vec().into_iter().rev() {
        targets.clear();
        units.targets(partition, source, receivers, &mut targets);
        if let Some(target) = emptiest_below(units, &targets) {
            units.reassign(partition, source, target);
            left -= 1;
            if left == 0 {
                return;
            }
        }
    }
}

/// Finds the shortest chain of nodes from `from` to any node below its quota, in which each node
/// can pass a unit to the next. Uses breadth-first search.
fn shortest_chain(units: &impl Units, from: Node) -> Option<Vec<Node>> {
    let mut predecessor: Vec<Option<Node>> = vec![None; units.nodes()];
    let mut unreached: Vec<Node> = (0..units.nodes()).filter(|node| *node != from).collect();
    let mut queue = VecDeque::from([from]);
    let mut targets = Vec::new();

    while let Some(source) = queue.pop_front() {
        for &partition in units.partitions_of(source).iter().rev() {
            targets.clear();
            units.targets(partition, source, &unreached, &mut targets);
            if targets.is_empty() {
                continue;
            }

            for &target in &targets {
                predecessor[target] = Some(source);
                queue.push_back(target);
            }
            if let Some(end) = emptiest_below(units, &targets) {
                let mut chain: Vec<Node> =
                    std::iter::successors(Some(end), |node| predecessor[*node]).collect();
                chain.reverse();
                return Some(chain);
            }

            unreached.retain(|&node| predecessor[node].is_none());
            if unreached.is_empty() {
                return None;
            }
        }
    }
    None
}

/// Reassigns as many units as every edge of the chain can carry. Starts at the far end, so that no
/// intermediate node exceeds its current count, and each is below its quota when it receives.
fn reassign_along_chain(units: &mut impl Units, chain: &[Node]) {
    let (Some(&first), Some(&last)) = (chain.first(), chain.last()) else {
        return;
    };
    let wanted = surplus(units, first).min(deficit(units, last));
    let edges = chain.windows(2).map(|edge| (edge[0], edge[1]));
    let carried =
        edges.clone().map(|(source, target)| capacity(units, source, target, wanted)).min();
    for (source, target) in edges.rev() {
        reassign_to(units, source, &[target], carried.unwrap_or(0));
    }
}

/// Returns the number of units that `source` can pass to `target`, counting up to `limit`.
fn capacity(units: &impl Units, source: Node, target: Node, limit: usize) -> usize {
    let mut targets = Vec::new();
    for &partition in units.partitions_of(source).iter().rev() {
        units.targets(partition, source, &[target], &mut targets);
        if targets.len() == limit {
            break;
        }
    }
    targets.len()
}
