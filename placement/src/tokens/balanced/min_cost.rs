//! Reduces the number of moves by reassigning units along cycles of nodes, which leaves every
//! node's count unchanged.
//!
//! An assignment with the right counts moves the fewest units if and only if no cycle of nodes,
//! each passing a unit to the next, saves a move (Klein's cycle canceling for minimum-cost flows).
//! Cycles are searched in a graph whose only vertices are the nodes. Two edges of a cycle may need
//! the same partition in conflicting ways. Such cycles are skipped, so the result is very close to
//! the minimum, but not proven minimal.
//!
//! Only replicas are worth optimizing. Changing the primary among a partition's owners costs just
//! one leader change, and there are many ways to balance the primaries.

use super::Node;
use super::rebalance::Units;

/// Units with a previous assignment, against which moves are counted.
pub(super) trait Movable: Units {
    /// Returns the number of units that a node held in the previous assignment.
    fn held_before(&self, node: Node) -> usize;
    /// Returns the number of units that must move, because their assigned node does not have them
    /// yet.
    fn moves(&self) -> usize;
    /// Returns the change in the number of moves if a unit is reassigned to an eligible `target`.
    fn moves_added(&self, partition: usize, source: Node, target: Node) -> i8;
}

/// The moves added by reassigning one unit: -1, 0 or 1. `None` if no unit can be reassigned.
type Cost = Option<i8>;

/// How many times an edge may turn out to have no unit at its cost before the search stops. This
/// bounds the running time. In comparisons with an exact flow, for up to 43 nodes, the limit cost
/// no extra moves.
const EDGE_FAILURES_MAX: usize = 256;

/// Reassigns units along cycles as long as that saves moves.
pub(super) fn minimize_moves(units: &mut impl Movable) {
    let mut failures_left = EDGE_FAILURES_MAX;
    // This terminates because every round but the last saves at least one move.
    while moves_in_excess(units) > 0 && cancel_cycles(units, &mut failures_left) {}
}

/// Returns the number of moves above the lower bound, which is the total growth of all nodes. The
/// excess cannot always be saved, but if it is zero, nothing can.
fn moves_in_excess(units: &impl Movable) -> usize {
    let growth = |node: Node| units.held(node).saturating_sub(units.held_before(node));
    let minimum: usize = (0..units.nodes()).map(growth).sum();
    units.moves() - minimum
}

/// Runs one round of cycle canceling. Returns whether it saved any move.
fn cancel_cycles(units: &mut impl Movable, failures_left: &mut usize) -> bool {
    let mut graph = Graph::of(units);
    let mut has_saved = false;
    while let Some(cycle) = graph.negative_cycle() {
        match reassign_along_cycle(units, &graph, &cycle) {
            Ok(()) => has_saved = true,
            Err((source, target)) if *failures_left > 0 => {
                graph.raise_cost(source, target);
                *failures_left -= 1;
            }
            Err(_) => break,
        }
    }
    has_saved
}

/// The minimum cost of reassigning a unit, for every pair of nodes.
struct Graph {
    nodes: usize,
    costs: Vec<Cost>,
}

impl Graph {
    fn of(units: &impl Movable) -> Self {
        let nodes = units.nodes();
        let all: Vec<Node> = (0..nodes).collect();
        let mut graph = Self { nodes, costs: vec![None; nodes * nodes] };
        let mut targets = Vec::new();
        for source in 0..nodes {
            for &partition in units.partitions_of(source) {
                targets.clear();
                units.targets(partition, source, &all, &mut targets);
                for &target in &targets {
                    let cost = units.moves_added(partition, source, target);
                    let minimum = &mut graph.costs[source * nodes + target];
                    *minimum = Some(minimum.map_or(cost, |minimum| minimum.min(cost)));
                }
            }
        }
        graph
    }

    fn cost(&self, source: Node, target: Node) -> Cost {
        self.costs[source * self.nodes + target]
    }

    /// Raises the cost of an edge that has no unit left at its current cost. A more expensive unit
    /// may still exist.
    fn raise_cost(&mut self, source: Node, target: Node) {
        let cost = &mut self.costs[source * self.nodes + target];
        *cost = cost.filter(|cost| *cost < 1).map(|cost| cost + 1);
    }

    /// Finds a cycle with a negative total cost, using Bellman-Ford from all nodes simultaneously.
    /// The nodes are in cycle order, and the first node is not repeated at the end.
    fn negative_cycle(&self) -> Option<Vec<Node>> {
        if !self.costs.iter().flatten().any(|cost| *cost < 0) {
            return None;
        }

        let mut distance = vec![0_i32; self.nodes];
        let mut predecessor: Vec<Option<Node>> = vec![None; self.nodes];
        let mut last_improved = None;
        for _ in 0..=self.nodes {
            last_improved = None;
            for source in 0..self.nodes {
                for target in 0..self.nodes {
                    let Some(cost) = self.cost(source, target) else {
                        continue;
                    };
                    let reached = distance[source] + i32::from(cost);
                    if reached < distance[target] {
                        distance[target] = reached;
                        predecessor[target] = Some(source);
                        last_improved = Some(target);
                    }
                }
            }
            last_improved?;
        }

        // A node still improved after as many rounds as there are nodes, so its predecessors lead
        // into a cycle.
        let back = |node: Node| predecessor[node].expect("a node on a cycle has a predecessor");
        let on_cycle = (0..self.nodes).fold(last_improved?, |node, _| back(node));
        let mut cycle = vec![on_cycle];
        let mut node = back(on_cycle);
        while node != on_cycle {
            cycle.push(node);
            node = back(node);
        }
        cycle.reverse();
        Some(cycle)
    }
}

/// Reassigns one unit along each edge of the cycle, at the edge's cost in the graph. If an edge
/// cannot carry a unit, undoes all reassignments and returns that edge.
fn reassign_along_cycle(
    units: &mut impl Movable,
    graph: &Graph,
    cycle: &[Node],
) -> Result<(), (Node, Node)> {
    let mut done: Vec<(usize, Node, Node)> = Vec::with_capacity(cycle.len());
    for (index, &source) in cycle.iter().enumerate() {
        let target = cycle[(index + 1) % cycle.len()];
        let Some(partition) = find_unit(units, graph.cost(source, target), source, target) else {
            for (partition, source, target) in done.into_iter().rev() {
                units.reassign(partition, target, source);
            }
            return Err((source, target));
        };
        units.reassign(partition, source, target);
        done.push((partition, source, target));
    }
    Ok(())
}

/// Returns the first partition whose unit can move from `source` to `target` for at most `cost`.
fn find_unit(units: &impl Movable, cost: Cost, source: Node, target: Node) -> Option<usize> {
    let mut targets = Vec::new();
    units.partitions_of(source).iter().rev().copied().find(|&partition| {
        targets.clear();
        units.targets(partition, source, &[target], &mut targets);
        !targets.is_empty() && Some(units.moves_added(partition, source, target)) <= cost
    })
}
