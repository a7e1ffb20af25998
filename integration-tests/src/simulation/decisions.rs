//! Runs the decisions that `kvnode` makes outside the core, on the inputs that it would collect.

use std::collections::BTreeMap;
use std::time::Duration;

use kvcore::GroupId;
use kvcore::cluster::{ClusterCommand, ClusterState, PlanProposal};
use kvcore::decisions::eviction::Eviction;
use kvcore::decisions::readiness::{self, LocalGroup};
use kvcore::decisions::recovery::{Findings, findings};
use kvcore::report::{NodeReport, RaftReport, ReplicaReport, Reports};
use migration::PlanKind;

use super::profile::MILLIS;
use super::world::World;

impl World {
    /// Advances a node's eviction timers and, on group 0's leader, acts on them. Runs without an
    /// operator evict no nodes.
    pub(super) fn check_evictions(&mut self, number: usize) {
        let Some(view) = self.view_of(number) else { return };
        let leads = self.leader(GroupId::CLUSTER) == Some(number);
        let node = &mut self.nodes[number];
        let now = node.clock.local(self.now);
        let Some(timers) = node.process.as_mut().map(|it| &mut it.eviction) else { return };
        timers.observe(&view, Duration::ZERO, now);
        if !leads || self.setup.profile.operator_interval.is_empty() || self.is_healing {
            return;
        }
        let (outdated, eviction) = (timers.outdated_voters(&view, now), timers.decide(&view, now));
        if let Some(without) = outdated {
            self.send_command(number, ClusterCommand::ChooseGroup0 { without });
        }
        if let Eviction::Due(changes) = eviction
            && let Ok(plan) = view.compute_plan(&changes)
        {
            self.counters.automatic_evictions += 1;
            let repair = PlanProposal {
                kind: PlanKind::Repair,
                ..PlanProposal::of(&plan, self.now / MILLIS)
            };
            self.send_command(number, ClusterCommand::Apply(Box::new(repair)));
        }
    }

    /// Returns the findings of a recovery if only the nodes in `responding` respond.
    pub(super) fn findings(&self, view: &ClusterState, responding: &[usize]) -> Findings {
        let reports =
            responding.iter().filter_map(|it| Some((self.nodes[*it].id, self.report_of(*it)?)));
        findings(view, &reports.filter(|(node, _)| !view.is_evicted(*node)).collect())
    }

    /// Returns the reports of all running nodes.
    pub(super) fn reports(&self) -> Reports {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(number, node)| Some((node.id, self.report_of(number)?))).collect()
    }

    fn report_of(&self, number: usize) -> Option<NodeReport> {
        let core = &self.nodes[number].process.as_ref()?.core;
        let view = core.view()?;
        let mut report = NodeReport {
            disk_ok: true,
            epoch: view.epoch(),
            revision: view.revision.get(),
            stats: core.stats(self.nodes[number].clock.local(self.now)),
            ..NodeReport::default()
        };
        for summary in core.summaries() {
            let raft = RaftReport::of(&summary, view.level);
            match summary.group.partition() {
                Some(partition) => report.replicas.push(ReplicaReport {
                    partition,
                    raft,
                    keys: 0,
                    bytes: 0,
                    millireads: 0,
                    milliwrites: 0,
                }),
                None => report.cluster_group = Some(raft),
            }
        }
        Some(report)
    }

    /// Returns whether every ring member would report ready, assuming a healthy network.
    pub(super) fn are_members_ready(&self) -> bool {
        let Some(state) = self.oracle.cluster() else { return false };
        let is_member =
            |number: &usize| state.ring.topology().get(self.nodes[*number].id).is_some();
        (0..self.nodes.len()).filter(is_member).all(|number| {
            let local = |group| {
                let gate = self.nodes[number].process.as_ref()?.gates.get(&group)?;
                Some(LocalGroup::of(self.summary(number, group)?.leader.is_some(), gate, false))
            };
            let local = |group| local(group).unwrap_or(LocalGroup::Missing);
            let node_id = self.nodes[number].id;
            self.view_of(number).is_some_and(|view| {
                readiness::check(&view, node_id, &BTreeMap::new(), local).is_ok()
            })
        })
    }
}
