//! Invariants of plans. They are checked whenever group 0 commits an entry, a group changes its
//! configuration, or a replica is created or destroyed.

use std::collections::{BTreeMap, BTreeSet};

use kvcore::cluster::{ClusterOutcome, ClusterState};
use kvcore::configuration::Configuration;
use kvcore::group::GroupSummary;
use kvcore::{Event, GroupId, Level, LogIndex, ReplicaId, Reply};
use migration::{AbortReason, Member, Move, Phase, Plan, PlanKind, Stage, Step};
use placement::{Change, NodeId, Zone};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry, EntryType};

use crate::simulation::fixtures::allocated_replicas;
use crate::simulation::operator::CommandKind;
use crate::simulation::report::{Counters, Violation};
use crate::simulation::world::World;

impl World {
    /// Checks the transition between two consecutive committed states of group 0.
    pub fn audit_plans(
        &mut self,
        before: &ClusterState,
        after: &ClusterState,
    ) -> Result<(), Violation> {
        if before == after {
            return Ok(());
        }
        self.allocated_replicas.extend(allocated_replicas(after));
        self.ever_owned.extend(after.replicas.iter().flatten().map(|member| member.replica));
        update_counters(before, after, &mut self.counters);
        let recovered = after.recoveries.iter().skip(before.recoveries.len());
        let survivors = recovered.map(|recovery| recovery.survivors.len() as u64);
        self.counters.partitions_recovered += survivors.sum::<u64>();
        i6_epochs_increase_by_one(before, after)?;
        if before.level >= Level::PROTECTED_OLD_OWNERS {
            only_a_recovery_evicts_an_awaited_node(before, after)?;
        }
        after
            .check_plans()
            .map_err(|it| Violation::new("plans", format!("{it}: {:?}", after.plans)))?;
        for plan in &after.plans {
            let was = before.plan(plan.id);
            if is_published(plan) && !was.is_some_and(is_published) {
                self.i8_an_epoch_is_published_on_verified_replicas(before, after, plan)?;
                i10_partitions_outside_the_diff_do_not_move(before, after, plan)?;
                i11_replicas_are_spread(after)?;
            }
            for (number, moved) in plan.moves.iter().enumerate() {
                let was = was.and_then(|was| was.moves.get(number));
                if was.is_none_or(|was| was.stage.step() != moved.stage.step()) {
                    self.on_move_step(moved);
                }
                let retires = |moved: &Move| moved.stage.step() == Some(Step::Retiring);
                if retires(moved) && !was.is_some_and(retires) {
                    self.i9_owners_are_verified_before_a_replica_retires(after, moved)?;
                }
            }
        }
        for group in after.groups() {
            if let Some(current) = self.oracle.configuration(group).cloned() {
                i7_voters_are_owners_or_sources(after, &self.ever_owned, group, &current)?;
            }
        }
        Ok(())
    }

    /// Checks a group's configuration when it is first observed.
    pub fn audit_configuration(
        &self,
        summary: &GroupSummary,
        before: Option<&Configuration>,
    ) -> Result<(), Violation> {
        let Some(state) = self.oracle.cluster() else { return Ok(()) };
        let group = summary.group;
        let current = &summary.configuration;
        i7_voters_are_owners_or_sources(state, &self.ever_owned, group, current)?;
        i11_voters_are_on_distinct_nodes(group, current)?;
        for voter in &current.voters {
            if before.is_some_and(|before| !before.is_voter(*voter)) {
                self.i8_only_complete_replicas_are_promoted(state, group, current, *voter)?;
            }
        }
        Ok(())
    }

    /// Returns the index of the node with this identity.
    #[must_use]
    pub fn number_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// Returns whether a replica has durably applied or stored the entry at `index`. A lost or
    /// wiped disk cannot be checked and passes.
    fn has_durably(&self, group: GroupId, member: Member, index: LogIndex) -> bool {
        let Some(number) = self.number_of(member.node) else { return true };
        let node = &self.nodes[number];
        let tables = node.disk.durable();
        node.lost
            || tables.replicas.get(&group).is_some_and(|table| {
                table.record.replica == member.replica
                    && (table.progress.applied.index >= index
                        || table.progress.applied.index.get() > 0
                            && tables.log.contains_key(&(group, index.get())))
            })
    }

