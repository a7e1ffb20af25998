//! Runs the decisions of nodes that rejoin automatically.

use kvcore::GroupId;
use kvcore::cluster::{ClusterCommand, ClusterState, PlanProposal};
use kvcore::decisions::rejoin::{self, RejoinStep};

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

    fn discard_if_safe(&mut self, number: usize, view: &ClusterState) {
        let node = self.nodes[number].id;
        let mut reports = self.reports();
        let Some(own) = reports.remove(&node) else { return };
        if rejoin::check_discard(view, node, &own, &reports).is_err() {
            return;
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
