//! The simulated operator, which changes membership by sending commands to group 0, as `kvctl`
//! does.
//!
//! It stages, applies, cancels, rolls back, pauses and throttles plans, and ends grace periods. It
//! decides from the view of group 0's leader, which may be stale, so commands can be rejected.
//! Sometimes two operators race. The operator's only state is its pending requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvcore::cluster::{
    ClusterCommand, ClusterState, CommandId, PlanProposal, SettingsChange, is_repair,
    rollback_proposal,
};
use kvcore::decisions::maintenance;
use kvcore::partition::Command;
use kvcore::{Event, GroupId, Level};
use placement::{
    BalanceBy, Change, Measurements, NodeId, NodeSpec, NodeState, Rebalance, ReplicationFactor,
    RingPlan, Weight,
};

use super::fixtures::registration;
use super::profile::{MILLIS, SECONDS};
use super::world::{Requester, SimEvent, World};

/// The kind of a pending operator command, which determines how its reply is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// Registers this node.
    Register(usize),
    /// Applies a plan.
    Apply,
    /// Applies one of two racing plans. Both have the same race number.
    Race(u64),
    Other,
}

/// The maximum weight that a node is given.
const WEIGHT_MAX: u64 = 3;

/// The transfer rate limits to choose from, in bytes per second. Zero stops transfers.
const THROTTLES: [u64; 4] = [0, 1 << 10, 1 << 20, 32 << 20];

/// The election timeouts to choose from.
const TIMEOUTS_MS: [u64; 4] = [800, 800, 1200, 2000];

impl World {
    pub(super) fn operator_step(&mut self) {
        if self.is_healing {
            return;
        }
        let wait = self.rng.within(&self.setup.profile.operator_interval);
        self.after(wait, SimEvent::Operator);
        self.recover();
        let Some((leader, view)) = self.group0_leader() else { return };
        self.register_missing(leader, &view);
        match self.rng.index(20) {
            0..9 => self.stage_or_apply(leader, &view),
            9..11 => self.repair(leader, &view),
            11 => self.cancel_plan(leader, &view),
            12..14 => self.roll_back(leader, &view),
            14..16 => self.end_grace_periods(leader, &view),
            16 => self.pause_plans(leader, &view),
            17 => self.configure(leader, view.as_ref()),
            18 => self.race_plans(leader, &view),
            _ => self.wipe_evicted_node(&view),
        }
        if self.rng.chance(50) {
            self.finish_upgrade(leader, &view);
        }
        if self.rng.chance(100) {
            self.toggle_maintenance(leader, &view);
        }
        if view.settings.repair_after_ms.is_none() {
            let repair_after_ms = Some(self.rng.within(&(1..3000)));
            let change = SettingsChange { repair_after_ms, ..SettingsChange::default() };
            self.send_command(leader, ClusterCommand::Configure(change));
        }
        if self.rng.chance(100) {
            self.send_command(leader, ClusterCommand::Scrub { at_ms: 0 });
        }
        if self.rng.chance(300) {
            self.watch();
        }
        if self.rng.chance(200) {
            self.stop_writes();
        }
    }

    /// Makes a random partition read-only for a short time.
    fn stop_writes(&mut self) {
        let index = self.rng.index(self.keys.len());
        let partition = self.keys[index].partition;
        if let Some(leader) = self.leader(GroupId::of_partition(partition)) {
            let millis = self.rng.within(&(0..500));
            if self.setup.profile.has_transactions() {
                return self.set_read_only(leader, partition, millis);
            }
            self.write(leader, partition, Command::SetReadOnly { millis });
        }
    }

    /// Makes a random partition retain its events for a short time.
    fn watch(&mut self) {
        let index = self.rng.index(self.keys.len());
        let partition = self.keys[index].partition;
        if let Some(leader) = self.leader(GroupId::of_partition(partition)) {
            let millis = self.rng.within(&(0..5000));
            self.write(
                leader,
                partition,
                Command::KeepEvents { millis, with_touches: false, bytes_max: 0 },
            );
        }
    }

