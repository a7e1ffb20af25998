//! Applies the commands that change the draft, the plans and their moves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use migration::{
    AbortReason, Advance, Member, Move, MoveId, Phase, Plan, PlanId, PlanKind, ReplicaId, Signals,
    Stage, Step, Transition, may_publish,
};
use placement::{
    CHANGES_MAX, Change, Checksum, Epoch, NodeId, PartitionDiff, PartitionId, Ring, RingDiff,
    RingSnapshot, SnapshotParts, Topology,
};

use super::command::{ClusterOutcome, ClusterRejection, PlanProposal};
use super::names::deregister_unused_replacements;
use super::rules::{
    check_down, check_lost_nodes_are_down, check_nodes, check_redundancy, check_single_eviction,
    is_repair, sync_zones,
};
use super::state::{ClusterState, Departure, EpochRecord, NodeRecord};
use super::voters::choose_group0;
use crate::level::Level;

/// The number of ended plans that stay on record.
const ENDED_PLANS_KEPT: usize = 8;

type Applied = Result<ClusterOutcome, ClusterRejection>;

/// Adds changes to the draft atomically.
pub(super) fn stage_changes(state: &mut ClusterState, changes: Vec<Change>) -> Applied {
    let mut named: BTreeSet<NodeId> = state.draft.iter().flat_map(Change::nodes).collect();
    if let Some(node) = changes.iter().flat_map(Change::nodes).find(|node| !named.insert(*node)) {
        return Err(ClusterRejection::AlreadyStaged { node });
    }
    if state.draft.len() + changes.len() > CHANGES_MAX {
        return Err(ClusterRejection::DraftFull);
    }
    check_lost_nodes_are_down(state, &changes)?;
    state.draft.extend(changes);
    Ok(ClusterOutcome::Done)
}

/// Creates a plan from a proposal, if the base epoch and the draft have not changed since the
/// proposal was computed.
pub(super) fn apply_proposal(state: &mut ClusterState, proposal: PlanProposal) -> Applied {
    if proposal.base_epoch != state.epoch() {
        let (base, epoch) = (proposal.base_epoch, state.epoch());
        return Err(ClusterRejection::StaleEpoch { base, epoch });
    }
    if matches!(proposal.kind, PlanKind::Changes) && !is_same_draft(&proposal.changes, &state.draft)
    {
        return Err(ClusterRejection::StaleDraft);
    }
    let only_evicts = is_repair(&proposal.changes);
    // An operator's plan may also only evict nodes, but `PlanKind::Repair` is always automatic.
    let is_automatic = proposal.kind == PlanKind::Repair;
    check_lost_nodes_are_down(state, &proposal.changes)?;
    if is_automatic {
        check_single_eviction(state, &proposal.changes)?;
    }
    check_no_plan_in_progress(state, &proposal, only_evicts)?;
    check_nodes(state, &proposal.topology)?;
    let illegal = |reason: String| ClusterRejection::IllegalRing { reason };
    let target = next_ring(state, &proposal.topology, &proposal.tokens, proposal.at_ms)
        .map_err(|error| illegal(error.to_string()))?;
    let base = Ring::new(Arc::new(state.ring.clone()));
    let target = Ring::new(Arc::new(target));
    // An operator may accept fewer replicas when nodes are lost. An automatic repair must restore
    // all replicas, except those on nodes that are already evicted.
    let accepted_losses: Vec<Change> = proposal
        .changes
        .iter()
        .filter(|it| !is_automatic || is_already_evicted(state, it))
        .cloned()
        .collect();
    check_redundancy(&base, &target, &accepted_losses)?;
    let diff = RingDiff::between(&base, &target).map_err(|error| illegal(error.to_string()))?;

    let id = state.next_plan;
    state.next_plan = PlanId(id.get() + 1);
    let restaged = if only_evicts { supersede_moving(state, id, &proposal) } else { Vec::new() };
    let mut plan = Plan {
        id,
        kind: proposal.kind,
        changes: proposal.changes,
        base_epoch: proposal.base_epoch,
        digest: proposal.digest,
        topology: proposal.topology,
        tokens: proposal.tokens,
        base: None,
        copies_min: proposal.copies_min,
        applied_at_ms: proposal.at_ms,
        phase: Phase::Moving,
        paused: false,
        grace_ended: false,
        moves: Vec::new(),
        signals: None,
    };
    let lost: Vec<NodeId> = plan.lost().collect();
    for partition in &diff.partitions {
        plan.moves.extend(moves_of(state, partition, &lost, proposal.at_ms));
    }
    for mv in &mut plan.moves {
        if mv.gain.is_some() && mv.stage == Stage::Running(Step::Pending) {
            mv.progress.bytes_total =
                proposal.snapshot_bytes.get(&mv.partition).copied().unwrap_or(0);
        }
    }
    inherit_gates(state, &mut plan);
    for earlier in &mut state.plans {
        // An operator's plan ends earlier grace periods. A rollback spares the plan that it undoes:
        // until the rollback is published, another rollback may need the old replicas.
        earlier.grace_ended |= !is_automatic && plan.kind != PlanKind::Rollback(earlier.id);
    }
    let changes = plan.changes.clone();
    match is_automatic {
        true => restage_for_repair(state, restaged, &changes),
        false => state.draft = restaged,
    }
    state.plans.push(plan);
    deregister_unused_replacements(state, &changes);
    prune_old_plans(state);
    Ok(ClusterOutcome::Planned(id))
}

