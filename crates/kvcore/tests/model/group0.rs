//! The steps that change the cluster state, taken by group 0's leader or by an operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvcore::cluster::{ClusterCommand, ClusterState, Health, PlanProposal, rollback_proposal};
use kvcore::decisions::eviction::overdue;
use migration::{AbortReason, Advance, Move, Phase, PlanKind, Signals, Stage, Step, Transition};
use placement::{BalanceBy, Change, NodeId, Rebalance, ReplicationFactor};

use super::interned::{Applied, InternedState, NODES, node_at, registration, slot_of, spec};
use super::invariants::{Invariant, audit_plans, audit_proposal, retires};
use super::state::{NodeStatus, PARTITION, Successor};
use super::{MoveModel, Rule};

/// A downtime that is long enough for eviction.
const LONG_DOWNTIME: Duration = Duration::from_secs(24 * 3600);

impl MoveModel {
    /// Applies commands in group 0. Returns whether the state changed and no command was rejected.
    pub(super) fn commit(&self, state: &mut Successor<'_>, commands: Vec<ClusterCommand>) -> bool {
        if commands.is_empty() {
            return false;
        }
        let commands = match self.lacks(Rule::StepsAreExpected) {
            true => {
                commands.into_iter().map(|it| without_preconditions(&state.cluster, it)).collect()
            }
            false => commands,
        };
        if self.lacks(Rule::PublicationIsConditional) {
            state.cluster = state.cluster.tampered(|it| make_publishable(it, &commands));
        }
        let mut applied = state.cluster.after(&commands);
        if self.lacks(Rule::ReplicasComeBack) {
            applied.after = applied.after.tampered(|it| retire_regardless(it, &commands));
        }
        self.adopt(state, applied)
    }

    fn adopt(&self, state: &mut Successor<'_>, applied: Applied) -> bool {
        let Applied { mut after, is_rejected } = applied;
        if after != state.cluster && self.lacks(Rule::TheLostAreNotWaitedFor) {
            after = after.tampered(wait_for_lost_nodes);
        }
        if after == state.cluster {
            return false;
        }
        let is_irregular = self.without.is_none() && after.check_plans().is_err();
        state.violation = audit_plans(state, &after).or(is_irregular.then_some(Invariant::Plans));
        state.cluster = after;
        for slot in (0..NODES).filter(|slot| after.is_evicted(node_at(*slot))) {
            if !state.nodes[slot].is_permanently_down() {
                state.halt(slot, NodeStatus::Evicted);
            }
        }
        !is_rejected
    }

    pub(super) fn propose(
        &self,
        state: &mut Successor<'_>,
        by_deposed: bool,
        is_late: bool,
    ) -> bool {
        let observed = match by_deposed {
            true => state.deposed.as_ref().and_then(|it| it.observed.clone()),
            false => state.observed(),
        };
        let is_full = state.proposed.is_some() && is_late;
        if is_full || (by_deposed && observed.is_none()) {
            return false;
        }
        let commands = self.commands(&state.cluster, observed.as_ref());
        if commands.is_empty() {
            return false;
        }
        if !by_deposed
            && observed.is_some()
            && let Some(deposed) = &mut state.deposed
        {
            deposed.observed = None;
        }
        // A deposed leader's report may be undetectably stale, so it is not audited.
        if !by_deposed && let Some(violation) = audit_proposal(state, &commands) {
            state.violation = Some(violation);
        } else if is_late {
            state.remaining.delays -= 1;
            state.proposed = Some(Arc::new(commands));
        } else {
            // Some commands may be rejected, because earlier commands changed the state.
            let _ = self.commit(state, commands);
        }
        true
    }

    pub(super) fn update_health(&self, state: &mut Successor<'_>, slot: usize) -> bool {
        let node = node_at(slot);
        let Some(record) = state.cluster.nodes.get(&node) else { return false };
        let health = if state.nodes[slot] == NodeStatus::Up { Health::Up } else { Health::Down };
        let has_changed = record.health != health;
        has_changed && self.commit(state, vec![ClusterCommand::SetHealth(vec![(node, health)])])
    }