    /// Sends the commands that let all plans end after the faults are healed.
    pub(super) fn finish_plans(&mut self) {
        self.recover();
        let Some((leader, view)) = self.group0_leader() else { return };
        self.register_missing(leader, &view);
        self.end_grace_periods(leader, &view);
        let paused: Vec<_> =
            view.plans.iter().filter(|plan| plan.paused && !plan.is_over()).collect();
        for plan in paused {
            self.send_command(leader, ClusterCommand::Pause { plan: plan.id, paused: false });
        }
        if view.settings.transfer.bytes_per_second < THROTTLES[3] {
            let change = SettingsChange {
                copy_bytes_per_second: Some(THROTTLES[3]),
                ..SettingsChange::default()
            };
            self.send_command(leader, ClusterCommand::Configure(change));
        }
        self.repair(leader, &view);
    }

    /// Registers the running nodes that are not in the cluster state.
    pub fn register_spares(&mut self) {
        if let Some((leader, view)) = self.group0_leader() {
            self.register_missing(leader, &view);
        }
    }

    /// Returns the running leader of group 0 and its view.
    pub(super) fn group0_leader(&self) -> Option<(usize, Arc<ClusterState>)> {
        let (leader, _) = self.leader_of(GroupId::CLUSTER)?;
        self.view_of(leader).map(|view| (leader, view))
    }

    /// Returns a node's current view.
    #[must_use]
    pub fn view_of(&self, node: usize) -> Option<Arc<ClusterState>> {
        self.nodes[node].process.as_ref()?.core.view().cloned()
    }

    /// Sends a command to group 0's leader. The result is observed through the cluster state.
    pub fn send_command(&mut self, leader: usize, command: ClusterCommand) -> u64 {
        self.submit_command(leader, CommandKind::Other, command)
    }

    fn submit_command(&mut self, leader: usize, kind: CommandKind, command: ClusterCommand) -> u64 {
        let command = self.duplicate_sometimes(leader, command);
        self.submit(leader, GroupId::CLUSTER, Requester::Operator(kind), |reply| Event::Cluster {
            command,
            reply,
        })
    }

    /// Gives some commands an ID, and schedules a late duplicate. Only commands that could undo a
    /// later one are chosen.
    fn duplicate_sometimes(&mut self, leader: usize, command: ClusterCommand) -> ClusterCommand {
        let can_undo = matches!(
            command,
            ClusterCommand::Stage(_)
                | ClusterCommand::ClearDraft
                | ClusterCommand::Pause { .. }
                | ClusterCommand::Configure(_)
        );
        let view = self.view_of(leader);
        let Some(view) = view.filter(|_| can_undo && !self.is_healing && self.rng.chance(250))
        else {
            return command;
        };
        let command = command.idempotent(CommandId(self.rng.draw()), view.revision);
        let delay = self.rng.within(&(0..3 * SECONDS));
        self.after(delay, SimEvent::DuplicateCommand(command.clone()));
        command
    }

    /// Sends a delayed duplicate of a command to the current leader of group 0.
    pub(super) fn duplicate_arrives(&mut self, command: ClusterCommand) {
        if let Some((leader, _)) = self.group0_leader().filter(|_| !self.is_healing) {
            self.send_command(leader, command);
        }
    }

    /// Registers the running nodes that are neither in `view` nor evicted.
    pub(super) fn register_missing(&mut self, leader: usize, view: &ClusterState) {
        for number in 0..self.nodes.len() {
            let node = &self.nodes[number];
            let evicted = view.departed.get(&node.id).is_some_and(|it| it.is_evicted);
            if node.is_running() && !evicted && !view.nodes.contains_key(&node.id) {
                let command = ClusterCommand::Register(registration(number, node.id, &self.setup));
                self.submit_command(leader, CommandKind::Register(number), command);
            }
        }
    }

    /// Registers a spare under the name of a lost member in the same zone, like a replacement host.
    fn register_successor(&mut self, leader: usize, view: &ClusterState, lost: NodeId) {
        let Some(old) = view.ring.topology().get(lost) else { return };
        let is_spare = |number: &usize| {
            let node = &self.nodes[*number];
            let known = view.nodes.get(&node.id);
            let in_zone = known.is_some_and(|known| known.registration.zone == old.zone);
            node.is_running() && in_zone && !view.is_needed(node.id)
        };
        let spares: Vec<usize> = (0..self.nodes.len()).filter(is_spare).collect();
        let Some(number) = self.rng.pick(&spares).copied() else { return };
        let mut entry = registration(number, self.nodes[number].id, &self.setup);
        entry.name = old.name.clone();
        self.submit_command(leader, CommandKind::Register(number), ClusterCommand::Register(entry));
    }