/// Copies to a rollback's moves the checksum gates (matching digests) that their returning replicas
/// passed in the undone plan. Other plans can reuse old replicas too, but compare digests again.
fn inherit_gates(state: &ClusterState, plan: &mut Plan) {
    let PlanKind::Rollback(of) = plan.kind else { return };
    let undone = state.plan(of).into_iter().flat_map(|undone| &undone.moves);
    let gates: BTreeMap<Member, _> =
        undone.filter_map(|mv| mv.lose.zip(mv.gate_of_old_replica())).collect();
    for mv in &mut plan.moves {
        mv.earlier_gate = mv.gain.and_then(|gain| gates.get(&gain).copied());
    }
}

fn is_already_evicted(state: &ClusterState, change: &Change) -> bool {
    change.lost().is_some_and(|node| state.is_evicted(node))
}

/// Updates the draft for an automatic repair. Keeps the staged changes and restages those of the
/// superseded plan, except for changes to the repaired nodes.
fn restage_for_repair(state: &mut ClusterState, restaged: Vec<Change>, repair: &[Change]) {
    let repaired: BTreeSet<NodeId> = repair.iter().flat_map(Change::nodes).collect();
    state.draft.retain(|change| change.nodes().all(|node| !repaired.contains(&node)));
    let mut named: BTreeSet<NodeId> = state.draft.iter().flat_map(Change::nodes).collect();
    for change in restaged {
        if change.nodes().all(|node| named.insert(node)) && state.draft.len() < CHANGES_MAX {
            state.draft.push(change);
        }
    }
}

fn is_same_draft(proposed: &[Change], draft: &[Change]) -> bool {
    proposed.len() == draft.len() && draft.iter().all(|change| proposed.contains(change))
}

/// Rejects a proposal while another plan is not serving yet, unless the proposal is a repair. Also
/// checks that a rollback undoes the current, serving plan.
fn check_no_plan_in_progress(
    state: &ClusterState,
    proposal: &PlanProposal,
    only_evicts: bool,
) -> Result<(), ClusterRejection> {
    for plan in &state.plans {
        let done = plan.is_over()
            || plan.is_serving()
            || matches!(plan.phase, Phase::Aborted { .. })
            || has_only_evicted_nodes(state, plan);
        if !done && !only_evicts {
            return Err(ClusterRejection::PlanInProgress { plan: plan.id });
        }
    }
    if let PlanKind::Rollback(of) = proposal.kind {
        let last = state.current_plan().filter(|plan| plan.id == of && plan.is_serving());
        if last.is_none_or(|plan| plan.base.is_none()) {
            let phase = state.plan(of).map_or("unknown", |plan| plan.phase.name()).to_owned();
            return Err(ClusterRejection::WrongPhase { plan: of, phase });
        }
    }
    Ok(())
}

