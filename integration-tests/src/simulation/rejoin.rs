//! Runs the decisions of nodes that rejoin automatically.

use kvcore::GroupId;
use kvcore::cluster::{ClusterCommand, ClusterState, PlanProposal};
use kvcore::decisions::rejoin::{self, Disposal, RejoinStep};
use kvcore::report::{Downtime, Reports};

use super::profile::MILLIS;
use super::world::World;

impl World {
    /// Lets each node take its next step, from its own view. `leader` leads group 0, and has the view `current`.
    pub(super) fn rejoin_nodes(&mut self, leader: usize, current: &ClusterState) {
        for number in (0..self.nodes.len()).filter(|number| *number != leader) {
            let Some(view) = self.view_of(number) else { continue };
            let node = self.nodes[number].id;

            // An evicted node gets no more views, and fetches them instead.
            if current.is_evicted(node) {
                self.discard_if_safe(number, current);
            } else if let Some(step) = rejoin::next_step(&view, node)
                && let Some(command) = self.rejoin_command(&view, step)
            {
                self.send_command(leader, command);
            }
        }
    }

    fn rejoin_command(&mut self, view: &ClusterState, step: RejoinStep) -> Option<ClusterCommand> {
        let at_ms = self.now / MILLIS;
        match step {
            RejoinStep::Replace(attempt) => {
                self.counters.automatic_replacements += 1;
                self.repair_command(view, &attempt)
            }
            RejoinStep::Join(change) => {
                self.counters.automatic_joins += 1;
                let proposal = PlanProposal::of(&view.compute_plan(&[change]).ok()?, at_ms);
                Some(ClusterCommand::Apply(Box::new(PlanProposal { is_direct: true, ..proposal })))
            }
            RejoinStep::Cancel(plan) => Some(ClusterCommand::Cancel { plan, at_ms }),
        }
    }

    fn add_downtimes(&self, view: &ClusterState, reports: &mut Reports) {
        for node in &self.nodes {
            let (Some(process), Some(report)) = (&node.process, reports.get_mut(&node.id)) else {
                continue;
            };

            for peer in view.nodes.keys() {
                let Some(since) = process.eviction.unplanned_since(*peer) else { continue };
                let downtime_ms = node.clock.local(self.now).since(since).as_millis() as u64;
                let since_ms = (self.now / MILLIS).saturating_sub(downtime_ms);
                let downtime = Downtime { since_ms, unplanned_since_ms: Some(since_ms) };
                report.downtimes.insert(*peer, downtime);
            }
        }
    }

    fn discard_if_safe(&mut self, number: usize, view: &ClusterState) {
        let node = self.nodes[number].id;
        let mut reports = self.reports();
        let Some(own) = reports.remove(&node) else { return };
        self.add_downtimes(view, &mut reports);

        match rejoin::choose_disposal(view, node, &own, &reports, self.now / MILLIS) {
            Err(_) => return,
            Ok(Disposal::Discard) => {}
            Ok(Disposal::SetAside) => {
                self.counters.stores_set_aside += 1;
                return self.wipe(number);
            }
        }

        for replica in &own.replicas {
            let configuration = self.oracle.configuration(GroupId::of_partition(replica.partition));
            let voters = configuration.into_iter().flat_map(|it| {
                it.voters.iter().chain(&it.voters_outgoing).filter_map(|voter| it.node_of(*voter))
            });
            let voters: Vec<_> = voters.collect();
            assert!(
                !voters.contains(&node),
                "I9: n{number} discards a voter of {}",
                replica.partition
            );
        }

        self.counters.automatic_discards += 1;
        self.wipe(number);
    }
}
