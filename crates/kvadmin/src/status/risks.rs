//! Describes the effect of failures during a plan. Every sentence is computed from the replicas
//! that respond, and the simulator injects the failures that the sentences call harmless.

use kvcore::decisions::survey::{PlanImpact, Survey};
use kvcore::report::Reports;
use placement::{Availability, NodeId, RingPlan};

use super::draft::Prepared;
use super::health_summary::is_displaced;
use super::plans::name_of;
use super::words::{all_of, any_of, count, sorted};
use crate::view::View;

/// Fault tolerance before, during and after a plan.
pub(super) struct Risks<'a> {
    view: &'a View,
    plan: &'a RingPlan,
    reports: &'a Reports,
    pub outlook: PlanImpact,
    membership: Availability,
}

impl<'a> Risks<'a> {
    pub fn new(view: &'a View, Prepared { plan, reports, .. }: &'a Prepared) -> Self {
        let survey =
            Survey { state: &view.state, reports, is_live: |node| is_live(plan, reports, node) };
        Self {
            view,
            plan,
            reports,
            outlook: survey.plan_impact(&plan.target),
            membership: survey.cluster_group(),
        }
    }

    pub fn sentences(&self) -> Vec<String> {
        [
            self.failures(),
            Vec::from_iter(self.lost_disks()),
            self.missing_nodes(),
            self.sick_nodes(),
            self.targets(),
            self.two_failures(),
        ]
        .concat()
    }

    /// Unlike the other sentences, this describes the rings with all their nodes up.
    fn two_failures(&self) -> Vec<String> {
        let percent = |(fatal, all): (usize, usize)| (all > 0).then(|| (100 * fatal).div_ceil(all));
        let before = percent(self.view.ring.fatal_pairs())
            .map(|it| format!(" (current ring: {it}%)"))
            .unwrap_or_default();
        let after = percent(self.plan.target.fatal_pairs());
        Vec::from_iter(after.map(|it| {
            format!("in the new ring, {it}% of two-node failures would stop a partition{before}")
        }))
    }

    pub fn is_lowered(&self) -> bool {
        self.plan.redundancy_after.replication_factor
            < self.plan.redundancy_before.replication_factor
    }

    /// Below three replicas, a node that is lost costs much more than a node that is down.
    fn lost_disks(&self) -> Option<String> {
        let if_lost = match self.plan.target.owners_per_partition() {
            1 => "their data is lost too, and only a backup restores it",
            2 => "they stay unavailable until you run `kvctl recover`",
            _ => return None,
        };

        self.is_lowered().then(|| format!(
            "afterwards, a node's partitions are unavailable while it is down; if its disk is lost, {if_lost}"
        ))
    }

    /// Describes the nodes that the plan waits for, and what to do about those that cannot return.
    fn awaited(&self, nodes: Vec<NodeId>) -> Vec<String> {
        let is_lost = |node: &NodeId| {
            self.view.state.successor(*node).is_some() || is_displaced(self.reports, *node)
        };
        let (lost, down): (Vec<NodeId>, Vec<NodeId>) = nodes.into_iter().partition(is_lost);

        let mut risks = Vec::new();
        if !down.is_empty() {
            let advice = if self.is_lowered() {
                "; if a node is lost, run `kvctl plan clear`, and remove or replace it first"
            } else {
                ""
            };
            risks.push(format!(
                "the plan has to wait for {} (currently down){advice}",
                all_of(self.names(down))
            ));
        }
        if !lost.is_empty() {
            risks.push(format!(
                "the plan has to wait for {} (lost), so remove or replace that first",
                all_of(self.names(lost))
            ));
        }
        risks
    }

    fn sick_nodes(&self) -> Vec<String> {
        let sentence = |node: NodeId| {
            let sickness = self.reports.get(&node)?.sickness?;
            Some(format!("the plan may have to wait for {}: {sickness}", name_of(self.view, node)))
        };
        self.plan.target.snapshot().nodes().iter().filter_map(|it| sentence(it.id)).collect()
    }

