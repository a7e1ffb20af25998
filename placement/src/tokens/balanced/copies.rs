//! Assigns the replicas of each partition to nodes.

use super::economy::{Movable, economize};
use super::layout::Layout;
use super::level::{Fill, Units, level};
use super::{Node, Rows};

/// Returns the assignment closest to `before` that satisfies the layout. The order within a row is arbitrary.
pub(super) fn assign(layout: &Layout, before: &Rows) -> Rows {
    let mut copies = Copies::new(layout, before);
    for partition in 0..layout.partitions {
        copies.drop_excess(partition);
    }
    for partition in 0..layout.partitions {
        copies.add_missing(partition);
    }
    // The replicas added above have no data yet, so reassigning them is free.
    copies.may_hand_on(|node, partition| !before[partition].contains(&node));
    level(&mut copies);
    copies.may_hand_on(|_, _| true);
    copies.order();
    level(&mut copies);
    economize(&mut copies);
    copies.rows
}

struct Copies<'a> {
    layout: &'a Layout,
    before: &'a Rows,
    rows: Rows,
    /// Replicas per node.
    held: Vec<usize>,
    held_before: Vec<usize>,
    /// The partitions that each node may give away. Reassigned partitions are not removed from the list.
    partitions_of: Vec<Vec<usize>>,
}

impl<'a> Copies<'a> {
    fn new(layout: &'a Layout, before: &'a Rows) -> Self {
        let mut held = vec![0; layout.nodes()];
        for node in before.iter().flatten() {
            held[*node] += 1;
        }
        let partitions_of = vec![Vec::new(); layout.nodes()];
        Self {
            layout,
            before,
            rows: before.clone(),
            held_before: held.clone(),
            held,
            partitions_of,
        }
    }

    fn in_zone(&self, partition: usize, zone: usize) -> usize {
        self.rows[partition].iter().filter(|node| self.layout.zone_of[**node] == zone).count()
    }

    fn has_extra(&self, partition: usize, zone: usize) -> bool {
        self.in_zone(partition, zone) > self.layout.base[zone]
    }

    /// Returns a node's fill level with a per-partition tie-break, so equally full nodes sort differently for each partition.
    fn fill(&self, node: Node, partition: usize) -> (Fill, u64) {
        let jitter = self.layout.tie_break(node, partition);
        (Fill::new(self.held[node], self.layout.quota[node], jitter), jitter)
    }

    /// Drops the replicas that the layout does not allow: a zone holds too many, or too many zones hold one more than their base. The fullest nodes lose their replicas first.
    fn drop_excess(&mut self, partition: usize) {
        let layout = self.layout;
        for zone in 0..layout.base.len() {
            let most = layout.base[zone] + usize::from(layout.may_have_extra[zone]);
            while self.in_zone(partition, zone) > most {
                self.drop_fullest(partition, |node| layout.zone_of[node] == zone);
            }
        }
        loop {
            let zones = 0..layout.base.len();
            let extra: Vec<bool> = zones.map(|zone| self.has_extra(partition, zone)).collect();
            let count = extra.iter().filter(|has| **has).count();
            if count <= layout.extras_per_partition {
                return;
            }
            self.drop_fullest(partition, |node| extra[layout.zone_of[node]]);
        }
    }

    fn drop_fullest(&mut self, partition: usize, may_give: impl Fn(Node) -> bool) {
        let fullest = (0..self.rows[partition].len())
            .filter(|place| may_give(self.rows[partition][*place]))
            .max_by_key(|place| self.fill(self.rows[partition][*place], partition));
        let place = fullest.expect("called only when there is an excess replica");
        let node = self.rows[partition].remove(place);
        self.held[node] -= 1;
    }

    /// Adds replicas on the emptiest nodes until the partition has all its owners.
    fn add_missing(&mut self, partition: usize) {
        let layout = self.layout;
        for zone in 0..layout.base.len() {
            while self.in_zone(partition, zone) < layout.base[zone] {
                self.add_emptiest(partition, |_, node| layout.zone_of[node] == zone);
            }
        }
        while self.rows[partition].len() < layout.owners_per_partition {
            self.add_emptiest(partition, |copies, node| {
                let zone = layout.zone_of[node];
                layout.may_have_extra[zone] && !copies.has_extra(partition, zone)
            });
        }
    }

