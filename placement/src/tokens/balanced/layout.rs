//! The constraints of an even assignment: replicas per partition and zone, and replicas per node.

use super::super::quota::{Claim, Group, divide, divide_in_groups};
use super::{Node, Rows, node_seed, tie_break};
use crate::topology::{NodeSpec, ReplicationFactor};

/// The zone constraints and node quotas that an assignment must meet.
pub(super) struct Layout {
    pub(super) partitions: usize,
    /// The replication factor, or the number of nodes if that is lower.
    pub(super) owners_per_partition: usize,
    pub(super) weights: Vec<u32>,
    pub(super) zone_of: Vec<usize>,
    pub(super) nodes_in_zone: Vec<Vec<Node>>,
    /// For each zone, the minimum number of replicas of every partition.
    base: Vec<usize>,
    /// For each zone, whether it may hold one replica more than its base.
    may_have_extra: Vec<bool>,
    /// The number of zones that hold an extra replica of each partition.
    extras_per_partition: usize,
    /// The number of replicas that each node should have.
    pub(super) quota: Vec<usize>,
    seeds: Vec<u64>,
}

impl Layout {
    pub(super) fn new(
        nodes: &[&NodeSpec],
        partitions: usize,
        replication_factor: ReplicationFactor,
        before: &Rows,
    ) -> Self {
        let mut zones: Vec<_> = nodes.iter().map(|node| &node.zone).collect();
        zones.sort_unstable();
        zones.dedup();
        let zone_of: Vec<usize> = nodes
            .iter()
            .map(|node| zones.binary_search(&&node.zone).expect("collected from these nodes"))
            .collect();
        let mut nodes_in_zone = vec![Vec::new(); zones.len()];
        for (node, zone) in zone_of.iter().enumerate() {
            nodes_in_zone[*zone].push(node);
        }

        let owners_per_partition = replication_factor.as_usize().min(nodes.len());
        let (rounds, extras_per_partition) = full_rounds(&nodes_in_zone, owners_per_partition);
        let base: Vec<usize> = nodes_in_zone.iter().map(|nodes| nodes.len().min(rounds)).collect();
        let may_have_extra: Vec<bool> = nodes_in_zone
            .iter()
            .map(|nodes| extras_per_partition > 0 && nodes.len() > rounds)
            .collect();

        let mut layout = Self {
            partitions,
            owners_per_partition,
            weights: nodes.iter().map(|node| node.weight.get()).collect(),
            zone_of,
            nodes_in_zone,
            base,
            may_have_extra,
            extras_per_partition,
            quota: vec![0; nodes.len()],
            seeds: nodes.iter().map(|node| node_seed(node)).collect(),
        };
        layout.quota = layout.shares(partitions, before);
        layout
    }

    /// Divides the replicas of this many equal partitions among the nodes. A node holds at most one replica of a
    /// partition, and a zone holds its base or one more.
    pub(super) fn shares(&self, partitions: usize, before: &[Vec<Node>]) -> Vec<usize> {
        let mut held = vec![0; self.quota.len()];
        for node in before.iter().flatten() {
            held[*node] += 1;
        }
        let group = |(zone, nodes): (usize, &Vec<Node>)| Group {
            claims: nodes
                .iter()
                .map(|&node| Claim {
                    weight: self.weights[node],
                    cap: partitions,
                    held: held[node],
                })
                .collect(),
            floor: partitions * self.base[zone],
            cap: partitions * (self.base[zone] + usize::from(self.may_have_extra[zone])),
        };
        let groups: Vec<Group> = self.nodes_in_zone.iter().enumerate().map(group).collect();
        let shares = divide_in_groups(partitions * self.owners_per_partition, &groups);
        let mut by_node = vec![0; self.nodes()];
        for (nodes, shares) in self.nodes_in_zone.iter().zip(shares) {
            for (node, share) in nodes.iter().zip(shares) {
                by_node[*node] = share;
            }
        }
        by_node
    }