    /// Finishes a published plan whose moves are over and whose owners are healthy.
    pub(super) fn finish(&self, state: &mut Successor<'_>) -> bool {
        let is_published = |phase: &Phase| matches!(phase, Phase::Published { .. });
        let ended = state
            .cluster
            .plans
            .iter()
            .find(|plan| is_published(&plan.phase) && plan.moves.iter().all(Move::is_over));
        let Some(plan) = ended.filter(|_| state.stale_node.is_none()) else { return false };
        let Some(observed) = state.observed() else { return false };
        let is_healthy = state.cluster.replicas_of(PARTITION).iter().all(|owner| {
            observed.voters.contains(&owner.replica)
                && observed.is_caught_up(owner.replica, migration::LAG_MAX)
        });
        let (plan, signals) = (plan.id, Signals::default());
        is_healthy
            && self.commit(state, vec![ClusterCommand::RecordSignals { plan, signals, at_ms: 0 }])
    }

    pub(super) fn replace(&self, state: &mut Successor<'_>, old: usize, new: usize) -> bool {
        let cluster = &state.cluster;
        let is_member = |slot| cluster.ring.topology().get(node_at(slot)).is_some();
        if !is_member(old) || is_member(new) || !state.is_live(new) {
            return false;
        }
        let applied = cluster.after_cached(("replace", old, new), || {
            let change = Change::Replace { old: node_at(old), new: spec(new) };
            commands_of_plan(cluster, vec![change], PlanKind::Changes)
        });
        self.begin_plan(state, applied)
    }

    pub(super) fn set_factor(&self, state: &mut Successor<'_>, factor: u8) -> bool {
        let cluster = &state.cluster;
        let mut applied = cluster.after_cached(("factor", factor), || {
            let factor = ReplicationFactor::new(factor).expect("the model has few replicas");
            commands_of_plan(
                cluster,
                vec![Change::ReplicationFactor { factor, may_lower: true }],
                PlanKind::Changes,
            )
        });
        if self.lacks(Rule::DepartingReplicasAreCompared) {
            applied.after = applied.after.tampered(|it| {
                it.plans
                    .iter_mut()
                    .flat_map(|plan| &mut plan.moves)
                    .for_each(|mv| mv.compares_old_replica = false);
            });
        }
        self.begin_plan(state, applied)
    }

    pub(super) fn rebalance(&self, state: &mut Successor<'_>, slot: usize) -> bool {
        let cluster = &state.cluster;
        let applied = cluster
            .after_cached(("rebalance", slot), || commands_of_rebalance(cluster, node_at(slot)));
        self.begin_plan(state, applied)
    }

    fn begin_plan(&self, state: &mut Successor<'_>, applied: Applied) -> bool {
        let begins = !applied.is_rejected && self.adopt(state, applied);
        if begins {
            state.remaining.plans = state.remaining.plans.saturating_sub(1);
        }
        begins
    }

    pub(super) fn cancel(&self, state: &mut Successor<'_>) -> bool {
        if self.lacks(Rule::CancelComesBeforePublication) {
            let after = state.cluster.tampered(cancel_regardless);
            return self.adopt(state, Applied { after, is_rejected: false });
        }
        let moving = state.cluster.plans.iter().find(|plan| plan.is_moving());
        let cancel = moving.map(|it| ClusterCommand::Cancel { plan: it.id, at_ms: 0 });
        cancel.is_some_and(|cancel| self.commit(state, vec![cancel]))
    }

    pub(super) fn roll_back(&self, state: &mut Successor<'_>) -> bool {
        let cluster = &state.cluster;
        let applied = cluster.after_cached("rollback", || {
            let proposal =
                cluster.current_plan().and_then(|it| rollback_proposal(cluster, it.id, 0).ok());
            proposal
                .map(|it| Box::new(PlanProposal { may_lower_factor: true, ..it }))
                .map(ClusterCommand::Apply)
                .into_iter()
                .collect()
        });
        self.begin_plan(state, applied)
    }

    /// Evicts a node: automatically if a spare can replace it, or else by an operator who accepts
    /// fewer replicas.
    pub(super) fn repair(&self, state: &mut Successor<'_>, slot: usize) -> bool {
        let (cluster, node) = (&state.cluster, node_at(slot));
        if !cluster.is_down(node) {
            return false;
        }
        if !cluster.is_needed(node) {
            return self.commit(state, vec![ClusterCommand::Evict(node)]);
        }
        if self.lacks(Rule::RepairsGoFirst)
            && cluster.plans.iter().any(|it| it.base.is_some() && !it.is_serving())
        {
            return false;
        }
        let is_live: [bool; NODES] = std::array::from_fn(|slot| state.is_live(slot));
        let commands = || commands_of_repair(cluster, node, is_live);
        let applied = cluster.after_cached(("repair", slot, is_live), commands);
        self.begin_plan(state, applied)
    }