    fn failures(&self) -> Vec<String> {
        let PlanImpact { before, during, .. } = &self.outlook;
        let unavailable = before.availability.without_leader;
        let mut risks = Vec::new();
        if unavailable > 0 {
            risks.push(format!(
                "already unavailable: {}; no plan can copy a partition until its majority is back",
                count(unavailable, "partition")
            ));
        }
        match during.stopped_by_node.values().max() {
            Some(most) => risks.push(format!(
                "if {} fails during the plan, up to {most} partitions are unavailable until it returns",
                any_of(self.names(during.stopped_by_node.keys().copied()))
            )),
            None if during.without_leader == 0 && unavailable == 0 => {
                risks.push("clients are unaffected if any one node fails during the plan".to_owned());
            }
            None => {}
        }
        if !during.stopped_by_zone.is_empty() {
            let zones = any_of(during.stopped_by_zone.keys());
            risks.push(format!(
                "if zone {zones} fails during the plan, some partitions become unavailable"
            ));
        }
        risks
    }

    fn missing_nodes(&self) -> Vec<String> {
        let mut risks = Vec::new();
        let losers =
            self.plan.nodes.iter().filter(|it| it.copies_lost > 0 && !self.plan.flows.is_empty());
        let sources = self.names(losers.map(|it| it.node).filter(|it| !self.is_live(*it)));
        if !sources.is_empty() {
            let names = all_of(sources);
            risks.push(format!(
                "replicas that move from {names} (down) are copied from other nodes"
            ));
            if self.plan.changes.iter().all(|change| change.lost().is_none()) {
                risks.push(format!("a rollback is possible only if {names} can be restarted"));
            }
        }

        // The new ring is published only when every owner of each moved partition is up and
        // current.
        let mut down = Vec::new();
        let mut set_aside = Vec::new();
        for mv in self
            .plan
            .diff
            .partitions
            .iter()
            .filter(|it| !it.gained.is_empty() || !it.lost.is_empty())
        {
            let is_compared = |node: &NodeId| {
                self.is_lowered() && self.plan.changes.iter().all(|it| it.lost() != Some(*node))
            };
            for node in self
                .plan
                .target
                .owner_ids(mv.partition)
                .chain(mv.lost.iter().copied().filter(is_compared))
            {
                let replicas = self.reports.get(&node).map_or(&[][..], |report| &report.replicas);
                let index = replicas.binary_search_by_key(&mv.partition, |it| it.partition);
                if !self.is_live(node) {
                    down.push(node);
                } else if index.is_ok_and(|index| replicas[index].raft.is_set_aside) {
                    set_aside.push(node);
                }
            }
        }

        risks.extend(self.awaited(down));
        if !set_aside.is_empty() {
            risks.push(format!(
                "the plan has to wait until the replicas that are set aside on {} are repaired: see `kvctl status`",
                all_of(self.names(set_aside))
            ));
        }
        risks
    }

    /// Names the targets whose failure would only stall the plan. Other targets also hold replicas
    /// that partitions need for a majority.
    fn targets(&self) -> Vec<String> {
        let PlanImpact { before, during, .. } = &self.outlook;
        let targets = self.plan.nodes.iter().filter(|it| it.copies_gained > 0).map(|it| it.node);
        let harmless: Vec<NodeId> = targets
            .filter(|it| self.is_live(*it) && !during.stopped_by_node.contains_key(it))
            .collect();
        if harmless.is_empty() || before.availability.without_leader > 0 {
            return Vec::new();
        }
        let can_cancel =
            harmless.iter().all(|it| !self.membership.stopped_by_node.contains_key(it));
        vec![format!(
            "if {} fails before it takes over, the plan stalls, but clients are unaffected{}",
            any_of(self.names(harmless)),
            if can_cancel { "; you can then run `kvctl migrate cancel`" } else { "" }
        )]
    }

    fn is_live(&self, node: NodeId) -> bool {
        is_live(self.plan, self.reports, node)
    }

    fn names(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        sorted(nodes.into_iter().map(|node| name_of(self.view, node)))
    }
}

fn is_live(plan: &RingPlan, reports: &Reports, node: NodeId) -> bool {
    reports.contains_key(&node) && plan.changes.iter().all(|it| it.lost() != Some(node))
}
