//! An assignment of units that differ in size: replicas by their bytes, or primaries by their requests.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::layout::Layout;
use super::{Node, Rows};

/// A node's load relative to its capacity, where [`FULL`] is all of it.
pub(super) type Level = u64;
pub(super) const FULL: Level = 100 * PERCENT;
pub(super) const PERCENT: Level = 100;
/// Fair shares are computed as if the data were in this many equal partitions.
const SHARE_RESOLUTION: usize = 1 << 24;

#[derive(Clone, Copy)]
pub(super) enum Kind<'a> {
    Replicas,
    /// A primary can move only among the owners of its partition.
    Primaries {
        owners: &'a Rows,
    },
}

#[derive(Clone)]
pub(super) struct Packing<'a> {
    pub(super) layout: &'a Layout,
    kind: Kind<'a>,
    /// The size of each partition's units. Never zero.
    pub(super) sizes: &'a [u64],
    pub(super) before: &'a Rows,
    /// The nodes that hold a unit of each partition.
    pub(super) rows: Rows,
    /// Each node's units as size and partition, smallest first.
    pub(super) units: Vec<BTreeSet<(u64, usize)>>,
    pub(super) load: Vec<u64>,
    /// The number of units that each node would hold if all had the same size.
    pub(super) quota: Vec<usize>,
    /// Each node's fair share of the load, given the weights and the zones.
    pub(super) share: Vec<u64>,
    /// The share, or more if the largest partition puts a comparable node above its share anyway.
    pub(super) capacity: Vec<u64>,
    /// The total size of the units that are not where they were before.
    pub(super) moved: u64,
    /// The nodes that have too many units even after a lower replication factor. They may keep more, to even out the load.
    crowded: Vec<Node>,
}

impl<'a> Packing<'a> {
    /// Starts from `before`, and adds and drops units until every partition has what the layout requires.
    pub(super) fn new(
        layout: &'a Layout,
        kind: Kind<'a>,
        sizes: &'a [u64],
        before: &'a Rows,
    ) -> Self {
        let nodes = layout.nodes();
        let total = sizes.iter().sum();
        let (quota, share): (_, Vec<u64>) = match kind {
            Kind::Replicas => {
                let shares = layout.shares(SHARE_RESOLUTION, &[]).into_iter();
                (
                    layout.quota.clone(),
                    shares.map(|it| scale(total, it as u64, SHARE_RESOLUTION as u64) + 1).collect(),
                )
            }
            Kind::Primaries { .. } => {
                let weights = layout.weights.iter().copied().map(u64::from);
                let sum = weights.clone().sum();
                (
                    layout.primary_quotas(&layout.quota, &vec![0; nodes]),
                    weights.map(|it| scale(total, it, sum) + 1).collect(),
                )
            }
        };
        let capacity = capacities(layout, kind, &share, sizes.iter().copied().max().unwrap_or(0));

        let rows = vec![Vec::new(); sizes.len()];
        let units = vec![BTreeSet::new(); nodes];
        let load = vec![0; nodes];
        let mut packing = Self {
            layout,
            kind,
            sizes,
            before,
            rows,
            units,
            load,
            quota,
            share,
            capacity,
            moved: 0,
            crowded: Vec::new(),
        };

        for (partition, row) in before.iter().enumerate() {
            row.iter().for_each(|node| packing.add(partition, *node));
        }
        packing.complete();

        if before.iter().any(|row| row.len() > layout.owners_per_partition) {
            packing.crowded =
                (0..nodes).filter(|it| packing.count(*it) >= packing.count_max(*it)).collect();
        }
        packing
    }

    fn complete(&mut self) {
        let order = self.largest_first();
        for &partition in &order {
            let fullness = |it: &Self, node: Node| {
                (it.count(node) > it.count_min(node), scale(it.load[node], FULL, it.share[node]))
            };
            while let Some(node) =
                self.excess(partition).into_iter().max_by_key(|it| fullness(self, *it))
            {
                self.remove(partition, node);
            }
        }
        for &partition in &order {
            while let Some(node) = self
                .vacancies(partition)
                .into_iter()
                .min_by_key(|it| self.fullness_for(*it, partition))
            {
                self.add(partition, node);
            }
        }
    }

    /// Returns how full a node is for a new unit of this partition: whether its count is at the
    /// maximum, how far the unit would put its load above its share, and its count relative to its
    /// quota. The least full node takes the unit.
    fn fullness_for(&self, node: Node, partition: usize) -> impl Ord + use<> {
        (
            self.count(node) >= self.count_max(node),
            scale(self.load[node] + self.sizes[partition], FULL, self.share[node]).max(FULL),
            scale(self.count(node) as u64, FULL, self.quota[node] as u64),
            self.layout.tie_break(node, partition),
        )
    }

    fn excess(&self, partition: usize) -> Vec<Node> {
        let row = &self.rows[partition];
        match self.kind {
            Kind::Replicas => self.layout.excess(row),
            Kind::Primaries { owners } => {
                row.iter().copied().filter(|it| !owners[partition].contains(it)).collect()
            }
        }
    }

