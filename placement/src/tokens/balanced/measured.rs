//! Decides what moves when replicas are weighted by their bytes, or primaries by their requests.

use std::collections::BTreeSet;

use super::layout::Layout;
use super::packing::{FULL, Kind, Level, PERCENT, Packing, scale};
use super::search::{Filter, Search};
use super::{Node, Rows};
use crate::snapshot::RingSnapshot;
use crate::topology::NodeSpec;
use crate::weighting::{Amounts, BalanceBy, Rebalance, Weighting};

/// The level that a rebalance aims for.
const GOAL: Level = FULL + 2 * PERCENT;
/// A node that takes over a large replica passes on others only above this level.
const TOLERATED: Level = FULL + 7 * PERCENT;
/// The gains that justify the first rebalance, and a repeated one. The second is above the noise of the measurements.
const BYTES_GAINS_MIN: [Level; 2] = [5 * PERCENT / 2, 10 * PERCENT];
const REQUESTS_GAINS_MIN: [Level; 2] = [5 * PERCENT, 15 * PERCENT];
/// With a limit on the data, all nodes are lowered together in this many steps, so that no node uses up the limit.
const BOUNDED_STEPS: Level = 16;
const ANY_MOVE: Filter<'static> = &|_, _, _| true;

pub(super) struct Measured<'a> {
    layout: &'a Layout,
    before: &'a Rows,
    primaries_before: Rows,
    bytes: Vec<u64>,
    requests: Vec<u64>,
    balanced_by: BalanceBy,
    rebalance: Rebalance,
    /// Each node's weight relative to its previous weight. It is highest for a node that is new to its zone.
    growth: Vec<Level>,
}

impl<'a> Measured<'a> {
    pub(super) fn new(
        layout: &'a Layout,
        before: &'a Rows,
        growth: Vec<Level>,
        weighting: &Weighting,
        rebalance: Rebalance,
    ) -> Self {
        let sizes = |it: &Amounts| {
            it.estimates(layout.partitions).into_iter().map(|size| size.max(1)).collect()
        };
        Self {
            layout,
            before,
            primaries_before: before
                .iter()
                .map(|row| Vec::from_iter(row.first().copied()))
                .collect(),
            bytes: sizes(&weighting.measurements.bytes),
            requests: sizes(&weighting.measurements.requests),
            balanced_by: weighting.balanced_by,
            rebalance,
            growth,
        }
    }

    /// Returns the owners of each partition, in any order.
    pub(super) fn replicas(&self, has_membership_changed: bool) -> Rows {
        let mut packing = Packing::new(self.layout, Kind::Replicas, &self.bytes, self.before);
        let mut pinned = self.hot_primaries();
        if has_membership_changed {
            self.follow_membership(&mut packing, &pinned);
        }
        if !self.rebalance.by.bytes {
            return packing.rows;
        }
        let moved_max = packing.moved.saturating_add(self.rebalance.bytes_max.unwrap_or(u64::MAX));
        let mut gain_min = BYTES_GAINS_MIN[usize::from(self.balanced_by.bytes)];
        if self.rebalance.by.requests {
            let mut spread = packing.clone();
            pinned = self.spread_hot_partitions(&mut spread, moved_max);
            let primaries = |it| self.balanced_primaries(self.current_primaries(it));
            if spread.rows != packing.rows
                && primaries(&spread.rows)
                    .improves_on(&primaries(&packing.rows), self.requests_gain_min())
            {
                (packing, gain_min) = (spread, BYTES_GAINS_MIN[0]);
            }
        }
        let is_free = |partition, source, _| !pinned.contains(&(partition, source));
        let balanced = lowered(&packing, &is_free, u64::MAX, 1);
        if !balanced.improves_on(&packing, gain_min) {
            return packing.rows;
        }
        if balanced.moved <= moved_max {
            balanced.rows
        } else {
            lowered(&packing, &is_free, moved_max, BOUNDED_STEPS).rows
        }
    }

    /// Returns the primary of each partition.
    pub(super) fn primaries(&self, owners: &Rows, have_owners_changed: bool) -> Vec<Node> {
        let mut packing = self.current_primaries(owners);
        if have_owners_changed || self.rebalance.by.requests {
            let balanced = self.balanced_primaries(packing.clone());
            if have_owners_changed || balanced.improves_on(&packing, self.requests_gain_min()) {
                packing = balanced;
            }
        }
        packing.rows.concat()
    }

    fn current_primaries<'p>(&'p self, owners: &'p Rows) -> Packing<'p> {
        Packing::new(
            self.layout,
            Kind::Primaries { owners },
            &self.requests,
            &self.primaries_before,
        )
    }