/// Aborts the unpublished plan in favor of a repair. Returns the changes to stage again.
fn supersede_moving(state: &mut ClusterState, by: PlanId, proposal: &PlanProposal) -> Vec<Change> {
    let lost: Vec<NodeId> = proposal.changes.iter().flat_map(Change::nodes).collect();
    let mut restaged = Vec::new();
    let moving = state.plans.iter().filter(|plan| plan.is_moving()).map(|plan| plan.id);
    for id in moving.collect::<Vec<_>>() {
        abort(state, id, &AbortReason::Superseded(by), proposal.at_ms);
        let unaffected = |change: &&Change| change.nodes().all(|node| !lost.contains(&node));
        let plan = state.plan(id).expect("it was found above");
        restaged.extend(plan.changes.iter().filter(unaffected).cloned());
    }
    restaged
}

/// Returns the moves of one partition. Each new replica is paired with an old replica in the same
/// zone if possible, and otherwise in owner order.
fn moves_of(
    state: &mut ClusterState,
    partition: &PartitionDiff,
    lost_nodes: &[NodeId],
    now_ms: u64,
) -> Vec<Move> {
    let number = partition.partition;
    let mut lost: Vec<Member> = state
        .replicas_of(number)
        .iter()
        .filter(|member| partition.lost.contains(&member.node))
        .copied()
        .collect();
    let zone = |state: &ClusterState, node: NodeId| {
        state.nodes.get(&node).map(|record| record.registration.zone.clone())
    };
    let mut moves = Vec::new();
    for node in &partition.gained {
        let same_zone = lost.iter().position(|it| zone(state, it.node) == zone(state, *node));
        let lose = same_zone.map(|index| lost.remove(index));
        moves.push(match reusable_replica(state, number, *node) {
            Some(gain) => Move::back_to(number, gain, lose, now_ms),
            None => {
                let gain = Member { replica: allocate_replica_id(state), node: *node };
                Move::new(number, Some(gain), lose, now_ms)
            }
        });
    }
    for mv in moves.iter_mut().filter(|mv| mv.lose.is_none()) {
        if !lost.is_empty() {
            mv.lose = Some(lost.remove(0));
        }
    }
    moves.extend(lost.into_iter().map(|lose| Move::new(number, None, Some(lose), now_ms)));
    for mv in &mut moves {
        mv.is_old_node_lost = mv.lose.is_some_and(|lose| lost_nodes.contains(&lose.node));
    }
    moves
}

/// Returns an existing replica on `node` that a new plan can reuse under its ID: a former owner
/// that is still a voter or learner, or the survivor of a recovered partition without owners.
///
/// The earlier move does not retire that replica while the new plan is moving, and has nothing to
/// retire once the new plan is published.
fn reusable_replica(state: &ClusterState, partition: PartitionId, node: NodeId) -> Option<Member> {
    let moves = state.plans.iter().flat_map(|plan| &plan.moves);
    let mut moves = moves.filter(|mv| mv.partition == partition);
    let still_replicating = |mv: &Move| {
        mv.lose.filter(|_| matches!(mv.stage.step(), Some(Step::Swapping | Step::Serving)))
    };
    let is_sole_survivor = |member: &Member| {
        state.level >= Level::OVERLAPPING_PLANS
            && state.replicas_of(partition).is_empty()
            && state.survivor(partition).is_some_and(|(survivor, _)| survivor.member == *member)
    };
    let reusable =
        |mv: &Move| still_replicating(mv).or(mv.replica_to_destroy().filter(is_sole_survivor));
    moves.find_map(|mv| reusable(mv).filter(|member| member.node == node))
}

