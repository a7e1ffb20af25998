//! Runs the decisions that `kvnode` makes outside the core, on the inputs that it would collect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvadmin::status::draft::prepare_repair;
use kvadmin::view::View;
use kvcore::GroupId;
use kvcore::cluster::{self, ClusterCommand, ClusterOutcome, ClusterState};
use kvcore::decisions::eviction::{Attempt, Eviction};
use kvcore::decisions::readiness::{self, LocalGroup};
use kvcore::decisions::recovery::{Findings, findings};
use kvcore::report::{NodeReport, RaftReport, ReplicaReport, Reports};

use super::node::EPOCH_MS;
use super::profile::MILLIS;
use super::sizes::{DISK_BYTES, RESERVE_BYTES};
use super::world::World;

impl World {
    /// Advances a node's eviction timers and, on group 0's leader, acts on them.
    pub(super) fn check_evictions(&mut self, number: usize) {
        let Some(view) = self.view_of(number) else { return };
        let leads = self.leader(GroupId::CLUSTER) == Some(number);
        let node = &mut self.nodes[number];
        let now = node.clock.local(self.now);
        let Some(timers) = node.process.as_mut().map(|it| &mut it.eviction) else { return };
        timers.observe(&view, Duration::ZERO, now);

        let evicts = self.setup.has_repairs || !self.setup.profile.operator_interval.is_empty();
        if !leads || !evicts || self.is_healing {
            return;
        }
        let outdated = timers.outdated_voters(&view, now);
        let eviction = timers.decide(&view, now);
        let spares = timers.overdue_spares(&view, now);
        if self.setup.has_rejoins {
            for spare in spares {
                self.send_command(number, ClusterCommand::Forget(spare));
            }
            self.register_missing(number, &view);
            self.rejoin_nodes(number, &view);
        }
        if let Some(without) = outdated {
            self.send_command(number, ClusterCommand::ChooseGroup0 { without, full: [].into() });
        }

        let Eviction::Due(attempts) = eviction else { return };
        for attempt in attempts {
            let Some(command) = self.repair_command(&view, &attempt) else { continue };
            self.counters.automatic_evictions += 1;
            self.counters.repairs_around_small_disks +=
                u64::from(self.nodes.iter().any(|node| node.disk_bytes < DISK_BYTES));
            self.send_command(number, command.clone());

            // A node would wait for this outcome.
            let outcome = cluster::apply(&mut ClusterState::clone(&view), view.revision, command);
            if let ClusterOutcome::Planned(_) = outcome {
                return;
            }
        }
    }

    pub(super) fn repair_command(
        &self,
        view: &ClusterState,
        attempt: &Attempt,
    ) -> Option<ClusterCommand> {
        prepare_repair(&self.admin_view(view), attempt, self.reports(), self.now / MILLIS).ok()
    }

    /// Returns a state as a node's status and plans see it now.
    #[must_use]
    pub fn admin_view(&self, state: &ClusterState) -> View {
        View::at(Arc::new(state.clone()), EPOCH_MS + self.now / MILLIS)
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
        let process = self.nodes[number].process.as_ref()?;
        let core = &process.core;
        let view = core.view()?;
        let mut report = NodeReport {
            disk_ok: true,
            disk_total: self.nodes[number].disk_bytes,
            disk_reserve: RESERVE_BYTES,
            epoch: view.epoch(),
            revision: view.revision.get(),
            stats: core.stats(self.nodes[number].clock.local(self.now)),
            ..NodeReport::default()
        };
        for summary in core.summaries() {
            let raft = RaftReport::of(&summary);
            match summary.group.partition() {
                Some(partition) => report.replicas.push(ReplicaReport {
                    partition,
                    raft,
                    keys: 0,
                    bytes: if summary.applied.get() > 0 {
                        self.partition_bytes(partition)
                    } else {
                        0
                    },
                    millireads: 0,
                    milliwrites: 0,
                }),
                None => report.cluster_group = Some(raft),
            }
        }

        let held_bytes = report.replicas.iter().map(|replica| replica.bytes).sum();
        report.disk_available = self.available_bytes(number, held_bytes);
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
                readiness::check(&view, node_id, &BTreeMap::new(), |_| false, local).is_ok()
            })
        })
    }
}