    /// I8: a partially transferred replica never counts. An epoch is published only if every new
    /// replica was compared with the remaining voters and still has the compared data.
    fn i8_an_epoch_is_published_on_verified_replicas(
        &self,
        before: &ClusterState,
        state: &ClusterState,
        plan: &Plan,
    ) -> Result<(), Violation> {
        let is_lowered = state.ring.replication_factor() < before.ring.replication_factor();
        for moved in &plan.moves {
            if is_lowered && moved.gate.is_none() && moved.lose.is_some() && !moved.is_old_node_lost
            {
                return Err(Violation::new(
                    "I8",
                    format!("a replica is dropped without a comparison: {moved:?}"),
                ));
            }
            let Some(gain) = moved.gain else { continue };
            if moved.stage.lacks_majority()
                && before.without_majority().contains_key(&moved.partition)
            {
                continue;
            }
            let group = GroupId::of_partition(moved.partition);
            let gate = moved.gate.map(|gate| gate.index);
            if gate.is_some_and(|index| self.has_durably(group, gain, index)) {
                continue;
            }
            let epoch = state.epoch();
            let seen = format!("epoch {epoch} rests on an unverified copy: {moved:?}");
            return Err(Violation::new("I8", seen));
        }
        Ok(())
    }

    /// I8: a replica becomes a voter only if it durably has the entries up to its checksum gate.
    fn i8_only_complete_replicas_are_promoted(
        &self,
        state: &ClusterState,
        group: GroupId,
        current: &Configuration,
        voter: ReplicaId,
    ) -> Result<(), Violation> {
        let moves = state.plans.iter().flat_map(|plan| &plan.moves);
        let gates = moves.filter(|moved| moved.gain.is_some_and(|gain| gain.replica == voter));
        let gate = gates.filter_map(|it| it.gate).map(|gate| gate.index).max();
        let Some(node) = current.node_of(voter) else {
            let seen = format!("group {group}: voter {voter} has no node");
            return Err(Violation::new("I8", seen));
        };
        let member = Member { replica: voter, node };
        if self.has_durably(group, member, gate.unwrap_or(LogIndex(1))) {
            return Ok(());
        }
        let seen = format!(
            "group {group}: {member:?} votes without what was compared at {gate:?}: {}",
            self.dump_state()
        );
        Err(Violation::new("I8", seen))
    }

    /// I9: an old replica is retired only when all owners are voters and were verified after the
    /// swap.
    fn i9_owners_are_verified_before_a_replica_retires(
        &self,
        state: &ClusterState,
        moved: &Move,
    ) -> Result<(), Violation> {
        let group = GroupId::of_partition(moved.partition);
        let owners = state.members(group);
        let holds = self.oracle.configuration(group).is_some_and(|current| {
            !current.is_joint()
                && current.voters.len() == owners.len()
                && owners.iter().all(|owner| current.voters.contains(&owner.replica))
        });
        let verified = moved.after_swap.is_some_and(|gate| {
            owners.iter().all(|owner| self.has_durably(group, *owner, gate.index))
        });
        if holds && verified {
            return Ok(());
        }
        let seen = format!(
            "group {group}: {owners:?} are not verified voters ({holds}, {verified}), yet {moved:?} retires; {:?}",
            self.oracle.configuration(group)
        );
        Err(Violation::new("I9", seen))
    }