    fn balanced_primaries<'p>(&self, mut packing: Packing<'p>) -> Packing<'p> {
        self.fill_growing_nodes(&mut Search::new(&mut packing, ANY_MOVE));
        lowered(&packing, ANY_MOVE, u64::MAX, 1)
    }

    fn requests_gain_min(&self) -> Level {
        REQUESTS_GAINS_MIN[usize::from(self.balanced_by.requests)]
    }

    /// Moves data only as the change of members or weights calls for, and leaves any other imbalance to a rebalance.
    fn follow_membership(&self, packing: &mut Packing<'_>, pinned: &BTreeSet<(usize, Node)>) {
        let must_move: Vec<bool> =
            packing.rows.iter().zip(self.before).map(|(new, old)| new != old).collect();
        let is_called_for = |partition: usize, source: Node, target: Node| {
            let owners = &self.before[partition];
            // Redirecting a replica that has no data yet costs nothing, nor does keeping an old replica after all.
            let is_redirected = !owners.contains(&source)
                && (must_move[partition] || self.growth[target] == self.growth[source]);
            (is_redirected || owners.contains(&target) || self.growth[target] > self.growth[source])
                && !pinned.contains(&(partition, source))
        };
        let mut search = Search::new(packing, &is_called_for);
        self.fill_growing_nodes(&mut search);
        search.lower_to(GOAL);
        search.restore_counts();

        let has_received = |node: Node| {
            packing.units[node].iter().any(|it| must_move[it.1] && packing.cost(it.1, node) > 0)
        };
        let receivers: Vec<bool> = (0..self.layout.nodes()).map(has_received).collect();
        let makes_room = |partition, source: Node, _| {
            receivers[source] && !pinned.contains(&(partition, source))
        };
        // A node that was too full already passes on only as much as it has received.
        let capacity = packing.capacity.clone();
        for (node, capacity) in capacity.iter().copied().enumerate() {
            let kept = packing.units[node]
                .iter()
                .filter(|it| packing.cost(it.1, node) == 0)
                .map(|it| it.0)
                .sum();
            packing.capacity[node] = capacity.max(scale(kept, FULL, TOLERATED) + 1);
        }
        Search::new(packing, &makes_room).lower_to(TOLERATED);
        packing.capacity = capacity;
    }

    fn fill_growing_nodes(&self, search: &mut Search<'_, '_>) {
        let nodes = 0..self.layout.nodes();
        let sources = |target: Node| {
            nodes.clone().filter(|it| self.growth[*it] < self.growth[target]).collect()
        };
        let mut targets: Vec<(Node, Vec<Node>)> =
            nodes.clone().map(|it| (it, sources(it))).collect();
        while !targets.is_empty() {
            targets.retain_mut(|(target, sources)| search.fill(*target, sources));
        }
    }

    /// Returns the hot partitions with their primaries, if those were chosen by requests. These replicas stay in place.
    fn hot_primaries(&self) -> BTreeSet<(usize, Node)> {
        let hot = if self.balanced_by.requests { self.hot_partitions() } else { Vec::new() };
        let primaries = hot.into_iter().filter_map(|it| Some((it, *self.before[it].first()?)));
        primaries.filter(|it| self.growth[it.1] >= FULL).collect()
    }

    /// Returns the partitions that get over half of the lightest node's share of the requests, hottest first.
    /// Partitions that are also large are placed by their size.
    fn hot_partitions(&self) -> Vec<usize> {
        let weights = self.layout.weights.iter().copied().map(u64::from);
        let half_share = |sizes: &[u64]| {
            scale(
                sizes.iter().sum(),
                weights.clone().min().unwrap_or(1),
                2 * weights.clone().sum::<u64>(),
            )
        };
        let (requests, bytes) = (
            half_share(&self.requests),
            half_share(&self.bytes) * self.layout.owners_per_partition as u64,
        );
        let mut hot: Vec<usize> = (0..self.layout.partitions)
            .filter(|it| self.requests[*it] > requests && self.bytes[*it] < bytes)
            .collect();
        hot.sort_by_key(|it| std::cmp::Reverse(self.requests[*it]));
        hot
    }

    /// Gives each hot partition an owner that can serve it. Returns the partitions with those owners.
    fn spread_hot_partitions(
        &self,
        packing: &mut Packing<'_>,
        moved_max: u64,
    ) -> BTreeSet<(usize, Node)> {
        let primaries = self.current_primaries(&packing.rows);
        let mut room: Vec<u64> =
            (0..self.layout.nodes()).map(|it| primaries.load_at(it, GOAL)).collect();
        let mut pinned = BTreeSet::new();
        for partition in self.hot_partitions() {
            let owners = packing.rows[partition].clone();
            let can_serve = |node: &Node| room[*node] >= self.requests[partition];
            let source_for = |target: Node| {
                owners.iter().copied().find(|it| packing.may_move(partition, *it, target))
            };
            let mut primary = owners.iter().copied().find(can_serve);
            if primary.is_none() && packing.moved + self.bytes[partition] <= moved_max {
                let targets = (0..room.len())
                    .filter(|it| can_serve(it) && packing.count(*it) < packing.count_max(*it));
                let emptiest = targets
                    .filter_map(|it| Some((source_for(it)?, it)))
                    .min_by_key(|it| packing.level(it.1));
                if let Some((source, target)) = emptiest {
                    packing.reassign(partition, source, target);
                    primary = Some(target);
                }
            }
            if let Some(primary) = primary {
                room[primary] -= self.requests[partition];
                pinned.insert((partition, primary));
            }
        }
        pinned
    }
}

pub(super) fn growth(node: &NodeSpec, previous: &RingSnapshot) -> Level {
    let old = previous.topology().get(node.id).filter(|it| it.zone == node.zone);
    old.map_or(Level::MAX, |it| scale(node.weight.get().into(), FULL, it.weight.get().into()))
}

fn lowered<'a>(
    start: &Packing<'a>,
    filter: Filter<'_>,
    moved_max: u64,
    steps: Level,
) -> Packing<'a> {
    let mut packing = start.clone();
    let peak = (0..start.layout.nodes()).map(|it| start.level(it)).fold(GOAL, Level::max);
    let mut search = Search::new(&mut packing, filter);
    search.moved_max = moved_max;
    (0..steps).rev().for_each(|step| search.lower_to(GOAL + scale(peak - GOAL, step, steps)));
    if start.moved == 0 {
        search.cancel_needless_moves(GOAL);
    }
    search.restore_counts();
    packing
}
