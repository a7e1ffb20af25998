//! Decides what moves when replicas are weighted by their bytes, or primaries by their requests.

use std::collections::BTreeSet;

use super::layout::Layout;
use super::packing::{FULL, Kind, Level, PERCENT, Packing, scale};
use super::search::{Filter, Search};
use super::{Goal, Node, Rows, primaries};
use crate::snapshot::RingSnapshot;
use crate::topology::NodeSpec;
use crate::weighting::{Amounts, BalanceBy, Rebalance};

/// The level that a rebalance aims for.
const GOAL: Level = FULL + 2 * PERCENT;
/// A node that takes over a large replica passes on others only above this level.
const TOLERATED: Level = FULL + 7 * PERCENT;
/// The gains that justify the first rebalance, and a repeated one. The second is above the noise of the measurements.
const BYTES_GAINS_MIN: [Level; 2] = [5 * PERCENT / 2, 10 * PERCENT];
const REQUESTS_GAINS_MIN: [Level; 2] = [5 * PERCENT, 15 * PERCENT];
/// With a limit on the data, all nodes are lowered together in this many steps, so that no node uses up the limit.
const BOUNDED_STEPS: Level = 16;
/// Two assignments are equally good if their fullest nodes differ by no more than this.
const EQUAL_WITHIN: Level = PERCENT;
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
    /// Whether a rebalance may move replicas to each node.
    may_receive: Vec<bool>,
}

impl<'a> Measured<'a> {
    pub(super) fn new(
        nodes: &[&NodeSpec],
        layout: &'a Layout,
        before: &'a Rows,
        goal: Goal<'_>,
    ) -> Self {
        let Goal { weighting, rebalance, restrictions } = goal;

        Self {
            layout,
            before,
            primaries_before: before
                .iter()
                .map(|row| Vec::from_iter(row.first().copied()))
                .collect(),
            bytes: sizes(&weighting.measurements.bytes, layout.partitions),
            requests: sizes(&weighting.measurements.requests, layout.partitions),
            balanced_by: weighting.balanced_by,
            rebalance,
            growth: vec![FULL; nodes.len()],
            may_receive: nodes
                .iter()
                .map(|node| !restrictions.avoided.contains_key(&node.id))
                .collect(),
        }
    }

    pub(super) fn growing_from(self, nodes: &[&NodeSpec], previous: &RingSnapshot) -> Self {
        Self { growth: nodes.iter().map(|node| growth(node, previous)).collect(), ..self }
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
            if self.serves_requests_better(&spread.rows, &packing.rows) {
                packing = spread;
                gain_min = BYTES_GAINS_MIN[0];
            }
        }

        let is_free = |partition: usize, source, target: Node| {
            let is_open = self.may_receive[target] || self.before[partition].contains(&target);
            is_open && !pinned.contains(&(partition, source))
        };
        let Some(balanced) = lowered_by(gain_min, &packing, &is_free, moved_max) else {
            return packing.rows;
        };
        if self.rebalance.by.requests {
            return balanced.rows;
        }

        // Requests stay where they are if moving other replicas does as well.
        let mean_rate = self.requests.iter().sum::<u64>() / self.requests.len() as u64;
        let keeps_requests = |partition: usize, source, target| {
            let is_busy_primary = self.requests[partition] >= mean_rate
                && self.primaries_before[partition] == [source];
            !is_busy_primary && is_free(partition, source, target)
        };
        let is_as_good = |other: &Packing<'_>| {
            !balanced.improves_on(other, EQUAL_WITHIN)
                && other.moved <= balanced.moved + balanced.moved / 4
        };
        lowered_by(gain_min, &packing, &keeps_requests, moved_max)
            .filter(is_as_good)
            .unwrap_or(balanced)
            .rows
    }

    fn serves_requests_better(&self, owners: &Rows, than: &Rows) -> bool {
        let primaries = |owners| self.balanced_primaries(self.current_primaries(owners));
        owners != than && primaries(owners).improves_on(&primaries(than), self.requests_gain_min())
    }

    /// Returns the primary of each partition.
    pub(super) fn primaries(&self, owners: &Rows, have_owners_changed: bool) -> Vec<Node> {
        if self.balanced_by.union(self.rebalance.by).requests {
            return self.primaries_by_requests(owners, have_owners_changed);
        }
        if !have_owners_changed {
            return self.primaries_before.concat();
        }

        let by_count = primaries::assign(self.layout, owners, self.before);
        let peak = self.peak_requests(by_count.iter().map(Some));
        if !self.rebalance.by.bytes
            || peak <= self.peak_requests(self.before.iter().map(|row| row.first()))
        {
            return by_count;
        }

        // A rebalance by bytes must not overload a node with requests.
        let by_requests = self.primaries_by_requests(owners, true);
        if self.peak_requests(by_requests.iter().map(Some)) < peak { by_requests } else { by_count }
    }

    fn primaries_by_requests(&self, owners: &Rows, have_owners_changed: bool) -> Vec<Node> {
        let current = self.current_primaries(owners);
        if !have_owners_changed && !self.rebalance.by.requests {
            return current.rows.concat();
        }

        let balanced = self.balanced_primaries(current.clone());
        let is_worthwhile =
            have_owners_changed || balanced.improves_on(&current, self.requests_gain_min());
        if is_worthwhile { balanced.rows.concat() } else { current.rows.concat() }
    }

    /// Returns the busiest node's requests per unit of weight, given each partition's primary.
    fn peak_requests<'n>(&self, primaries: impl Iterator<Item = Option<&'n Node>>) -> u64 {
        let mut loads = vec![0; self.layout.nodes()];
        for (primary, requests) in primaries.zip(&self.requests) {
            if let Some(&node) = primary {
                loads[node] += requests;
            }
        }

        let per_weight = loads
            .iter()
            .zip(&self.layout.weights)
            .map(|(load, weight)| scale(*load, FULL, (*weight).into()));
        per_weight.max().unwrap_or(0)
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
        let requests = half_share(&self.requests);
        let bytes = half_share(&self.bytes) * self.layout.owners_per_partition as u64;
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
                    .filter(|node| self.may_receive[*node])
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

/// Returns an amount for each partition that is neither unknown nor zero.
pub(super) fn sizes(amounts: &Amounts, partitions: usize) -> Vec<u64> {
    amounts.estimates(partitions).into_iter().map(|size| size.max(1)).collect()
}

fn growth(node: &NodeSpec, previous: &RingSnapshot) -> Level {
    let old = previous.topology().get(node.id).filter(|it| it.zone == node.zone);
    old.map_or(Level::MAX, |it| scale(node.weight.get().into(), FULL, it.weight.get().into()))
}

/// Lowers the fullest nodes within the limit on the data, unless even an unlimited plan gains too little.
fn lowered_by<'a>(
    gain_min: Level,
    start: &Packing<'a>,
    filter: Filter<'_>,
    moved_max: u64,
) -> Option<Packing<'a>> {
    let unlimited = lowered(start, filter, u64::MAX, 1);
    if !unlimited.improves_on(start, gain_min) {
        return None;
    }

    Some(if unlimited.moved <= moved_max {
        unlimited
    } else {
        lowered(start, filter, moved_max, BOUNDED_STEPS)
    })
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
