//! A local search that lowers the fullest nodes of a [`Packing`], and keeps the counts of units within their band.
//!
//! A node first passes units to nodes that have room for them. If that is not enough, it passes a unit to a node that
//! makes room in the same way; a swap is the shortest such chain. An attempt that misses its level is undone.

use std::cmp::Reverse;

use super::Node;
use super::packing::{FULL, Level, PERCENT, Packing, scale};

/// The length of a chain of nodes that make room, and the units and targets that are tried at each link.
const DEPTH_MAX: u32 = 2;
const BREADTH_MAX: usize = 5;
/// After examining this many moves, the search stops trying chains. Unlike a timeout, this is the same on every machine.
const EFFORT_MAX: usize = 20_000_000;
/// The load that a node may take on to reach its minimum count.
const TOP_UP_MAX: Level = 2 * PERCENT;

/// Decides whether a partition's unit may move from a source to a target.
pub(super) type Filter<'a> = &'a dyn Fn(usize, Node, Node) -> bool;

pub(super) struct Search<'s, 'a> {
    packing: &'s mut Packing<'a>,
    filter: Filter<'s>,
    /// The limit on [`Packing::moved`].
    pub(super) moved_max: u64,
    /// The moves so far, as partition, source and target.
    trail: Vec<(usize, Node, Node)>,
    /// The partitions that nodes are making room for.
    arriving: Vec<usize>,
    effort: usize,
}

impl<'s, 'a> Search<'s, 'a> {
    pub(super) fn new(packing: &'s mut Packing<'a>, filter: Filter<'s>) -> Self {
        Self {
            packing,
            filter,
            moved_max: u64::MAX,
            trail: Vec::new(),
            arriving: Vec::new(),
            effort: 0,
        }
    }

    /// Brings every node as close to `goal` as it can, fullest first.
    pub(super) fn lower_to(&mut self, goal: Level) {
        let mut is_settled = vec![false; self.packing.layout.nodes()];
        // A node that receives a unit is revisited. It is then lower than the unit's source was, so this terminates.
        while let Some(node) = self
            .nodes()
            .filter(|it| !is_settled[*it] && self.excess(*it, goal) > 0)
            .max_by_key(|it| self.packing.level(*it))
        {
            self.trail.clear();
            if !self.relieve(node, goal, DEPTH_MAX) {
                self.relieve_partly(node, goal);
            }
            self.trail.iter().for_each(|(_, _, target)| is_settled[*target] = false);
            is_settled[node] = true;
        }
    }

    /// Finds the lowest level that a node can reach, by bisection.
    fn relieve_partly(&mut self, node: Node, unreachable: Level) {
        let mut low = unreachable;
        let mut high = self.packing.level(node);
        let mut best = Vec::new();
        while high > low + low / 100 {
            let middle = low.midpoint(high);
            if self.relieve(node, middle, DEPTH_MAX) {
                high = middle;
                best = self.trail.clone();
                self.undo(0);
            } else {
                low = middle;
            }
        }
        best.into_iter()
            .for_each(|(partition, source, target)| self.reassign(partition, source, target));
    }

    /// Brings a node down to `level` without taking another node above it, or changes nothing.
    fn relieve(&mut self, node: Node, level: Level, depth: u32) -> bool {
        let start = self.trail.len();
        loop {
            let attempt = self.trail.len();
            self.shed(node, level);
            let excess = self.excess(node, level);
            if excess == 0 {
                return true;
            }
            // The units that are left fit nowhere. Passing one of them on first may let the small units stay.
            let units = &self.packing.units[node];
            let is_free = |unit: &&(u64, usize)| !self.arriving.contains(&unit.1);
            let sufficient = units.range((excess, 0)..).filter(is_free).take(BREADTH_MAX - 1);
            let smaller = units.range(..(excess, 0)).rev().filter(is_free);
            let candidates: Vec<usize> =
                sufficient.chain(smaller).take(BREADTH_MAX).map(|it| it.1).collect();
            self.undo(attempt);
            if depth == 0
                || !candidates.into_iter().any(|it| self.displace(it, node, level, depth - 1))
            {
                self.undo(start);
                return false;
            }
        }
    }

