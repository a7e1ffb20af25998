//! Reduces the number of moves by reassigning units along cycles of nodes, which leaves every node's count unchanged.
//!
//! An assignment with the right counts moves the fewest units if and only if no cycle of nodes, each passing a unit to the next, saves a move (Klein's cycle canceling for minimum-cost flows). Cycles are searched in a graph whose only vertices are the nodes. Two edges of a cycle may need the same partition in conflicting ways. Such cycles are skipped, so the result is very close to the minimum, but not proven minimal.
//!
//! Only replicas are worth optimizing. Changing the primary among a partition's owners costs just one leader change, and there are many ways to balance the primaries.

use super::Node;
use super::level::Units;

/// Units with a previous assignment, against which moves are counted.
pub(super) trait Movable: Units {
    /// Returns the number of units that a node held in the previous assignment.
    fn held_before(&self, node: Node) -> usize;
    /// Returns the number of units that must move, because their assigned node does not have them yet.
    fn moves(&self) -> usize;
    /// Returns the change in the number of moves if a unit is reassigned to an eligible `target`.
    fn moves_added(&self, partition: usize, holder: Node, taker: Node) -> i8;
}

/// The moves added by reassigning one unit: -1, 0 or 1. `None` if no unit can be reassigned.
type Cost = Option<i8>;

/// How many times an edge may turn out to have no unit at its cost before the search stops. This bounds the running time. In comparisons with an exact flow, for up to 43 nodes, the limit cost no extra moves.
const REFUSALS_MAX: usize = 256;

/// Reassigns units along cycles as long as that saves moves.
pub(super) fn economize(units: &mut impl Movable) {
    let mut refusals_left = REFUSALS_MAX;
    // This terminates because every round but the last saves at least one move.
    while moves_in_excess(units) > 0 && save(units, &mut refusals_left) {}
}

/// Returns the number of moves above the lower bound, which is the total growth of all nodes. The excess cannot always be saved, but if it is zero, nothing can.
fn moves_in_excess(units: &impl Movable) -> usize {
    let growth = |node: Node| units.held(node).saturating_sub(units.held_before(node));
    let least: usize = (0..units.nodes()).map(growth).sum();
    units.moves() - least
}

/// Runs one round of cycle canceling. Returns whether it saved any move.
fn save(units: &mut impl Movable, refusals_left: &mut usize) -> bool {
    let mut graph = Graph::of(units);
    let mut has_saved = false;
    while let Some(circle) = graph.circle_that_saves() {
        match hand_round(units, &graph, &circle) {
            Ok(()) => has_saved = true,
            Err((holder, taker)) if *refusals_left > 0 => {
                graph.raise(holder, taker);
                *refusals_left -= 1;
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
        let mut takers = Vec::new();
        for holder in 0..nodes {
            for &partition in units.partitions_of(holder) {
                takers.clear();
                units.takers(partition, holder, &all, &mut takers);
                for &taker in &takers {
                    let cost = units.moves_added(partition, holder, taker);
                    let least = &mut graph.costs[holder * nodes + taker];
                    *least = Some(least.map_or(cost, |least| least.min(cost)));
                }
            }
        }
        graph
    }

    fn cost(&self, holder: Node, taker: Node) -> Cost {
        self.costs[holder * self.nodes + taker]
    }

    /// Raises the cost of an edge that has no unit left at its current cost. A more expensive unit may still exist.
    fn raise(&mut self, holder: Node, taker: Node) {
        let cost = &mut self.costs[holder * self.nodes + taker];
        *cost = cost.filter(|cost| *cost < 1).map(|cost| cost + 1);
    }

    /// Finds a cycle with a negative total cost, using Bellman-Ford from all nodes simultaneously. The nodes are in cycle order, and the first node is not repeated at the end.
    fn circle_that_saves(&self) -> Option<Vec<Node>> {
        if !self.costs.iter().flatten().any(|cost| *cost < 0) {
            return None;
        }
        let mut distance = vec![0_i32; self.nodes];
        let mut giver: Vec<Option<Node>> = vec![None; self.nodes];
        let mut last_improved = None;
        for _ in 0..=self.nodes {
            last_improved = None;
            for holder in 0..self.nodes {
                for taker in 0..self.nodes {
                    let Some(cost) = self.cost(holder, taker) else {
                        continue;
                    };
                    let reached = distance[holder] + i32::from(cost);
                    if reached < distance[taker] {
                        distance[taker] = reached;
                        giver[taker] = Some(holder);
                        last_improved = Some(taker);
                    }
                }
            }
            last_improved?;
        }
        // A node still improved after as many rounds as there are nodes, so its predecessors lead into a cycle.
        let back = |node: Node| giver[node].expect("a node on a cycle has a predecessor");
        let on_circle = (0..self.nodes).fold(last_improved?, |node, _| back(node));
        let mut circle = vec![on_circle];
        let mut node = back(on_circle);
        while node != on_circle {
            circle.push(node);
            node = back(node);
        }
        circle.reverse();
        Some(circle)
    }
}

/// Reassigns one unit along each edge of the cycle, at the edge's cost in the graph. If an edge cannot carry a unit, undoes all reassignments and returns that edge.
fn hand_round(
    units: &mut impl Movable,
    graph: &Graph,
    circle: &[Node],
) -> Result<(), (Node, Node)> {
    let mut done: Vec<(usize, Node, Node)> = Vec::with_capacity(circle.len());
    for (place, &holder) in circle.iter().enumerate() {
        let taker = circle[(place + 1) % circle.len()];
        let Some(partition) = unit_to_hand(units, graph.cost(holder, taker), holder, taker) else {
            for (partition, holder, taker) in done.into_iter().rev() {
                units.hand_on(partition, taker, holder);
            }
            return Err((holder, taker));
        };
        units.hand_on(partition, holder, taker);
        done.push((partition, holder, taker));
    }
    Ok(())
}

/// Returns the first partition whose unit can move from `source` to `target` for at most `cost`.
fn unit_to_hand(units: &impl Movable, cost: Cost, holder: Node, taker: Node) -> Option<usize> {
    let mut takers = Vec::new();
    units.partitions_of(holder).iter().rev().copied().find(|&partition| {
        takers.clear();
        units.takers(partition, holder, &[taker], &mut takers);
        !takers.is_empty() && Some(units.moves_added(partition, holder, taker)) <= cost
    })
}