    /// Stages random changes, or applies the draft if there is one.
    fn stage_or_apply(&mut self, leader: usize, view: &ClusterState) {
        if view.draft.is_empty() && self.setup.has_policy_plans && self.rng.chance(600) {
            self.change_policy(leader, view);
        } else if view.draft.is_empty() {
            let changes = self.draw_changes(view);
            for change in &changes {
                self.send_command(leader, ClusterCommand::Stage(change.clone()));
            }
            if self.rng.chance(500) {
                self.apply(leader, view, &changes, CommandKind::Apply);
            }
        } else if !self.apply(leader, view, &view.draft, CommandKind::Apply) || self.rng.chance(50)
        {
            self.send_command(leader, ClusterCommand::ClearDraft);
        }
    }

    /// Applies a rebalance by random measurements, or a new replication factor, sometimes with another change.
    fn change_policy(&mut self, leader: usize, view: &ClusterState) {
        // The faults assume that a partition survives the loss of one node.
        let factor = if view.ring.replication_factor().get() == 3 { 5 } else { 3 };
        let mut changes = vec![match self.rng.index(4) {
            0 => Change::Rebalance(Rebalance { by: BalanceBy::BOTH, bytes_max: None }),
            1 => Change::Rebalance(Rebalance { by: BalanceBy::REQUESTS, bytes_max: None }),
            _ => Change::ReplicationFactor {
                factor: ReplicationFactor::new(factor).expect("it is in range"),
                may_lower: true,
            },
        }];
        if self.rng.chance(300) {
            changes.extend(self.draw_change(view));
        }
        let mut amounts =
            || view.replicas.iter().map(|_| Some(1 << (10 + self.rng.index(4)))).collect();
        let measurements = Measurements { bytes: amounts(), requests: amounts() };
        let mut staged = view.clone();
        staged.weighting.measurements = measurements.clone();
        if staged.compute_plan(&changes).is_ok() {
            self.send_command(
                leader,
                ClusterCommand::StageMeasured { changes: changes.clone(), measurements },
            );
            self.apply(leader, &staged, &changes, CommandKind::Apply);
        }
    }

    /// Plans the changes and applies the plan. Returns false if the planner rejects the changes.
    fn apply(
        &mut self,
        leader: usize,
        view: &ClusterState,
        changes: &[Change],
        kind: CommandKind,
    ) -> bool {
        match view.compute_plan(&view.with_blocked_repair(changes, &BTreeSet::new())) {
            // Skip the plan: with fewer than three owners, one of them lost, a group would have no
            // majority.
            Ok(plan)
                if self.includes_lost_node(&plan) && plan.target.owners_per_partition() < 3 =>
            {
                true
            }
            Ok(plan) => {
                let proposal = PlanProposal::of(&plan, self.now / MILLIS);
                self.submit_command(leader, kind, ClusterCommand::Apply(Box::new(proposal)));
                true
            }
            Err(_) => {
                self.counters.plans_rejected_by_the_planner += 1;
                false
            }
        }
    }

    fn includes_lost_node(&self, plan: &RingPlan) -> bool {
        let target = plan.target.snapshot().topology();
        self.nodes.iter().any(|node| node.lost && target.get(node.id).is_some())
    }

    /// Draws random changes that name each node at most once.
    fn draw_changes(&mut self, view: &ClusterState) -> Vec<Change> {
        let mut changes: Vec<Change> = Vec::new();
        for _ in 0..=self.rng.index(2) {
            let change = self.draw_change(view);
            let named: Vec<NodeId> = changes.iter().flat_map(Change::nodes).collect();
            changes.extend(change.filter(|it| it.nodes().all(|node| !named.contains(&node))));
        }
        changes
    }

