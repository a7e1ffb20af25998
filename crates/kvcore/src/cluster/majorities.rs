//! Finds the partitions that have no majority, using only group 0's records and node health.
//!
//! Only a partition's own replicas know its exact configuration, and without a majority it has no
//! leader to report it.

use std::collections::{BTreeMap, BTreeSet};

use migration::{Member, Move, PlanId, Step};
use placement::{NodeId, PartitionId};

use super::state::{ClusterState, Health};
use crate::level::Level;

/// A partition's moves whose swap is not recorded as complete, each with its plan, oldest first.
type Swaps<'a> = Vec<(PlanId, &'a Move)>;

impl ClusterState {
    /// Returns whether a node is down, or is not in the directory.
    #[must_use]
    pub fn is_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|record| record.health == Health::Down)
    }

    /// Returns a partition's voters: its owners, or the previous owners until the swap is recorded.
    #[must_use]
    pub fn voters(&self, partition: PartitionId) -> Vec<Member> {
        let swaps = self.open_moves().filter(|mv| mv.partition == partition);
        self.voters_before(partition, swaps.filter(|mv| is_swapping(mv)).collect())
    }

    /// Returns a partition's voters before these swaps.
    fn voters_before(&self, partition: PartitionId, mut swaps: Vec<&Move>) -> Vec<Member> {
        if self.level >= Level::OVERLAPPING_PLANS {
            // Undo the latest plan first. Below feature level 4, the oldest plan is undone first.
            swaps.reverse();
        }
        let mut voters = self.replicas_of(partition).to_vec();
        for mv in swaps {
            voters.retain(|voter| Some(*voter) != mv.gain);
            voters.extend(mv.lose.filter(|lose| !voters.contains(lose)));
        }
        voters
    }

    /// Returns the partitions that have lost their majority, each with its voters.
    #[must_use]
    pub fn without_majority(&self) -> BTreeMap<PartitionId, Vec<Member>> {
        if !self.nodes.keys().any(|node| self.is_down(*node)) {
            return BTreeMap::new();
        }
        self.all_voters().filter(|(_, voters)| !self.is_majority_up(voters)).collect()
    }

    /// Returns the voters of each partition.
    pub(crate) fn all_voters(&self) -> impl Iterator<Item = (PartitionId, Vec<Member>)> {
        let mut swaps: BTreeMap<PartitionId, Vec<&Move>> = BTreeMap::new();
        for mv in self.open_moves().filter(|mv| is_swapping(mv)) {
            swaps.entry(mv.partition).or_default().push(mv);
        }
        self.ring.partition_bits().partitions().map(move |partition| {
            (partition, self.voters_before(partition, swaps.remove(&partition).unwrap_or_default()))
        })
    }

    /// Returns all possible voters of a partition that may have lost its majority, or `None` if it
    /// has a majority.
    ///
    /// During a swap, the partition may also need a majority of the new voters, and only its
    /// replicas know whether the swap has begun. Below feature level 4, only the old voters count.
    pub(crate) fn required_voters(&self, partition: PartitionId) -> Option<Vec<Member>> {
        let swaps = self.swaps().filter(|(_, mv)| mv.partition == partition);
        self.required_voters_during(partition, swaps.collect())
    }

    fn required_voters_during(
        &self,
        partition: PartitionId,
        swaps: Swaps<'_>,
    ) -> Option<Vec<Member>> {
        let before = |first: usize| {
            self.voters_before(partition, swaps[first..].iter().map(|(_, mv)| *mv).collect())
        };
        let mut possible = vec![before(0)];
        if self.level >= Level::OVERLAPPING_PLAN_RECOVERY {
            // A repair may be published while the previous plan is still swapping, so that plan's
            // owners may also be the voters.
            let begins_plan = |first: &usize| swaps[*first].0 != swaps[first - 1].0;
            possible.extend((1..swaps.len()).filter(begins_plan).map(before));
        }
        if self.level >= Level::OVERLAPPING_PLANS {
            possible.push(self.replicas_of(partition).to_vec());
        }
        if possible.iter().all(|voters| self.is_majority_up(voters)) {
            return None;
        }
        let mut seen = BTreeSet::new();
        Some(possible.into_iter().flatten().filter(|voter| seen.insert(*voter)).collect())
    }

    fn swaps(&self) -> impl Iterator<Item = (PlanId, &Move)> {
        let moves = self.plans.iter().flat_map(|plan| plan.moves.iter().map(|it| (plan.id, it)));
        moves.filter(|(_, mv)| is_swapping(mv))
    }

    /// Returns the nodes whose return would help partitions that have lost their majority. Empty
    /// below feature level 2.
    #[must_use]
    pub fn awaited_nodes(&self) -> BTreeSet<NodeId> {
        if self.level < Level::REPAIRS {
            return BTreeSet::new();
        }
        let mut voters: Vec<Member> = self.without_majority().into_values().flatten().collect();
        if self.level >= Level::OVERLAPPING_PLAN_RECOVERY {
            // A swap may have begun or finished without being recorded.
            let mut swaps: BTreeMap<PartitionId, Swaps<'_>> = BTreeMap::new();
            for (plan, mv) in self.swaps() {
                swaps.entry(mv.partition).or_default().push((plan, mv));
            }
            for (partition, swaps) in swaps {
                voters.extend(self.required_voters_during(partition, swaps).unwrap_or_default());
            }
        }
        let may_return = |node: &NodeId| self.is_down(*node) && !self.is_evicted(*node);
        voters.iter().map(|member| member.node).filter(may_return).collect()
    }

    fn is_majority_up(&self, voters: &[Member]) -> bool {
        voters.iter().filter(|member| !self.is_down(member.node)).count() > voters.len() / 2
    }
}

fn is_swapping(mv: &Move) -> bool {
    mv.stage.step() == Some(Step::Swapping)
}