    fn vacancies(&self, partition: usize) -> Vec<Node> {
        match self.kind {
            Kind::Replicas => self.layout.vacancies(&self.rows[partition]),
            Kind::Primaries { owners } if self.rows[partition].is_empty() => {
                owners[partition].clone()
            }
            Kind::Primaries { .. } => Vec::new(),
        }
    }

    /// Returns whether `target` may take a partition's unit from `source`.
    pub(super) fn may_move(&self, partition: usize, source: Node, target: Node) -> bool {
        match self.kind {
            Kind::Replicas => self.layout.may_take_from(&self.rows[partition], source)(&target),
            Kind::Primaries { owners } => target != source && owners[partition].contains(&target),
        }
    }

    /// Returns whether any unit could move between two nodes.
    pub(super) fn are_connected(&self, source: Node, target: Node) -> bool {
        source != target
            && (matches!(self.kind, Kind::Primaries { .. })
                || self.layout.may_exchange(source, target))
    }

    pub(super) fn reassign(&mut self, partition: usize, source: Node, target: Node) {
        self.remove(partition, source);
        self.add(partition, target);
    }

    fn add(&mut self, partition: usize, node: Node) {
        self.rows[partition].push(node);
        self.units[node].insert((self.sizes[partition], partition));
        self.load[node] += self.sizes[partition];
        self.moved += self.cost(partition, node);
    }

    fn remove(&mut self, partition: usize, node: Node) {
        self.rows[partition].retain(|it| *it != node);
        self.units[node].remove(&(self.sizes[partition], partition));
        self.load[node] -= self.sizes[partition];
        self.moved -= self.cost(partition, node);
    }

    /// Returns what must be transferred for a node to hold a partition's unit.
    pub(super) fn cost(&self, partition: usize, node: Node) -> u64 {
        if self.before[partition].contains(&node) { 0 } else { self.sizes[partition] }
    }

    pub(super) fn largest_first(&self) -> Vec<usize> {
        let mut partitions = Vec::from_iter(0..self.sizes.len());
        partitions.sort_by_key(|it| Reverse(self.sizes[*it]));
        partitions
    }

    pub(super) fn level(&self, node: Node) -> Level {
        scale(self.load[node], FULL, self.capacity[node])
    }

    /// Returns the load that puts a node at this level.
    pub(super) fn load_at(&self, node: Node, level: Level) -> u64 {
        scale(self.capacity[node], level, FULL)
    }

    pub(super) fn count(&self, node: Node) -> usize {
        self.units[node].len()
    }

    pub(super) fn count_min(&self, node: Node) -> usize {
        self.quota[node].div_ceil(2)
    }

    /// Every unit has a fixed cost, empty partitions will fill, and idle partitions will get busy.
    pub(super) fn count_max(&self, node: Node) -> usize {
        if self.crowded.contains(&node) { usize::MAX } else { (self.quota[node] * 3).div_ceil(2) }
    }

    /// Returns whether the fullest node of the cluster, or for replicas of any zone, was fuller by more than `gain` in `earlier`.
    pub(super) fn improves_on(&self, earlier: &Self, gain: Level) -> bool {
        let improves = |nodes: &Vec<Node>| {
            let peak = |it: &Self| nodes.iter().map(|node| it.level(*node)).fold(FULL, Level::max);
            peak(earlier) > scale(peak(self), FULL + gain, FULL)
        };
        match self.kind {
            Kind::Replicas => self.layout.nodes_in_zone.iter().any(improves),
            Kind::Primaries { .. } => improves(&Vec::from_iter(0..self.layout.nodes())),
        }
    }
}

/// Raises each share to the load per unit of weight that the largest partition causes on the heaviest eligible nodes.
fn capacities(layout: &Layout, kind: Kind<'_>, shares: &[u64], largest: u64) -> Vec<u64> {
    let weight = |node: &Node| u64::from(layout.weights[*node]);
    let mut holders = Vec::new();
    match kind {
        Kind::Primaries { .. } => holders.extend((0..layout.nodes()).max_by_key(weight)),
        Kind::Replicas => {
            while let Some(node) = layout.vacancies(&holders).into_iter().max_by_key(weight) {
                holders.push(node);
            }
        }
    }
    let capacity = |(node, share): (Node, &u64)| {
        let in_zone = holders.iter().filter(|it| layout.zone_of[**it] == layout.zone_of[node]);
        let lightest = in_zone.map(weight).min().or(holders.iter().map(weight).min());
        scale(largest, weight(&node), lightest.unwrap_or(1)).max(*share)
    };
    shares.iter().enumerate().map(capacity).collect()
}

/// Returns `value * numerator / denominator`. The result saturates far enough below the maximum to allow a sum.
pub(super) fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let exact = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(exact).unwrap_or(u64::MAX).min(u64::MAX / 4)
}