/// Aborts an unpublished plan. Its new replicas become residue, which must be destroyed. A replica
/// reused from an earlier move is exempt, because that move is still responsible for it.
fn abort(state: &mut ClusterState, id: PlanId, reason: &AbortReason, at_ms: u64) {
    let others = state.plans.iter().filter(|plan| plan.id != id).flat_map(|plan| &plan.moves);
    let old_replica = |mv: &Move| if mv.stage.is_ended() { mv.residue } else { mv.lose };
    let earlier_old_replicas: Vec<Member> = others.filter_map(old_replica).collect();
    if let Some(plan) = state.plans.iter_mut().find(|plan| plan.id == id) {
        plan.abort(reason, at_ms);
        for mv in &mut plan.moves {
            mv.residue = mv.residue.filter(|residue| !earlier_old_replicas.contains(residue));
        }
    }
}

pub(super) fn allocate_replica_id(state: &mut ClusterState) -> ReplicaId {
    let replica = state.next_replica;
    state.next_replica = ReplicaId(replica.get() + 1);
    replica
}

fn next_ring(
    state: &ClusterState,
    topology: &Topology,
    tokens: &[placement::Token],
    activated_at_ms: u64,
) -> Result<RingSnapshot, placement::SnapshotError> {
    let parts = SnapshotParts {
        partition_bits: state.ring.partition_bits(),
        replication_factor: state.ring.replication_factor(),
        topology: topology.clone(),
        tokens: tokens.to_vec(),
        activated_at_ms,
    };
    RingSnapshot::publish(parts, Some(&state.ring))
}

/// Applies updates to the moves that are in their expected step, and returns whether any was
/// applied. An aborted move aborts its whole plan.
pub(super) fn advance(
    state: &mut ClusterState,
    moves: Vec<(MoveId, Option<Step>, Advance)>,
    at_ms: u64,
) -> bool {
    let mut changed = false;
    for (id, from, advance) in moves {
        let retires = advance.transition == Some(Transition::Retire);
        let lose = state.plan(id.plan).and_then(|plan| plan.moves.get(id.number as usize)?.lose);
        if retires && lose.is_some_and(|lose| state.is_reused(lose)) {
            continue;
        }
        let Some(plan) = state.plans.iter_mut().find(|plan| plan.id == id.plan) else { continue };
        let Some(mv) = plan.move_mut(id.number) else { continue };
        if mv.stage.step() != from || mv.advance(&advance, at_ms).is_err() {
            continue;
        }
        changed = true;
        let partition = mv.partition;
        if let Stage::Aborted(reason) = mv.stage.clone()
            && plan.is_moving()
        {
            abort(state, id.plan, &reason, at_ms);
            if matches!(reason, AbortReason::Mismatch { .. }) {
                invalidate_gates(state, partition);
            }
        }
    }
    changed
}

/// After a mismatch, no rollback may reuse an earlier gate of the partition.
fn invalidate_gates(state: &mut ClusterState, partition: PartitionId) {
    let moves = state.plans.iter_mut().flat_map(|plan| &mut plan.moves);
    moves.filter(|it| it.partition == partition).for_each(|it| it.old_replica_generation = None);
}

/// Returns whether a recovery has evicted all nodes of a plan's ring. Always `false` below feature
/// level 4.
pub fn has_only_evicted_nodes(state: &ClusterState, plan: &Plan) -> bool {
    state.level >= Level::STRICT_MEMBERSHIP
        && plan.topology.nodes().iter().all(|it| state.is_evicted(it.id))
}