    /// Removes all members that are down in one operator plan. An automatic repair evicts one node
    /// at a time and waits for all other owners, so it cannot handle two down owners.
    pub(super) fn remove_all_down(&self, state: &mut Successor<'_>) -> bool {
        let cluster = &state.cluster;
        let applied = cluster.after_cached("remove", || {
            let members = cluster.ring.nodes().iter().map(|node| node.id);
            let changes: Vec<_> =
                members.filter(|it| cluster.is_down(*it)).map(Change::Remove).collect();
            let is_in_progress =
                cluster.plans.iter().any(|it| it.is_moving() && it.lost().count() == changes.len());
            if changes.len() < 2 || is_in_progress {
                return Vec::new();
            }
            commands_of_plan(cluster, changes, PlanKind::Changes)
        });
        self.begin_plan(state, applied)
    }

    /// Recovers the partition from its most advanced replica, as an operator would.
    ///
    /// Like `kvctl recover`, this uses the group's own configuration, which may differ from group
    /// 0's records. A recovery can lose writes, so it is allowed only after a disk has been lost.
    pub(super) fn recover(&self, state: &mut Successor<'_>) -> bool {
        let (cluster, config) = (&state.cluster, &state.group.configuration);
        let is_permanently_down = |node: NodeId| state.nodes[slot_of(node)].is_permanently_down();
        if !state.nodes.contains(&NodeStatus::Lost)
            || config.has_majority(|node| !is_permanently_down(node))
            || state.awaits_survivor()
        {
            return false;
        }
        // The retirement was proposed while all owners were live, so it precedes any recovery in
        // group 0's log.
        if state.proposed.as_ref().is_some_and(|commands| commands.iter().any(retires)) {
            return false;
        }
        let voters = config.members.iter().filter(|member| config.is_voter(member.replica));
        let lost_nodes =
            voters.map(|voter| voter.node).filter(|node| is_permanently_down(*node)).collect();
        let candidates = cluster.known_replicas(PARTITION).into_iter().filter_map(|member| {
            let replica = state.group.replicas[slot_of(member.node)].as_ref()?;
            let is_available = replica.id == member.replica && state.is_live(slot_of(member.node));
            let votes = state.group.configuration.is_voter(replica.id);
            is_available.then_some((replica.matched, votes, replica.id))
        });
        let Some((_, _, newest)) = candidates.max() else { return false };
        let survivors = vec![(PARTITION, newest)];
        self.commit(state, vec![ClusterCommand::Recover { lost_nodes, survivors, at_ms: 0 }])
    }
}

/// Returns the commands that apply a plan for these changes, or none if no plan is possible. Nodes
/// that have left register again.
fn commands_of_plan(
    cluster: &InternedState,
    changes: Vec<Change>,
    kind: PlanKind,
) -> Vec<ClusterCommand> {
    let Ok(plan) = cluster.compute_plan(&changes) else { return Vec::new() };
    let proposal = PlanProposal { kind, ..PlanProposal::of(&plan, 0) };
    let new = (0..NODES).filter(|slot| proposal.topology.get(node_at(*slot)).is_some());
    let mut commands: Vec<_> =
        new.map(|slot| ClusterCommand::Register(registration(slot))).collect();
    if kind == PlanKind::Changes {
        commands.extend([ClusterCommand::ClearDraft, ClusterCommand::StageAll(changes)]);
    }
    commands.push(ClusterCommand::Apply(Box::new(proposal)));
    commands
}