    fn add_emptiest(&mut self, partition: usize, may_take: impl Fn(&Self, Node) -> bool) {
        let emptiest = (0..self.layout.nodes())
            .filter(|&node| may_take(self, node) && !self.rows[partition].contains(&node))
            .min_by_key(|&node| self.fill(node, partition));
        let node = emptiest.expect("the layout needs no more replicas than there are nodes");
        self.rows[partition].push(node);
        self.held[node] += 1;
    }

    fn may_hand_on(&mut self, may: impl Fn(Node, usize) -> bool) {
        self.partitions_of.iter_mut().for_each(Vec::clear);
        for (partition, row) in self.rows.iter().enumerate() {
            for &node in row.iter().filter(|node| may(**node, partition)) {
                self.partitions_of[node].push(partition);
            }
        }
        for (node, partitions) in self.partitions_of.iter_mut().enumerate() {
            partitions.sort_unstable_by_key(|&p| (self.layout.tie_break(node, p), p));
        }
    }

    /// Orders each node's partitions for reassignment. A node first gives away replicas that it has not received yet, then as many of its primaries as it has in excess, and then the rest. This keeps moves low, and balances the primaries without further changes.
    fn order(&mut self) {
        let before = self.before;
        let surplus = self.primary_surplus();
        for (node, partitions) in self.partitions_of.iter_mut().enumerate() {
            let (old, new): (Vec<usize>, Vec<usize>) =
                partitions.iter().partition(|&&p| before[p].contains(&node));
            let (primary, replica): (Vec<usize>, Vec<usize>) =
                old.iter().partition(|&&p| before[p].first() == Some(&node));
            let (first, last) = primary.split_at(surplus[node].min(primary.len()));
            *partitions = [last, &replica, first, &new].concat();
        }
    }

    fn primary_surplus(&self) -> Vec<usize> {
        let mut held = vec![0; self.layout.nodes()];
        for primary in self.before.iter().filter_map(|row| row.first()) {
            held[*primary] += 1;
        }
        let quotas = self.layout.primary_quotas(&self.layout.quota, &held);
        held.iter().zip(quotas).map(|(held, quota)| held.saturating_sub(quota)).collect()
    }
}

impl Units for Copies<'_> {
    fn nodes(&self) -> usize {
        self.layout.nodes()
    }

    fn held(&self, node: Node) -> usize {
        self.held[node]
    }

    fn partitions_of(&self, node: Node) -> &[usize] {
        &self.partitions_of[node]
    }

    fn quota(&self, node: Node) -> usize {
        self.layout.quota[node]
    }

    /// A replica may move to another node in its zone. It may move to another zone only if its own zone holds an extra replica beyond its base and the other zone does not.
    fn takers(&self, partition: usize, holder: Node, among: &[Node], takers: &mut Vec<Node>) {
        let (layout, row) = (self.layout, &self.rows[partition]);
        if !row.contains(&holder) {
            return;
        }
        let zones_of_row = row.iter().map(|node| layout.zone_of[*node]);
        let with_extra: Vec<usize> =
            zones_of_row.filter(|zone| self.has_extra(partition, *zone)).collect();
        let from = layout.zone_of[holder];
        let may_leave = with_extra.contains(&from);
        let may_enter = |zone: usize| {
            zone == from
                || (may_leave && layout.may_have_extra[zone] && !with_extra.contains(&zone))
        };
        let may_take = |node: &Node| may_enter(layout.zone_of[*node]) && !row.contains(node);
        takers.extend(among.iter().copied().filter(may_take));
    }

    fn are_close(&self, holder: Node, taker: Node) -> bool {
        self.layout.zone_of[holder] == self.layout.zone_of[taker]
    }

    fn hand_on(&mut self, partition: usize, holder: Node, taker: Node) {
        let place = self.rows[partition].iter().position(|node| *node == holder);
        self.rows[partition][place.expect("the source owns the partition")] = taker;
        self.partitions_of[taker].push(partition);
        self.held[holder] -= 1;
        self.held[taker] += 1;
    }
}

impl Movable for Copies<'_> {
    fn held_before(&self, node: Node) -> usize {
        self.held_before[node]
    }

    fn moves(&self) -> usize {
        let moved = |(row, before): (&Vec<Node>, &Vec<Node>)| {
            row.iter().filter(|node| !before.contains(node)).count()
        };
        self.rows.iter().zip(self.before).map(moved).sum()
    }

    fn moves_added(&self, partition: usize, holder: Node, taker: Node) -> i8 {
        let before = &self.before[partition];
        i8::from(before.contains(&holder)) - i8::from(before.contains(&taker))
    }
}