/// Makes a plan's ring the current ring.
pub(super) fn publish(
    state: &mut ClusterState,
    id: PlanId,
    base_epoch: Epoch,
    at_ms: u64,
) -> Applied {
    if base_epoch != state.epoch() {
        return Err(ClusterRejection::StaleEpoch { base: base_epoch, epoch: state.epoch() });
    }
    let plan = state.plan(id).ok_or(ClusterRejection::NoSuchPlan { plan: id })?;
    if plan.base_epoch != base_epoch {
        return Err(ClusterRejection::StaleEpoch { base: plan.base_epoch, epoch: base_epoch });
    }
    check_lost_nodes_are_down(state, &plan.changes)?;
    may_publish(plan).map_err(|obstacle| ClusterRejection::NotReady {
        plan: id,
        reason: obstacle.to_string(),
    })?;
    if has_only_evicted_nodes(state, plan) {
        let reason = "all nodes of its ring were evicted".to_owned();
        return Err(ClusterRejection::NotReady { plan: id, reason });
    }
    let illegal = |reason: String| ClusterRejection::IllegalRing { reason };
    let ring = next_ring(state, &plan.topology, &plan.tokens, at_ms)
        .map_err(|error| illegal(error.to_string()))?;
    let replicas = next_replicas(state, plan, &ring)
        .ok_or_else(|| illegal("an owner has no replica".to_owned()))?;
    assert_eq!(ring.epoch(), base_epoch.next(), "epochs go up by one");
    assert_eq!(replicas.len(), state.replicas.len(), "the number of partitions never changes");

    let awaited = state.awaited_nodes();
    state.replicas = replicas;
    state.history.push(EpochRecord {
        epoch: ring.epoch(),
        checksum: ring.checksum(),
        activated_at_ms: ring.activated_at_ms(),
    });
    let base = std::mem::replace(&mut state.ring, ring);
    let epoch = state.epoch();
    let plan = state.plans.iter_mut().find(|plan| plan.id == id).expect("it was found above");
    plan.base = Some(base);
    plan.phase = Phase::Published { epoch, at_ms };
    for mv in &mut plan.moves {
        mv.advance(&Advance::to(Transition::Published), at_ms)
            .expect("every move may be published");
    }
    let gains: Vec<Member> = plan.moves.iter().filter_map(|mv| mv.gain).collect();
    let is_automatic = plan.kind == PlanKind::Repair;
    for earlier in state.plans.iter_mut().filter(|plan| plan.id != id) {
        earlier.grace_ended |= !is_automatic;
        for mv in &mut earlier.moves {
            mv.lose = mv.lose.filter(|lose| mv.stage.is_ended() || !gains.contains(lose));
            mv.residue = mv.residue.filter(|residue| !gains.contains(residue));
        }
    }
    sync_zones(state);
    evict_lost_nodes(state, id, epoch, &awaited);
    choose_group0(state);
    Ok(ClusterOutcome::Done)
}

/// Returns the replicas of each partition, in the owner order of the next ring.
fn next_replicas(
    state: &ClusterState,
    plan: &Plan,
    ring: &RingSnapshot,
) -> Option<Vec<Vec<Member>>> {
    let mut gains: BTreeMap<(PartitionId, NodeId), Member> = BTreeMap::new();
    for mv in &plan.moves {
        if let Some(gain) = mv.gain {
            gains.insert((mv.partition, gain.node), gain);
        }
    }
    let table = Ring::new(Arc::new(ring.clone()));
    let member = |partition: PartitionId, node: NodeId| {
        let known = state.replicas_of(partition).iter().find(|member| member.node == node);
        gains.get(&(partition, node)).or(known).copied()
    };
    let partitions = ring.partition_bits().partitions();
    partitions.map(|it| table.owner_ids(it).map(|node| member(it, node)).collect()).collect()
}