    /// Passes units to nodes that have room: the largest that do not overshoot, and then the smallest that is enough.
    fn shed(&mut self, node: Node, level: Level) {
        let mut rooms: Vec<(u64, Node)> =
            self.neighbors(node).map(|it| (self.room(it, level), it)).collect();
        rooms.sort_unstable();
        let units = Vec::from_iter(self.packing.units[node].iter().copied());
        self.effort += rooms.len() + units.len();
        let descending = units.iter().rev().map(|it| (it, false));
        for (&(size, partition), may_overshoot) in
            descending.chain(units.iter().map(|it| (it, true)))
        {
            let excess = self.excess(node, level);
            if excess == 0 {
                return;
            }
            if size > excess && !may_overshoot {
                continue;
            }
            let roomy = rooms.partition_point(|it| it.0 < size)..rooms.len();
            self.effort += roomy.len();
            if let Some(index) = roomy.rev().find(|it| self.may_move(partition, node, rooms[*it].1))
            {
                self.reassign(partition, node, rooms[index].1);
                rooms[index].0 = self.room(rooms[index].1, level);
                rooms.sort_unstable();
            }
        }
    }

    /// Passes a unit to a node that has to make room for it, or changes nothing.
    fn displace(&mut self, partition: usize, source: Node, level: Level, depth: u32) -> bool {
        if self.effort > EFFORT_MAX {
            return false;
        }

        let packing = &*self.packing;
        let size = packing.sizes[partition];
        let load = packing.load[source];
        let start = self.trail.len();

        let is_eligible = |it: &Node| {
            self.may_move(partition, source, *it) && size <= packing.load_at(*it, level)
        };
        let mut targets: Vec<Node> = self.neighbors(source).filter(is_eligible).collect();
        targets.sort_by_cached_key(|it| {
            let largest = packing.units[*it].last().map_or(0, |unit| unit.0);
            let limit = packing.load_at(*it, level);
            (largest + size > limit, (packing.load[*it] + size).saturating_sub(limit))
        });

        self.arriving.push(partition);
        let mut is_done = false;
        for target in targets.into_iter().take(BREADTH_MAX) {
            self.reassign(partition, source, target);
            self.return_smallest(target, source);
            is_done = self.relieve(target, level, depth) && self.packing.load[source] < load;
            if is_done {
                break;
            }
            self.undo(start);
        }
        self.arriving.pop();
        is_done
    }

    /// Completes a swap with a node that has too many units. The `target` may have no room, but has just lost a larger unit.
    fn return_smallest(&mut self, node: Node, target: Node) {
        let mut units = self.packing.units[node].iter();
        if self.packing.count(node) > self.packing.count_max(node)
            && let Some(&(_, partition)) = units.find(|it| self.may_move(it.1, node, target))
        {
            self.reassign(partition, node, target);
        }
    }

    /// Gives a node units from the fullest nodes, sized so that it reaches its quota and its share together.
    /// Returns whether it has taken a unit; call it until it has not.
    pub(super) fn fill(&mut self, target: Node, sources: &mut Vec<Node>) -> bool {
        let packing = &*self.packing;
        let missing = packing.quota[target].saturating_sub(packing.count(target)) as u64;
        let room = packing.share[target].saturating_sub(packing.load[target]);
        let Some(size) = room.checked_div(missing) else { return false };
        sources.retain(|it| {
            packing.are_connected(*it, target) && packing.count(*it) > packing.count_min(*it)
        });
        sources.sort_by_cached_key(|it| scale(packing.load[*it], FULL, packing.share[*it]));
        while let Some(&source) = sources.last() {
            // Units of equal size are taken in a scattered order.
            let start = (
                size.max(1),
                self.packing.layout.tie_break(target, packing.count(target)) as u32 as usize
                    % packing.sizes.len(),
            );
            let units = &packing.units[source];
            let mut nearest = units
                .range(..start)
                .rev()
                .chain(units.range(start..).take_while(|it| it.0 <= room));
            if let Some(&(_, partition)) = nearest.find(|it| self.may_move(it.1, source, target)) {
                self.reassign(partition, source, target);
                return true;
            }
            sources.pop();
        }
        false
    }