    fn draw_change(&mut self, view: &ClusterState) -> Option<Change> {
        let members: Vec<NodeId> = view.ring.nodes().iter().map(|node| node.id).collect();
        let spares: Vec<NodeId> =
            view.nodes.keys().filter(|node| !members.contains(node)).copied().collect();
        let member = self.rng.pick(&members).copied();
        let spare = self.rng.pick(&spares).copied();
        match self.rng.index(20) {
            0..8 => spare.map(|spare| Change::Join(spec(view, spare))),
            8..12 => member.map(Change::Drain),
            12..17 => {
                let new = spec(view, spare?);
                let same_zone = view.ring.nodes().iter().filter(|old| old.zone == new.zone);
                let olds: Vec<NodeId> = same_zone.map(|old| old.id).collect();
                self.rng.pick(&olds).map(|old| Change::Replace { old: *old, new })
            }
            17 => {
                // An operator mistake: the node is alive, but is evicted as if it were lost.
                self.counters.living_nodes_removed += 1;
                member.map(Change::Remove)
            }
            18 => {
                let zone = self.rng.pick(view.ring.nodes())?.zone.clone();
                member.map(|node| Change::Rezone { node, zone })
            }
            _ => {
                let weight = u32::try_from(1 + self.rng.within(&(0..WEIGHT_MAX))).ok()?;
                let weight = Weight::new(weight).ok()?;
                member.map(|node| Change::Reweight { node, weight })
            }
        }
    }

    /// Removes a lost node, or replaces it with the spare that has its name. This takes priority
    /// over other changes.
    fn repair(&mut self, leader: usize, view: &ClusterState) {
        let in_ring = |id: NodeId| view.ring.topology().get(id).is_some();
        let is_joining = |id: NodeId| {
            view.plans.iter().any(|plan| plan.is_moving() && plan.topology.get(id).is_some())
        };
        let lost: Vec<NodeId> = self.nodes.iter().filter(|it| it.lost).map(|it| it.id).collect();
        let removed = |id: &NodeId| {
            view.plans.iter().any(|plan| plan.is_moving() && plan.lost().any(|it| it == *id))
        };
        let open: Vec<NodeId> = lost.iter().copied().filter(|id| !removed(id)).collect();
        let evicted = view.evicted_members();
        let are_all_evicted = evicted.len() == view.ring.nodes().len();
        let has_evicted_node = open.iter().any(|id| evicted.contains(id));
        let is_ring_lost =
            self.is_healing && view.ring.nodes().iter().all(|node| open.contains(&node.id));
        if ((evicted.len() > 1 || are_all_evicted) && has_evicted_node) || is_ring_lost {
            // Remove the evicted nodes together. If that would empty the ring, all other nodes
            // join. A recovery does not evict lost nodes that no majority needs, and the operator
            // overlooks them until the faults are healed.
            let is_gone =
                |id: &NodeId| view.is_evicted(*id) || self.is_healing && lost.contains(id);
            let members = view.ring.nodes().iter().map(|node| node.id);
            let gone: BTreeSet<NodeId> = members.filter(is_gone).collect();
            let joins = |id: &&NodeId| gone.len() == view.ring.nodes().len() && !is_gone(id);
            let joining = view.nodes.keys().filter(joins).map(|id| Change::Join(spec(view, *id)));
            let changes: Vec<Change> =
                gone.iter().copied().map(Change::Remove).chain(joining).collect();
            self.send_command(leader, ClusterCommand::ClearDraft);
            for change in &changes {
                self.send_command(leader, ClusterCommand::Stage(change.clone()));
            }
            self.apply(leader, view, &changes, CommandKind::Apply);
        } else if let Some(id) = open.iter().copied().find(|id| in_ring(*id)) {
            if view.successor(id).is_none() && self.rng.chance(700) {
                return self.register_successor(leader, view, id);
            }
            let change = match view.successor(id).filter(|_| self.rng.chance(700)) {
                Some(new) => Change::ReplaceLost { old: id, new: spec(view, new) },
                None => Change::Remove(id),
            };
            if !self.is_healing && self.rng.chance(500) {
                // Leave the repair to automatic eviction.
                return;
            }
            let mut changes = view.pending_evictions();
            changes.retain(|other| other.nodes().all(|node| change.nodes().all(|it| it != node)));
            changes.push(change);
            if view.draft != changes {
                self.send_command(leader, ClusterCommand::ClearDraft);
                for change in &changes {
                    self.send_command(leader, ClusterCommand::Stage(change.clone()));
                }
            }
            self.apply(leader, view, &changes, CommandKind::Apply);
        } else if open.iter().any(|id| is_joining(*id)) {
            self.cancel_plan(leader, view);
        } else if let Some(id) = open.into_iter().find(|id| view.nodes.contains_key(id)) {
            self.send_command(leader, ClusterCommand::Evict(id));
        } else if self.is_healing && !view.draft.is_empty() {
            self.send_command(leader, ClusterCommand::ClearDraft);
        }
    }