/// Marks a plan's lost nodes as evicted, so that they cannot rejoin. Nodes that a partition without
/// a majority is waiting for are exempt: they may return to that partition, and then leave like
/// drained nodes.
fn evict_lost_nodes(
    state: &mut ClusterState,
    id: PlanId,
    epoch: Epoch,
    awaited: &BTreeSet<NodeId>,
) {
    let lost: Vec<NodeId> = state.plan(id).map(|plan| plan.lost().collect()).unwrap_or_default();
    for node in lost.into_iter().filter(|node| !awaited.contains(node)) {
        if let Some(record) = state.nodes.get(&node) {
            let name = record.registration.name.clone();
            state.departed.insert(node, Departure { name, is_evicted: true, epoch });
        }
    }
}

/// Aborts a plan before its ring is published.
pub(super) fn cancel(state: &mut ClusterState, id: PlanId, at_ms: u64) -> Applied {
    let plan = plan_mut(state, id)?;
    if !plan.is_moving() {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: id, phase });
    }
    abort(state, id, &AbortReason::Cancelled, at_ms);
    Ok(ClusterOutcome::Done)
}

/// Pauses or resumes a plan.
pub(super) fn pause(state: &mut ClusterState, id: PlanId, paused: bool) -> Applied {
    let plan = plan_mut(state, id)?;
    if plan.is_over() {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: id, phase });
    }
    plan.paused = paused;
    Ok(ClusterOutcome::Done)
}

/// Ends a plan's grace period early.
pub(super) fn end_grace(state: &mut ClusterState, id: PlanId) -> Applied {
    let plan = plan_mut(state, id)?;
    match plan.phase {
        Phase::Published { .. } => {
            plan.grace_ended = true;
            Ok(ClusterOutcome::Done)
        }
        Phase::Moving | Phase::Finished { .. } | Phase::Aborted { .. } => {
            let phase = plan.phase.name().to_owned();
            Err(ClusterRejection::WrongPhase { plan: id, phase })
        }
    }
}

fn plan_mut(state: &mut ClusterState, id: PlanId) -> Result<&mut Plan, ClusterRejection> {
    let found = state.plans.iter_mut().find(|plan| plan.id == id);
    found.ok_or(ClusterRejection::NoSuchPlan { plan: id })
}

/// Records a published plan's health signals. Finishes the plan if all signals pass, all its moves
/// are over, and no open move involves a leaving node, other than a lost node.
pub(super) fn record_signals(
    state: &mut ClusterState,
    id: PlanId,
    signals: Signals,
    at_ms: u64,
) -> Applied {
    let partitions = state.ring.partition_bits().count();
    // A lost node cannot confirm that its replicas are destroyed, so the plan does not wait for it.
    let are_leaving_nodes_clear = state.plan(id).is_some_and(|plan| {
        let must_confirm = |node: &NodeId| !is_still_lost(state, plan, *node);
        plan.leaving().filter(must_confirm).all(|node| !state.open_moves().any(|mv| mv.is_on(node)))
    });
    let plan = plan_mut(state, id)?;
    let Phase::Published { epoch, .. } = plan.phase else {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: id, phase });
    };
    plan.signals = Some(signals);
    if signals.pass(partitions) && are_leaving_nodes_clear && plan.moves.iter().all(Move::is_over) {
        plan.phase = Phase::Finished { epoch, at_ms };
        plan.base = None;
        let plan = plan.clone();
        for node in plan.leaving() {
            let is_evicted = is_still_lost(state, &plan, node);
            record_departure(state, node, is_evicted, epoch);
        }
    }
    Ok(ClusterOutcome::Done)
}

/// Returns whether a plan evicts a node, and the node has not returned to help a partition without
/// a majority.
fn is_still_lost(state: &ClusterState, plan: &Plan, node: NodeId) -> bool {
    plan.lost().any(|lost| lost == node) && (state.is_down(node) || state.is_evicted(node))
}