    /// Moves the smallest units from nodes that have too many, and to nodes that have too few.
    pub(super) fn restore_counts(&mut self) {
        for source in self.nodes() {
            for (_, partition) in self.packing.units[source].clone() {
                if self.packing.count(source) <= self.packing.count_max(source) {
                    break;
                }
                let targets = self
                    .neighbors(source)
                    .filter(|it| self.has_slot(*it) && self.may_move(partition, source, *it));
                if let Some(target) = targets.min_by_key(|it| self.packing.level(*it)) {
                    self.reassign(partition, source, target);
                }
            }
        }
        for target in self.nodes() {
            if self.packing.count(target) < self.packing.count_min(target) {
                self.top_up(target);
            }
        }
    }

    fn top_up(&mut self, target: Node) {
        let load_max =
            self.packing.load_at(target, self.packing.level(target).max(FULL) + TOP_UP_MAX);
        let mut partitions = Vec::from_iter(0..self.packing.sizes.len());
        partitions.sort_by_key(|it| self.packing.sizes[*it] + self.packing.cost(*it, target));
        for partition in partitions {
            let packing = &*self.packing;
            if packing.count(target) >= packing.count_min(target) {
                return;
            }
            let can_give = |it: &Node| {
                packing.count(*it) > packing.count_min(*it) && self.may_move(partition, *it, target)
            };
            let source = packing.rows[partition]
                .iter()
                .copied()
                .filter(can_give)
                .min_by_key(|it| Reverse(packing.cost(partition, *it)));
            if let Some(source) =
                source.filter(|_| packing.load[target] + packing.sizes[partition] <= load_max)
            {
                self.reassign(partition, source, target);
            }
        }
    }

    /// Cancels the moves whose source has room for its unit after all.
    pub(super) fn cancel_needless_moves(&mut self, level: Level) {
        for partition in self.packing.largest_first() {
            for &origin in &self.packing.before[partition] {
                let packing = &*self.packing;
                let is_new = |it: &Node| {
                    packing.cost(partition, *it) > 0 && self.may_move(partition, *it, origin)
                };
                let holder = packing.rows[partition].iter().copied().find(is_new);
                if let Some(holder) =
                    holder.filter(|_| packing.sizes[partition] <= self.room(origin, level))
                {
                    self.reassign(partition, holder, origin);
                }
            }
        }
    }

    /// Returns the load that a node must shed, which is at least 1 if it has too many units.
    fn excess(&self, node: Node, level: Level) -> u64 {
        let has_too_many =
            !self.arriving.is_empty() && self.packing.count(node) > self.packing.count_max(node);
        self.packing.load[node]
            .saturating_sub(self.packing.load_at(node, level))
            .max(has_too_many.into())
    }

    fn room(&self, node: Node, level: Level) -> u64 {
        if self.has_slot(node) {
            self.packing.load_at(node, level).saturating_sub(self.packing.load[node])
        } else {
            0
        }
    }

    fn has_slot(&self, node: Node) -> bool {
        self.packing.count(node) < self.packing.count_max(node)
    }

    fn may_move(&self, partition: usize, source: Node, target: Node) -> bool {
        let packing = &*self.packing;
        packing.may_move(partition, source, target)
            && packing.rows[partition].contains(&source)
            && !self.arriving.contains(&partition)
            && (self.filter)(partition, source, target)
            && packing.moved + packing.cost(partition, target) - packing.cost(partition, source)
                <= self.moved_max
    }

    fn nodes(&self) -> std::ops::Range<Node> {
        0..self.packing.layout.nodes()
    }

    fn neighbors(&self, node: Node) -> impl Iterator<Item = Node> {
        self.nodes().filter(move |it| self.packing.are_connected(node, *it))
    }

    fn reassign(&mut self, partition: usize, source: Node, target: Node) {
        /// A move and its reversal take about as long as examining this many moves.
        const MOVE_EFFORT: usize = 40;
        self.effort += MOVE_EFFORT;
        self.packing.reassign(partition, source, target);
        self.trail.push((partition, source, target));
    }

    fn undo(&mut self, length: usize) {
        for (partition, source, target) in self.trail.drain(length..).rev() {
            self.packing.reassign(partition, target, source);
        }
    }
}