    /// Ends a node's maintenance, or starts maintenance on a node if that is safe.
    fn toggle_maintenance(&mut self, leader: usize, view: &ClusterState) {
        let drawn = self.rng.index(self.nodes.len());
        let node = view.maintenance.first().copied().unwrap_or(self.nodes[drawn].id);
        let on = view.maintenance.is_empty();
        let reports = self.reports();
        if !on || maintenance::check(view, node, &reports, &reports).is_ok() {
            let command = match on {
                true => ClusterCommand::BeginMaintenance { node, is_exclusive: false },
                false => ClusterCommand::SetMaintenance { node, on },
            };
            self.send_command(leader, command);
        }
    }

    fn cancel_plan(&mut self, leader: usize, view: &ClusterState) {
        if let Some(plan) = view.plans.iter().find(|plan| plan.is_moving()) {
            let at_ms = self.now / MILLIS;
            self.send_command(leader, ClusterCommand::Cancel { plan: plan.id, at_ms });
        }
    }

    fn roll_back(&mut self, leader: usize, view: &ClusterState) {
        let Some(last) = view.current_plan() else { return };
        if let Ok(proposal) = rollback_proposal(view, last.id, self.now / MILLIS) {
            let proposal =
                PlanProposal { may_lower_factor: self.setup.has_policy_plans, ..proposal };
            self.submit_command(
                leader,
                CommandKind::Apply,
                ClusterCommand::Apply(Box::new(proposal)),
            );
        }
    }

    fn end_grace_periods(&mut self, leader: usize, view: &ClusterState) {
        let open = |plan: &&migration::Plan| !plan.is_over() && !plan.is_moving();
        let plans: Vec<_> = view.plans.iter().filter(open).filter(|it| !it.grace_ended).collect();
        for plan in plans {
            self.send_command(leader, ClusterCommand::EndGrace { plan: plan.id });
        }
    }

    fn pause_plans(&mut self, leader: usize, view: &ClusterState) {
        if let Some(plan) = view.plans.iter().find(|plan| !plan.is_over()) {
            self.send_command(
                leader,
                ClusterCommand::Pause { plan: plan.id, paused: !plan.paused },
            );
        }
    }

    fn configure(&mut self, leader: usize, view: &ClusterState) {
        let throttle = self.rng.index(2 * THROTTLES.len());
        let change = SettingsChange {
            copy_bytes_per_second: Some(THROTTLES[throttle.min(THROTTLES.len() - 1)]),
            moves_per_node: Some(u32::try_from(1 + self.rng.index(4)).unwrap_or(1)),
            grace_ms: Some(self.rng.within(&(0..4000))),
            election_timeout_ms: self.rng.pick(&TIMEOUTS_MS).copied(),
            read_leases: (self.setup.has_leases && view.level >= Level::CONFIRMED_READS)
                .then_some(throttle > 0),
            ..SettingsChange::default()
        };
        self.send_command(leader, ClusterCommand::Configure(change));
    }

    /// Applies two plans to the same ring concurrently, as two operators might.
    fn race_plans(&mut self, leader: usize, view: &ClusterState) {
        let one = if view.draft.is_empty() { self.draw_changes(view) } else { view.draft.clone() };
        if view.draft.is_empty() {
            for change in &one {
                self.send_command(leader, ClusterCommand::Stage(change.clone()));
            }
        }
        self.plan_races += 1;
        let race = CommandKind::Race(self.plan_races);
        self.apply(leader, view, &one, race);
        let other = self.draw_changes(view);
        if self.rng.chance(500) {
            self.send_command(leader, ClusterCommand::ClearDraft);
            for change in &other {
                self.send_command(leader, ClusterCommand::Stage(change.clone()));
            }
        }
        let second = if self.rng.chance(500) { other } else { one };
        // A repair supersedes the plan that was just accepted, so it does not count as a race.
        self.apply(
            leader,
            view,
            &second,
            if is_repair(&second) || view.blocked_repair().is_some() {
                CommandKind::Apply
            } else {
                race
            },
        );
    }
}

/// Returns the spec with which a registered node joins the ring.
#[must_use]
pub fn spec(view: &ClusterState, node: NodeId) -> NodeSpec {
    let registration = &view.nodes[&node].registration;
    NodeSpec {
        id: node,
        name: registration.name.clone(),
        zone: registration.zone.clone(),
        weight: registration.weight,
        state: NodeState::Spare,
    }
}
