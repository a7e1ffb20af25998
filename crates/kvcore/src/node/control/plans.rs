//! The plan controller, which runs on group 0's leader.
//!
//! On every tick it compares the reports of partition leaders with the replicated plans, and
//! proposes the next steps. Recent reports are its only other input. A new leader starts without
//! any, and receives them again within a heartbeat interval.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use migration::{
    Advance, Move, MoveBudget, Observed, Phase, Plan, Signals, Step, Transition, admit, may_publish,
};
use placement::{NodeId, PartitionId};

use crate::cluster::{
    ClusterCommand, ClusterState, Health, NextAdvance, Unavailable, abort_obsolete_repair,
    advances, are_replicas_caught_up, has_only_evicted_nodes, stuck_moves,
};
use crate::decisions::eviction::is_repair_held;
use crate::faults::Hold;
use crate::group::Turn;
use crate::ids::{GroupId, Revision, Term};
use crate::message::{FreeSpace, GroupReport, LedPartitions};
use crate::node::host::Host;
use crate::time::Time;

/// The number of heartbeat intervals for which a report is fresh.
const FRESH_HEARTBEATS: u32 = 3;
/// The maximum number of moves that one command advances.
const ADVANCES_MAX: usize = 512;
/// How often the signals of published plans are evaluated.
const SIGNALS_INTERVAL: Duration = Duration::from_secs(1);
/// A command that has not changed the state after this long is proposed again.
const COMMAND_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The plan controller's in-memory state.
#[derive(Debug, Default)]
pub(super) struct PlanController {
    reports: BTreeMap<PartitionId, ReceivedReport>,
    /// The state's revision when the last command was proposed, and the time of the proposal.
    proposed: Option<(Revision, Time)>,
    signals_due: Time,
    /// Whether a report since the last evaluation has shown a new milestone.
    pub has_new_milestone: bool,
}

#[derive(Debug)]
struct ReceivedReport {
    at: Time,
    term: Term,
    report: GroupReport,
}

impl PlanController {
    /// Records reports from partition leaders, except those from an outdated term.
    pub fn note_reports(&mut self, reports: Vec<GroupReport>, now: Time) {
        for report in reports {
            let known = self.reports.get(&report.partition);
            if known.is_none_or(|known| known.term <= report.term) {
                let milestones = known.map(|known| known.report.observed.milestones());
                self.has_new_milestone |= milestones != Some(report.observed.milestones());

                let received = ReceivedReport { at: now, term: report.term, report };
                self.reports.insert(received.report.partition, received);
            }
        }
    }

    /// Evaluates all plans, and returns the commands to propose. Called at least once per tick.
    pub fn tick<R>(
        &mut self,
        host: &Host<R>,
        at_ms: u64,
        turn: &Turn<'_, R>,
    ) -> Vec<ClusterCommand> {
        self.has_new_milestone = false;

        // A leader's state is current only once it has applied everything that earlier leaders
        // committed.
        let leader =
            host.replicas.get(GroupId::CLUSTER).filter(|it| it.raft.is_established_leader());
        let has_work = |state: &&Arc<ClusterState>| {
            !state.plans.iter().all(Plan::is_over) || !state.group0_former.is_empty()
        };
        let Some(state) = leader.and_then(|it| it.machine.cluster_state()).filter(has_work) else {
            *self = Self::default();
            return Vec::new();
        };

        if let Some((revision, at)) = self.proposed
            && revision == state.revision
            && turn.now.since(at) < COMMAND_RETRY_AFTER
        {
            return Vec::new();
        }

        let evaluation = Evaluation { plans: self, host };
        let mut commands = evaluation.plan_commands(state, at_ms, turn);
        if turn.now >= self.signals_due {
            commands.extend(evaluation.signal_commands(state, at_ms));
            self.signals_due = turn.now + SIGNALS_INTERVAL;
        }

        if !commands.is_empty() {
            self.proposed = Some((state.revision, turn.now));
        }
        commands
    }

    fn fresh(&self, partition: PartitionId, now: Time, within: Duration) -> Option<&GroupReport> {
        let received = self.reports.get(&partition)?;
        (now.since(received.at) < within).then_some(&received.report)
    }
}

type Advances = Vec<NextAdvance>;

/// The inputs of one evaluation of the plans.
struct Evaluation<'a, R> {
    plans: &'a PlanController,
    host: &'a Host<R>,
}