    /// Returns the number of primaries that each node should have: proportional to its weight, and
    /// capped by its replicas.
    pub(super) fn primary_quotas(&self, replicas: &[usize], held: &[usize]) -> Vec<usize> {
        let claims: Vec<Claim> = (0..self.nodes())
            .map(|node| Claim { weight: self.weights[node], cap: replicas[node], held: held[node] })
            .collect();
        divide(self.partitions, &claims)
    }

    /// Returns the owners of which one must lose its replica next: a zone holds too many, or too many zones hold one
    /// more than their base. The result is empty if the layout allows all owners.
    pub(super) fn excess(&self, row: &[Node]) -> Vec<Node> {
        let zones = 0..self.base.len();
        let is_overfull = |zone: &usize| {
            self.in_zone(row, *zone) > self.base[*zone] + usize::from(self.may_have_extra[*zone])
        };
        let owners = row.iter().copied();
        if let Some(zone) = zones.clone().find(is_overfull) {
            return owners.filter(|it| self.zone_of[*it] == zone).collect();
        }
        let has_too_many =
            zones.filter(|it| self.has_extra(row, *it)).count() > self.extras_per_partition;
        owners.filter(|it| has_too_many && self.has_extra(row, self.zone_of[*it])).collect()
    }

    /// Returns the nodes of which one must get a replica next. The result is empty if the row is complete.
    pub(super) fn vacancies(&self, row: &[Node]) -> Vec<Node> {
        let is_free = |node: &Node| !row.contains(node);
        let is_open = |zone: usize| self.may_have_extra[zone] && !self.has_extra(row, zone);
        match (0..self.base.len()).find(|it| self.in_zone(row, *it) < self.base[*it]) {
            Some(zone) => self.nodes_in_zone[zone].iter().copied().filter(is_free).collect(),
            None if row.len() >= self.owners_per_partition => Vec::new(),
            None => {
                (0..self.nodes()).filter(|it| is_free(it) && is_open(self.zone_of[*it])).collect()
            }
        }
    }

    /// Returns a test for the nodes that may take the replica of `source`. A replica may move to another zone only if its
    /// own zone holds an extra replica beyond its base and the other zone does not.
    pub(super) fn may_take_from(&self, row: &[Node], source: Node) -> impl Fn(&Node) -> bool {
        let from = self.zone_of[source];
        let may_leave = self.has_extra(row, from);
        move |node| {
            let zone = self.zone_of[*node];
            (zone == from || (may_leave && self.may_have_extra[zone] && !self.has_extra(row, zone)))
                && !row.contains(node)
        }
    }

    /// Returns whether the zones allow any replica to move between two nodes.
    pub(super) fn may_exchange(&self, one: Node, other: Node) -> bool {
        let one = self.zone_of[one];
        let other = self.zone_of[other];
        one == other || (self.may_have_extra[one] && self.may_have_extra[other])
    }

    fn in_zone(&self, row: &[Node], zone: usize) -> usize {
        row.iter().filter(|node| self.zone_of[**node] == zone).count()
    }

    fn has_extra(&self, row: &[Node], zone: usize) -> bool {
        self.in_zone(row, zone) > self.base[zone]
    }

    pub(super) fn nodes(&self) -> usize {
        self.quota.len()
    }

    pub(super) fn tie_break(&self, node: Node, partition: usize) -> u64 {
        tie_break(self.seeds[node], partition)
    }
}

/// Owners are chosen in rounds, each taking one node from every zone that has a node left. Returns
/// the number of complete rounds, and the number of owners that the final, incomplete round adds.
fn full_rounds(nodes_in_zone: &[Vec<Node>], owners: usize) -> (usize, usize) {
    let mut rounds = 0;
    let mut left = owners;
    loop {
        let zones = nodes_in_zone.iter().filter(|nodes| nodes.len() > rounds).count();
        if left < zones || left == 0 {
            return (rounds, left);
        }
        left -= zones;
        rounds += 1;
    }
}