    /// I9: a replica is destroyed only if it is in no committed configuration, is not an owner, and
    /// is not needed by a move. The exception is the new learner of a cancelled move, because a
    /// deposed leader cannot know that its successor has added it.
    pub fn i9_only_unneeded_replicas_are_destroyed(
        &self,
        number: usize,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), Violation> {
        let Some(state) = self.oracle.cluster() else { return Ok(()) };
        let survivor = group.partition().and_then(|partition| state.survivor(partition));
        if survivor.is_some_and(|(survivor, _)| survivor.old_id == replica) {
            // The survivor of a recovery continues under a new replica ID.
            return Ok(());
        }
        let last = self.oracle.configuration(group);
        let is_new_learner = group != GroupId::CLUSTER && !self.oracle.has_voted(group, replica);
        let is_member = last.is_some_and(|last| last.contains(replica))
            && !is_new_learner
            && !self.removal_is_committed(group, replica);
        let is_owner = state.members(group).iter().any(|it| it.replica == replica);
        let needed = state.open_moves().find(|moved| {
            let named =
                |member: Option<Member>| member.is_some_and(|member| member.replica == replica);
            moved.stage.step().is_some_and(|step| {
                (step.is_before_publication() && named(moved.gain))
                    || (step != Step::Retiring && named(moved.lose))
            })
        });
        if !is_member && !is_owner && needed.is_none() {
            return Ok(());
        }
        let seen = format!(
            "n{number} destroys replica {replica} of group {group}, which is needed: member \
             {is_member}, owner {is_owner}, move {needed:?}; {last:?}, {:?}",
            state.plans.iter().flat_map(|plan| &plan.moves).collect::<Vec<_>>()
        );
        Err(Violation::new("I9", seen))
    }

    /// Returns whether a replica's removal is committed, even if no remaining replica has applied
    /// it. A leader may announce the removal before its own log is durable.
    fn removal_is_committed(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.nodes.iter().any(|node| {
            let tables = node.disk.visible();
            let process = node.process.as_ref().and_then(|process| process.observed.get(&group));
            let commit = process.map(|seen| seen.commit.get());
            let log = tables.log.range((group, 0)..=(group, commit.unwrap_or(0)));
            log.map(|(_, entry)| entry).any(|entry| removes(entry, replica))
        })
    }

    /// I10: a replica is created only on the node to which group 0 allocated it.
    pub fn i10_only_allocated_replicas_are_created(
        &self,
        number: usize,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), Violation> {
        if self.allocated_replicas.contains(&(group, replica, self.nodes[number].id)) {
            return Ok(());
        }
        let seen = format!(
            "n{number} holds replica {replica} of group {group}, which group 0 never allocated"
        );
        Err(Violation::new("I10", seen))
    }

    /// Handles group 0's reply to an operator command.
    pub fn handle_operator_reply(
        &mut self,
        kind: CommandKind,
        reply: &Reply,
    ) -> Result<(), Violation> {
        let Reply::Cluster(outcome) = reply else { return Ok(()) };
        if let ClusterOutcome::Rejected(_) = outcome {
            self.counters.orders_rejected += 1;
        }
        match (kind, outcome) {
            (CommandKind::Register(number), ClusterOutcome::Done) => {
                self.counters.registrations += 1;
                if let Some(view) = self.oracle.cluster().cloned() {
                    self.deliver(number, Event::AdoptView(view));
                }
            }
            (CommandKind::Race(race), ClusterOutcome::Planned(plan)) => {
                if !self.plan_races_won.insert(race) {
                    let seen = format!("both plans of a pair were applied, the second as {plan}");
                    return Err(Violation::new("orders", seen));
                }
                self.counters.duels_decided += 1;
            }
            (
                CommandKind::Register(_)
                | CommandKind::Apply
                | CommandKind::Race(_)
                | CommandKind::Other,
                _,
            ) => {}
        }
        Ok(())
    }
}

fn removes(entry: &Entry, replica: ReplicaId) -> bool {
    let mut change = ConfChangeV2::default();
    entry.get_entry_type() == EntryType::EntryConfChangeV2
        && change.merge_from_bytes(&entry.data).is_ok()
        && change.get_changes().iter().any(|single| {
            single.get_change_type() == ConfChangeType::RemoveNode
                && single.node_id == replica.get()
        })
}