/// The planner finds nothing to balance in one partition, so this chooses the tokens.
fn commands_of_rebalance(cluster: &InternedState, primary: NodeId) -> Vec<ClusterCommand> {
    let mut tokens = Vec::from_iter(cluster.ring.tokens());
    let old = std::mem::replace(&mut tokens[0].node, primary);
    if old == primary {
        return Vec::new();
    }
    tokens[1..].iter_mut().filter(|it| it.node == primary).for_each(|it| it.node = old);
    let changes = vec![Change::Rebalance(Rebalance { by: BalanceBy::BOTH, bytes_max: None })];
    let proposal = PlanProposal {
        kind: PlanKind::Changes,
        base_epoch: cluster.epoch(),
        digest: cluster.ring.checksum(),
        changes: changes.clone(),
        topology: cluster.ring.topology().clone(),
        tokens,
        copies_min: 0,
        at_ms: 0,
        snapshot_bytes: BTreeMap::new(),
        may_lower_factor: false,
        is_direct: false,
    };
    vec![ClusterCommand::StageAll(changes), ClusterCommand::Apply(Box::new(proposal))]
}

fn commands_of_repair(
    cluster: &InternedState,
    node: NodeId,
    is_live: [bool; NODES],
) -> Vec<ClusterCommand> {
    let down_for = BTreeMap::from([(node, LONG_DOWNTIME)]);
    let Some((lost_nodes, Ok(()))) = overdue(cluster, &down_for) else { return Vec::new() };
    let is_member = |slot: &usize| cluster.ring.topology().get(node_at(*slot)).is_some();
    let mut spares = (0..NODES).filter(|slot| !is_member(slot) && is_live[*slot]);
    let changes: Vec<Change> = lost_nodes
        .into_iter()
        .map(|old| match spares.next() {
            Some(new) => Change::ReplaceLost { old, new: spec(new) },
            None => Change::Remove(old),
        })
        .collect();
    let restores = changes.iter().all(|change| matches!(change, Change::ReplaceLost { .. }));
    let kind = if restores { PlanKind::Repair } else { PlanKind::Changes };
    commands_of_plan(cluster, changes, kind)
}

/// Rewrites a command to expect the current epoch and steps, which disables those checks.
fn without_preconditions(cluster: &InternedState, command: ClusterCommand) -> ClusterCommand {
    let ClusterCommand::Advance { moves, at_ms, .. } = command else { return command };
    let step = |id: migration::MoveId| {
        cluster.plan(id.plan).and_then(|plan| plan.moves.get(id.number as usize)?.stage.step())
    };
    let moves = moves.into_iter().map(|(id, _, advance)| (id, step(id), advance)).collect();
    ClusterCommand::Advance { epoch: cluster.epoch(), moves, at_ms }
}

/// Retires replicas even if a rollback needs them.
fn retire_regardless(state: &mut ClusterState, commands: &[ClusterCommand]) {
    for command in commands {
        let ClusterCommand::Advance { epoch, moves, .. } = command else { continue };
        if *epoch != state.epoch() {
            continue;
        }
        for (id, _, advance) in moves {
            let plan = state.plans.iter_mut().find(|plan| plan.id == id.plan);
            let Some(mv) = plan.and_then(|plan| plan.move_mut(id.number)) else { continue };
            if advance.transition == Some(Transition::Retire)
                && mv.stage == Stage::Running(Step::Serving)
            {
                let _ = mv.advance(&Advance::to(Transition::Retire), 0);
            }
        }
    }
}

/// Makes moves wait for confirmation from lost nodes.
fn wait_for_lost_nodes(state: &mut ClusterState) {
    for mv in state.plans.iter_mut().flat_map(|plan| &mut plan.moves) {
        mv.is_old_node_lost = false;
    }
}

/// Restores the plans that `commands` publish to their publishable state at the time of the
/// proposal.
fn make_publishable(state: &mut ClusterState, commands: &[ClusterCommand]) {
    for command in commands {
        let ClusterCommand::Publish { plan, .. } = command else { continue };
        for plan in state.plans.iter_mut().filter(|it| it.id == *plan && it.base.is_none()) {
            plan.phase = Phase::Moving;
            for mv in &mut plan.moves {
                (mv.stage, mv.residue) = (Stage::Running(Step::Verified), None);
            }
        }
    }
}

/// Cancels all plans, including published plans.
fn cancel_regardless(state: &mut ClusterState) {
    for plan in &mut state.plans {
        plan.abort(&AbortReason::Cancelled, 0);
        for mv in plan.moves.iter_mut().filter(|mv| !mv.stage.is_ended()) {
            mv.stage = Stage::Aborted(AbortReason::Cancelled);
        }
    }
}