/// Evicts a node that is in no ring.
pub(super) fn evict(state: &mut ClusterState, node: NodeId) -> Applied {
    if !state.nodes.contains_key(&node) {
        return Err(ClusterRejection::NoSuchNode { node });
    }
    if state.is_needed(node) {
        return Err(ClusterRejection::InRing { node });
    }
    check_down(state, node)?;
    if state.awaited_nodes().contains(&node) {
        return Err(ClusterRejection::StillNeeded { node });
    }
    let epoch = state.epoch();
    record_departure(state, node, true, epoch);
    // A staged change for an evicted node would keep the whole draft from being applied.
    state.draft.retain(|change| change.nodes().all(|named| named != node));
    Ok(ClusterOutcome::Done)
}

/// Removes a node from the directory (`state.nodes`) and records its departure, unless the node is
/// still needed.
pub(super) fn record_departure(
    state: &mut ClusterState,
    node: NodeId,
    is_evicted: bool,
    epoch: Epoch,
) {
    if state.is_needed(node) {
        return;
    }
    if is_evicted {
        stop_waiting_for(state, node);
    }
    if let Some(record) = remove_from_directory(state, node) {
        let name = record.registration.name;
        state.departed.insert(node, Departure { name, is_evicted, epoch });
    }
}

pub(super) fn remove_from_directory(state: &mut ClusterState, node: NodeId) -> Option<NodeRecord> {
    let record = state.nodes.remove(&node)?;
    state.directory_revision += 1;
    if state.level >= Level::STRICT_MEMBERSHIP {
        state.maintenance.remove(&node);
    }
    Some(record)
}

/// Stops moves from waiting for a lost node to confirm that its replicas are destroyed.
pub(super) fn stop_waiting_for(state: &mut ClusterState, node: NodeId) {
    for mv in state.plans.iter_mut().flat_map(|plan| &mut plan.moves) {
        mv.is_old_node_lost |= mv.lose.is_some_and(|lose| lose.node == node);
        mv.residue = mv.residue.filter(|residue| residue.node != node);
    }
}

/// Drops the oldest ended plans, and clears the fields that only a running plan needs from the
/// other ended plans.
fn prune_old_plans(state: &mut ClusterState) {
    let ended = state.plans.iter().filter(|plan| plan.is_over()).count();
    let mut surplus = ended.saturating_sub(ENDED_PLANS_KEPT);
    state.plans.retain(|plan| {
        let is_pruned = surplus > 0 && plan.is_over();
        surplus -= usize::from(is_pruned);
        !is_pruned
    });
    for plan in state.plans.iter_mut().filter(|plan| plan.is_over()) {
        plan.tokens = Vec::new();
        plan.base = None;
    }
}

/// Returns the proposal that restores the ring from before a plan.
///
/// # Errors
/// Returns [`ClusterRejection`] if the plan is finished or unpublished, if the previous ring has
/// nodes that have since left, or if it protects data less well than the current ring.
pub fn rollback_proposal(
    state: &ClusterState,
    of: PlanId,
    at_ms: u64,
) -> Result<PlanProposal, ClusterRejection> {
    let plan = state.plan(of).ok_or(ClusterRejection::NoSuchPlan { plan: of })?;
    let Some(base) = &plan.base else {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: of, phase });
    };
    check_nodes(state, base.topology())?;
    let ring = |snapshot: &RingSnapshot| Ring::new(Arc::new(snapshot.clone()));
    check_redundancy(&ring(&state.ring), &ring(base), &[])?;
    let named = [state.ring.checksum(), base.checksum()].map(|it| it.as_u128().to_be_bytes());
    Ok(PlanProposal {
        kind: PlanKind::Rollback(of),
        base_epoch: state.epoch(),
        digest: Checksum::of(&named.concat()),
        changes: Vec::new(),
        topology: base.topology().clone(),
        tokens: base.tokens().collect(),
        copies_min: 0,
        at_ms,
        snapshot_bytes: BTreeMap::new(),
    })
}