fn is_published(plan: &Plan) -> bool {
    matches!(plan.phase, Phase::Published { .. } | Phase::Finished { .. })
}

/// I6: epochs increase by one, with one checksum per epoch.
fn i6_epochs_increase_by_one(before: &ClusterState, after: &ClusterState) -> Result<(), Violation> {
    let increase = after.epoch().get() - before.epoch().get();
    let known = after.epochs.starts_with(&before.epochs);
    let added = after.epochs.len() - before.epochs.len();
    if known && added as u64 == increase && increase <= 1 && after.check().is_ok() {
        return Ok(());
    }
    let check = after.check();
    let seen = format!("{check:?}, from {:?} to {:?}", before.epochs, after.epochs);
    Err(Violation::new("I6", seen))
}

/// I7: a group's voters are owners in the published epoch or sources of unfinished moves. A former
/// owner that a move brings back may remain a voter.
fn i7_voters_are_owners_or_sources(
    state: &ClusterState,
    ever_owned: &BTreeSet<ReplicaId>,
    group: GroupId,
    current: &Configuration,
) -> Result<(), Violation> {
    let Some(partition) = group.partition() else { return Ok(()) };
    if state.survivor(partition).is_some_and(|(_, since)| current.revision < since) {
        // The surviving replica has not applied the recovery yet.
        return Ok(());
    }
    let owners = state.members(group).iter().copied();
    let moves = state.plans.iter().flat_map(|plan| &plan.moves);
    let open = moves.filter(|moved| moved.partition == partition && !moved.stage.is_ended());
    let members = open.flat_map(|moved| {
        let back = moved.gain.filter(|gain| ever_owned.contains(&gain.replica));
        moved.lose.into_iter().chain(back)
    });
    let survivor = state.survivor(partition).map(|(survivor, _)| survivor.member);
    let members = owners.chain(members).chain(survivor);
    let allowed: Vec<ReplicaId> = members.map(|member| member.replica).collect();
    let voters = current.voters.iter().chain(&current.voters_outgoing);
    match voters.into_iter().find(|voter| !allowed.contains(voter)) {
        None => Ok(()),
        Some(voter) => {
            let moves = state.plans.iter().flat_map(|plan| &plan.moves);
            let moves: Vec<&Move> = moves.filter(|it| it.partition == partition).collect();
            let seen = format!(
                "replica {voter} votes in group {group}: {current:?}; owners {:?}, moves {moves:?}",
                state.members(group)
            );
            Err(Violation::new("I7", seen))
        }
    }
}

/// I10: partitions outside the ring diff keep their replicas.
fn i10_partitions_outside_the_diff_do_not_move(
    before: &ClusterState,
    after: &ClusterState,
    plan: &Plan,
) -> Result<(), Violation> {
    let moved: BTreeSet<_> = plan.moves.iter().map(|it| it.partition).collect();
    for partition in after.ring.partition_bits().partitions() {
        let was = before.replicas_of(partition);
        let is = after.replicas_of(partition);
        let same = was.len() == is.len() && was.iter().all(|member| is.contains(member));
        let kept = |member: &Member| {
            is.contains(member) || plan.moves.iter().any(|moved| moved.lose == Some(*member))
        };
        if (moved.contains(&partition) && was.iter().all(kept)) || same {
            continue;
        }
        let seen = format!("partition {partition} went from {was:?} to {is:?} with {plan:?}");
        return Err(Violation::new("I10", seen));
    }
    Ok(())
}