impl<R> Evaluation<'_, R> {
    fn plan_commands(
        &self,
        state: &ClusterState,
        at_ms: u64,
        turn: &Turn<'_, R>,
    ) -> Vec<ClusterCommand> {
        let unavailable = self.unavailable(state);
        let stuck = state.without_majority();

        let mut commands = Vec::new();
        let mut moves: Advances = Vec::new();
        for plan in state.plans.iter().filter(|plan| !plan.is_over()) {
            if let Some(abort) = abort_obsolete_repair(state, plan) {
                moves.insert(0, abort);
                continue;
            }

            moves.extend(self.admissions(state, plan));
            moves.extend(self.advances(state, plan, &unavailable, at_ms, turn));
            let reports = |partition| self.fresh_report(partition, turn);
            moves.extend(stuck_moves(plan, &stuck, reports));
            if self.is_publishable(state, plan, &unavailable.down, turn) {
                let base_epoch = plan.base_epoch;
                let full = unavailable.full.clone();
                commands.push(ClusterCommand::Publish { plan: plan.id, base_epoch, at_ms, full });
            }
        }

        moves.truncate(ADVANCES_MAX);
        if !moves.is_empty() {
            let epoch = state.epoch();
            commands.insert(0, ClusterCommand::Advance { epoch, moves, at_ms });
        }

        if !state.group0_former.is_empty() && self.has_group0_swapped(state) {
            commands.push(ClusterCommand::RetireGroup0 { epoch: state.epoch() });
        }
        commands
    }

    fn unavailable(&self, state: &ClusterState) -> Unavailable {
        let is_full = |node: &NodeId| {
            !state.is_down(*node) && self.host.peers.free_space.of(*node) == FreeSpace::Full
        };
        let full = state.nodes.keys().copied().filter(is_full).collect();

        Unavailable { down: state.down_or_evicted(), full }
    }

    fn admissions(&self, state: &ClusterState, plan: &Plan) -> Advances {
        let bytes_per_second = state.settings.transfer_rate(&plan.changes);
        if self.host.hold == Some(Hold::At(Step::Pending)) || bytes_per_second == 0 {
            return Vec::new();
        }
        let moves_per_node = state.settings.transfer.moves_per_node;
        let budget = MoveBudget { moves_per_node, bytes_per_second };
        let budget =
            if state.settings.transfer.is_throttled() { budget } else { budget.shared(plan) };
        let holders = |it: &Move| self.holders(state, it.partition);
        admit(plan, budget, holders)
            .into_iter()
            .map(|(id, transition)| (id, Some(Step::Pending), Advance::to(transition)))
            .collect()
    }

    /// Returns the nodes with a live replica of a partition. The last known leader comes first.
    fn holders(&self, state: &ClusterState, partition: PartitionId) -> Vec<NodeId> {
        let leader = self.plans.reports.get(&partition).map(|it| it.report.observed.leader);
        let mut members = state.replicas_of(partition).to_vec();
        members.retain(|member| !state.is_down(member.node));
        members.sort_by_key(|member| Some(member.replica) != leader);
        members.into_iter().map(|member| member.node).collect()
    }

    /// Derives the progress of a plan's moves from fresh reports.
    fn advances(
        &self,
        state: &ClusterState,
        plan: &Plan,
        unavailable: &Unavailable,
        now_ms: u64,
        turn: &Turn<'_, R>,
    ) -> Advances {
        let reports = |partition| self.fresh_report(partition, turn);
        let open = advances(state, plan, unavailable, now_ms, reports);
        let reported = open.filter_map(|(id, mv, mut advance)| {
            self.inject_faults(mv, &mut advance, turn);
            if self.is_step_held(mv, &advance) {
                advance.transition = None;
            }
            (!advance.is_empty()).then(|| (id, mv.stage.step(), advance))
        });
        reported.collect()
    }

    fn fresh_report(&self, partition: PartitionId, turn: &Turn<'_, R>) -> Option<&Observed> {
        let within = turn.settings.scaled(turn.settings.node_heartbeat) * FRESH_HEARTBEATS;
        self.plans.fresh(partition, turn.now, within).map(|report| &report.observed)
    }

    fn is_step_held(&self, mv: &Move, advance: &Advance) -> bool {
        let leaves = match &advance.transition {
            None | Some(Transition::Block(_) | Transition::Unblock | Transition::Abort(_)) => false,
            Some(_) => true,
        };
        match self.host.held_at() {
            Some(Hold::At(step)) => leaves && mv.stage.step() == Some(step),
            Some(Hold::Joint) | None => false,
        }
    }

    /// Applies the faults that tests inject.
    fn inject_faults(&self, mv: &Move, advance: &mut Advance, turn: &Turn<'_, R>) {
        let step = mv.stage.step();
        if turn.faults.publish_unverified() {
            match step {
                Some(Step::Copying) => advance.transition = Some(Transition::Installed),
                Some(Step::CatchingUp) => advance.transition = Some(Transition::Verified),
                Some(Step::Verified) => advance.transition = None,
                _ => {}
            }
        }
        if turn.faults.retire_unchecked()
            && matches!(step, Some(Step::Swapping | Step::Serving))
            && mv.lose.is_some()
        {
            advance.transition = Some(match step {
                Some(Step::Swapping) => Transition::Swapped,
                _ => Transition::Retire,
            });
        }
    }

    /// Whether the plan's records and fresh reports allow publishing its ring. A new replica that
    /// fell behind, or a remaining voter that is down, blocks publication.
    fn is_publishable(
        &self,
        state: &ClusterState,
        plan: &Plan,
        down: &BTreeSet<NodeId>,
        turn: &Turn<'_, R>,
    ) -> bool {
        let is_held = self.host.hold == Some(Hold::At(Step::Verified));
        if is_held || may_publish(plan).is_err() || has_only_evicted_nodes(state, plan) {
            return false;
        }
        if is_repair_held(state, plan) {
            return false;
        }
        turn.faults.publish_unverified()
            || are_replicas_caught_up(state, plan, down, |partition| {
                self.fresh_report(partition, turn)
            })
    }

    fn signal_commands(&self, state: &ClusterState, at_ms: u64) -> Vec<ClusterCommand> {
        let published = |plan: &&Plan| matches!(plan.phase, Phase::Published { .. });
        let mut commands = Vec::new();
        for plan in state.plans.iter().filter(published) {
            let signals = self.signals(state, plan);
            let partitions = state.ring.partition_bits().count();
            let finishes =
                signals.pass(partitions) && plan.is_complete(state.settings.grace_ms, at_ms);
            // The backlog fluctuates with the load, so a change in the backlog alone is not
            // recorded.
            let reported =
                plan.signals.map(|reported| Signals { backlog: signals.backlog, ..reported });
            if finishes || reported != Some(signals) {
                commands.push(ClusterCommand::RecordSignals { plan: plan.id, signals, at_ms });
            }
        }
        commands
    }

    fn signals(&self, state: &ClusterState, plan: &Plan) -> Signals {
        let Phase::Published { epoch, .. } = plan.phase else { return Signals::default() };

        let mut led = 0_u32;
        let mut signals = Signals::default();
        for (node, record) in &state.nodes {
            let Some(heartbeat) = self.host.peers.last_heartbeat(*node) else {
                signals.nodes_behind += u32::from(record.health == Health::Up);
                continue;
            };
            if record.health != Health::Up {
                continue;
            }

            signals.nodes_behind += u32::from(heartbeat.epoch < epoch);
            let LedPartitions { count, under_replicated, backlog } = heartbeat.led;
            signals.under_replicated = signals.under_replicated.saturating_add(under_replicated);
            signals.backlog = signals.backlog.saturating_add(backlog);
            signals.misrouted_per_mille =
                signals.misrouted_per_mille.max(heartbeat.misrouted_per_mille);
            led = led.saturating_add(count);
        }

        let partitions = state.ring.partition_bits().count();
        let unsettled =
            u32::from(!self.has_group0_swapped(state) || !state.group0_former.is_empty());
        let missing = partitions.saturating_sub(led) + unsettled;
        signals.under_replicated = signals.under_replicated.saturating_add(missing);

        let open = |it: &&Move| !it.is_over();
        for mv in plan.moves.iter().filter(open) {
            signals.unverified += u32::from(mv.after_swap.is_none());
            signals.copies_left += u32::from(mv.lose.is_some() || mv.residue.is_some());
        }
        signals
    }

    /// Whether group 0's configuration has exactly the voters that the cluster state assigns to it.
    fn has_group0_swapped(&self, state: &ClusterState) -> bool {
        self.host.replicas.get(GroupId::CLUSTER).is_some_and(|replica| {
            let now = replica.raft.configuration();
            !now.is_joint()
                && now.voters.len() == state.group0.len()
                && state.group0.iter().all(|it| now.voters.contains(&it.replica))
        })
    }
}
