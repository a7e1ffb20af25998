//! Computes the minimum number of replica moves from one ring to the loads of another, as a
//! minimum-cost flow. It is slow but exact, and independent of the allocator.

use std::collections::VecDeque;

use crate::{Balance, NodeId, Ring, Zone};

/// An edge cost below any total move cost, which forces the flow to fill each zone's required
/// replicas.
const REQUIRED_COST: i64 = -1_000_000;

/// Returns the minimum number of replicas that must move to get from `base` to *any* ring in which
/// each node has as many replicas as in `target`, and each partition is spread over the zones as
/// the ring rule requires.
pub(super) fn min_moves(base: &Ring, target: &Ring) -> u64 {
    let nodes = target.nodes();
    let partitions = target.partition_bits().count() as usize;
    let mut zones: Vec<&Zone> = nodes.iter().map(|node| &node.zone).collect();
    zones.sort_unstable();
    zones.dedup();
    let zone_of =
        |node: usize| zones.binary_search(&&nodes[node].zone).expect("collected from these");
    let sizes: Vec<usize> = (0..zones.len())
        .map(|zone| (0..nodes.len()).filter(|node| zone_of(*node) == zone).count())
        .collect();
    let owners = target.owners_per_partition();
    let rounds = (0..).find(|rounds| replicas_in_rounds(&sizes, rounds + 1) > owners).unwrap_or(0);
    let has_extras = replicas_in_rounds(&sizes, rounds) < owners;

    // Vertices: the source, the sink and the nodes; then, per partition, the partition itself and
    // one vertex per zone.
    let node_vertex = |node: usize| 2 + node;
    let partition_vertex = |partition: usize| 2 + nodes.len() + partition * (1 + zones.len());
    let mut flow = Flow::new(partition_vertex(partitions));
    let mut forced = 0;
    for partition in base.partition_bits().partitions() {
        let vertex = partition_vertex(partition.as_usize());
        let before: Vec<NodeId> = base.owner_ids(partition).collect();
        flow.add_edge(0, vertex, owners as i64, 0);
        for (zone, size) in sizes.iter().enumerate() {
            flow.add_edge(vertex, vertex + 1 + zone, rounds.min(*size) as i64, REQUIRED_COST);
            forced += rounds.min(*size) as i64;
            if has_extras && *size > rounds {
                flow.add_edge(vertex, vertex + 1 + zone, 1, 0);
            }
        }
        for (number, node) in nodes.iter().enumerate() {
            let moves = i64::from(!before.contains(&node.id));
            flow.add_edge(vertex + 1 + zone_of(number), node_vertex(number), 1, moves);
        }
    }
    for load in Balance::of(target).nodes {
        let number = nodes.iter().position(|node| node.id == load.id).unwrap();
        flow.add_edge(node_vertex(number), 1, i64::from(load.copies), 0);
    }
    let (total_flow, cost) = flow.run();
    assert_eq!(total_flow, (partitions * owners) as i64, "the loads come from a valid ring");
    u64::try_from(cost - forced * REQUIRED_COST).unwrap()
}

fn replicas_in_rounds(sizes: &[usize], rounds: usize) -> usize {
    let all: usize = sizes.iter().map(|size| rounds.min(*size)).sum();
    if rounds > sizes.iter().copied().max().unwrap_or(0) { usize::MAX } else { all }
}

/// A flow network with capacities and costs. Each edge is stored next to its reverse edge.
struct Flow {
    edges: Vec<Edge>,
    outgoing: Vec<Vec<usize>>,
}

struct Edge {
    to: usize,
    capacity: i64,
    cost: i64,
}

impl Flow {
    fn new(vertices: usize) -> Self {
        Self { edges: Vec::new(), outgoing: vec![Vec::new(); vertices] }
    }

    fn add_edge(&mut self, from: usize, to: usize, capacity: i64, cost: i64) {
        self.outgoing[from].push(self.edges.len());
        self.edges.push(Edge { to, capacity, cost });
        self.outgoing[to].push(self.edges.len());
        self.edges.push(Edge { to: from, capacity: 0, cost: -cost });
    }

    /// Saturates the cheapest path from vertex 0 to vertex 1 until no path remains. Returns the
    /// flow and its cost.
    fn run(&mut self) -> (i64, i64) {
        let (mut total_flow, mut cost) = (0, 0);
        while let Some(path) = self.cheapest_path() {
            let capacity = path.iter().map(|edge| self.edges[*edge].capacity).min().unwrap();
            for edge in path {
                self.edges[edge].capacity -= capacity;
                self.edges[edge ^ 1].capacity += capacity;
                cost += capacity * self.edges[edge].cost;
            }
            total_flow += capacity;
        }
        (total_flow, cost)
    }

    fn cheapest_path(&self) -> Option<Vec<usize>> {
        let mut distance = vec![i64::MAX; self.outgoing.len()];
        let mut last_edge = vec![None; self.outgoing.len()];
        distance[0] = 0;
        let mut queue = VecDeque::from([0]);
        while let Some(vertex) = queue.pop_front() {
            for &edge in &self.outgoing[vertex] {
                let Edge { to, capacity, cost } = self.edges[edge];
                if capacity > 0 && distance[vertex] + cost < distance[to] {
                    distance[to] = distance[vertex] + cost;
                    last_edge[to] = Some(edge);
                    if !queue.contains(&to) {
                        queue.push_back(to);
                    }
                }
            }
        }
        last_edge[1]?;
        let backwards =
            std::iter::successors(last_edge[1], |edge: &usize| last_edge[self.edges[edge ^ 1].to]);
        Some(backwards.collect())
    }
}