/// I11: a partition's replicas are on distinct nodes, and in distinct zones where the topology
/// allows.
fn i11_replicas_are_spread(state: &ClusterState) -> Result<(), Violation> {
    let zones: BTreeMap<NodeId, &Zone> =
        state.ring.nodes().iter().map(|node| (node.id, &node.zone)).collect();
    let all: BTreeSet<&Zone> = zones.values().copied().collect();
    let wanted = usize::from(state.ring.replication_factor().get());
    for partition in state.ring.partition_bits().partitions() {
        let members = state.replicas_of(partition);
        let nodes: BTreeSet<NodeId> = members.iter().map(|member| member.node).collect();
        let covered: BTreeSet<&Zone> =
            nodes.iter().filter_map(|node| zones.get(node).copied()).collect();
        if nodes.len() != wanted.min(zones.len()) || covered.len() != wanted.min(all.len()) {
            let seen = format!("partition {partition} is held by {members:?}");
            return Err(Violation::new("I11", seen));
        }
    }
    Ok(())
}

/// I11: no two voters of a group are on the same node.
fn i11_voters_are_on_distinct_nodes(
    group: GroupId,
    current: &Configuration,
) -> Result<(), Violation> {
    for half in [&current.voters, &current.voters_outgoing] {
        let nodes: BTreeSet<_> = half.iter().map(|voter| current.node_of(*voter)).collect();
        if nodes.len() != half.len() {
            let seen = format!("two voters of group {group} on one node: {current:?}");
            return Err(Violation::new("I11", seen));
        }
    }
    Ok(())
}

/// Updates the plan and move counters for the transition between two states.
fn update_counters(before: &ClusterState, after: &ClusterState, counters: &mut Counters) {
    let factors = [before, after].map(|it| it.ring.replication_factor());
    counters.factors_raised += u64::from(factors[1] > factors[0]);
    counters.factors_lowered += u64::from(factors[1] < factors[0]);
    counters.weightings_changed +=
        u64::from(before.weighting.balanced_by != after.weighting.balanced_by);
    if before.group0 != after.group0 {
        counters.group0_replacements += 1;
    }
    for plan in &after.plans {
        let Some(was) = before.plan(plan.id) else {
            counters.plans_applied += 1;
            counters.plans_rolling_back += u64::from(matches!(plan.kind, PlanKind::Rollback(_)));
            let replaces = |change: &Change| matches!(change, Change::ReplaceLost { .. });
            counters.lost_nodes_replaced += u64::from(plan.changes.iter().any(replaces));
            counters.moves += plan.moves.len() as u64;
            continue;
        };
        if was.phase.name() != plan.phase.name() {
            match &plan.phase {
                Phase::Moving => {}
                Phase::Published { .. } => counters.plans_published += 1,
                Phase::Finished { .. } => counters.plans_finished += 1,
                Phase::Aborted { reason: AbortReason::Superseded(_), .. } => {
                    counters.plans_superseded += 1;
                }
                Phase::Aborted { .. } => counters.plans_aborted += 1,
            }
        }
        for (was, is) in was.moves.iter().zip(&plan.moves) {
            if was.stage == is.stage {
                continue;
            }
            match &is.stage {
                Stage::Running(Step::Verified) => {
                    counters.verifications += u64::from(was.gate.is_none() && is.gate.is_some());
                }
                Stage::Running(Step::Serving) => {
                    counters.swaps += u64::from(was.stage.step() == Some(Step::Swapping));
                }
                Stage::Running(Step::Retiring) => counters.retirements += 1,
                Stage::Blocked { .. } => counters.blocks += 1,
                Stage::Running(_) | Stage::Done | Stage::Aborted(_) => {}
            }
        }
    }
}

/// A node that a partition needs for its majority is evicted only by an operator's recovery.
fn only_a_recovery_evicts_an_awaited_node(
    before: &ClusterState,
    after: &ClusterState,
) -> Result<(), Violation> {
    if before.recoveries != after.recoveries || before.departed == after.departed {
        return Ok(());
    }

    match before.awaited_nodes().into_iter().find(|node| after.is_evicted(*node)) {
        Some(node) => {
            Err(Violation::new("eviction", format!("{node} is evicted, but a majority needs it")))
        }
        None => Ok(()),
    }
}
