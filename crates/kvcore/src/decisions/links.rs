//! Finds broken links between live nodes, and the further failures that would turn them into
//! outages.
//!
//! A cut is a pair of live nodes without a direct connection.

use std::collections::{BTreeMap, BTreeSet};

use placement::NodeId;

use crate::cluster::ClusterState;
use crate::report::Reports;

/// The broken links between the nodes that have reported.
#[derive(Debug)]
pub struct Links<'a> {
    reports: &'a Reports,
    /// For each cut, lower node ID first, the nodes that can relay for it. The list is empty if no
    /// relay works.
    cuts: BTreeMap<(NodeId, NodeId), Vec<NodeId>>,
}

impl<'a> Links<'a> {
    /// Combines the connection reports of all nodes.
    #[must_use]
    pub fn of(reports: &'a Reports) -> Self {
        let mut is_relayed: BTreeMap<(NodeId, NodeId), bool> = BTreeMap::new();
        for (node, report) in reports {
            let peers = report.relayed.keys().chain(report.unreachable.keys());
            for peer in peers.filter(|peer| reports.contains_key(peer)) {
                *is_relayed.entry(pair(*node, *peer)).or_insert(true) &=
                    report.relayed.contains_key(peer);
            }
        }
        let is_direct = |one, other| one != other && !is_relayed.contains_key(&pair(one, other));
        let relays = |(one, other)| {
            reports.keys().copied().filter(move |it| is_direct(*it, one) && is_direct(*it, other))
        };
        let cuts = is_relayed
            .iter()
            .map(|(ends, works)| (*ends, relays(*ends).filter(|_| *works).collect()));
        Self { reports, cuts: cuts.collect() }
    }

    /// Returns the pairs of nodes without a direct connection.
    pub fn cuts(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.cuts.keys().copied()
    }

    /// Returns the live voters and the quorum size of each partition in which two live voters have
    /// no direct connection.
    #[must_use]
    pub fn affected(&self, state: &ClusterState) -> Vec<(Vec<NodeId>, usize)> {
        if self.cuts.is_empty() {
            return Vec::new();
        }
        let partitions = state.all_voters().map(|(_, voters)| {
            let up = voters.iter().map(|it| it.node).filter(|it| self.reports.contains_key(it));
            (up.collect::<Vec<_>>(), voters.len() / 2 + 1)
        });
        let has_cut = |up: &[NodeId]| {
            up.iter().any(|one| up.iter().any(|other| self.cuts.contains_key(&(*one, *other))))
        };
        partitions.filter(|(up, _)| has_cut(up)).collect()
    }

    /// Returns how many of the [affected](Self::affected) partitions would become unavailable if
    /// the `is_lost` nodes failed.
    #[must_use]
    pub fn stopped(
        &self,
        affected: &[(Vec<NodeId>, usize)],
        is_lost: impl Fn(NodeId) -> bool,
    ) -> u32 {
        let stops = |(up, majority): &&(Vec<NodeId>, usize)| {
            self.can_elect(up, *majority, |_| false) && !self.can_elect(up, *majority, &is_lost)
        };
        u32::try_from(affected.iter().filter(stops).count()).unwrap_or(u32::MAX)
    }

    /// Returns the nodes whose loss may stop affected partitions: their voters, and relays that
    /// have no alternative.
    #[must_use]
    pub fn critical(&self, affected: &[(Vec<NodeId>, usize)]) -> BTreeSet<NodeId> {
        let sole_relays = self.cuts.values().filter(|relays| relays.len() == 1);
        affected.iter().map(|(up, _)| up).chain(sole_relays).flatten().copied().collect()
    }

    /// Returns whether some remaining voter can reach a majority.
    fn can_elect(&self, up: &[NodeId], majority: usize, is_lost: impl Fn(NodeId) -> bool) -> bool {
        let remaining = || up.iter().copied().filter(|node| !is_lost(*node));
        let reaches = |one, other| {
            self.cuts
                .get(&pair(one, other))
                .is_none_or(|relays| relays.iter().any(|it| !is_lost(*it)))
        };
        remaining()
            .any(|leader| remaining().filter(|voter| reaches(leader, *voter)).count() >= majority)
    }
}

/// Returns another node that still receives heartbeats from `node`, which is marked as down. In
/// that case `node` is only cut off from group 0's leader, and must not be evicted.
#[must_use]
pub fn witness(reports: &Reports, node: NodeId) -> Option<NodeId> {
    let has_heartbeats = |(other, report): (&NodeId, &crate::report::NodeReport)| {
        (*other != node && report.stats.down_but_reachable.contains(&node)).then_some(*other)
    };
    reports.iter().find_map(has_heartbeats)
}

fn pair(one: NodeId, other: NodeId) -> (NodeId, NodeId) {
    (one.min(other), one.max(other))
}
