//! Makes a plan's ring the current ring.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use migration::{
    Advance, Member, Phase, Plan, PlanId, PlanKind, PolicyChange, Transition, may_publish,
};
use placement::{
    Change, Epoch, NodeId, NodeName, PartitionId, Ring, RingSnapshot, SnapshotParts, Topology,
};

use super::Applied;
use crate::cluster::command::{ClusterOutcome, ClusterRejection};
use crate::cluster::rules::{check_lost_nodes_are_down, sync_zones};
use crate::cluster::state::{ClusterState, Departure, EpochRecord, Vacancy};
use crate::cluster::voters::choose_group0;
use crate::level::Level;

/// Makes a plan's ring the current ring.
pub(crate) fn publish(
    state: &mut ClusterState,
    id: PlanId,
    base_epoch: Epoch,
    at_ms: u64,
    full: &BTreeSet<NodeId>,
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
    let ring = next_ring(state, &plan.topology, &plan.tokens, plan.policy, at_ms)
        .map_err(|error| illegal(error.to_string()))?;
    let replicas = next_replicas(state, plan, &ring)
        .ok_or_else(|| illegal("an owner has no replica".to_owned()))?;
    assert_eq!(ring.epoch(), base_epoch.next(), "epochs go up by one");
    assert_eq!(replicas.len(), state.replicas.len(), "the number of partitions never changes");

    let awaited = state.awaited_nodes();
    state.vacancies = next_vacancies(state, plan);
    state.replicas = replicas;
    state.epochs.push(EpochRecord {
        epoch: ring.epoch(),
        checksum: ring.checksum(),
        activated_at_ms: ring.activated_at_ms(),
    });
    let base = std::mem::replace(&mut state.ring, ring);
    let epoch = state.epoch();
    let plan = state.plans.iter_mut().find(|plan| plan.id == id).expect("it was found above");
    plan.base = Some(base);
    if let Some(policy) = plan.policy {
        state.weighting.balanced_by = policy.after.balanced_by;
    }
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
    choose_group0(state, full);
    Ok(ClusterOutcome::Done)
}

/// Returns whether a recovery has evicted all nodes of a plan's ring. Always `false` below feature
/// level 4.
pub fn has_only_evicted_nodes(state: &ClusterState, plan: &Plan) -> bool {
    state.level >= Level::STRICT_MEMBERSHIP
        && plan.topology.nodes().iter().all(|it| state.is_evicted(it.id))
}

pub(super) fn next_ring(
    state: &ClusterState,
    topology: &Topology,
    tokens: &[placement::Token],
    policy: Option<PolicyChange>,
    activated_at_ms: u64,
) -> Result<RingSnapshot, placement::SnapshotError> {
    let parts = SnapshotParts {
        partition_bits: state.ring.partition_bits(),
        replication_factor: policy.map_or(state.ring.replication_factor(), |it| it.after.factor),
        topology: topology.clone(),
        tokens: tokens.to_vec(),
        activated_at_ms,
    };
    RingSnapshot::publish(parts, Some(&state.ring))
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

/// Returns the vacancies once a plan's ring is published.
fn next_vacancies(state: &ClusterState, plan: &Plan) -> BTreeMap<NodeName, Vacancy> {
    let mut vacancies = state.vacancies.clone();
    if state.level < Level::REJOINS {
        return vacancies;
    }

    for member in state.ring.nodes() {
        if plan.changes.contains(&Change::Remove(member.id)) {
            let vacancy = Vacancy { zone: member.zone.clone(), weight: member.weight };
            vacancies.insert(member.name.clone(), vacancy);
        }
    }
    for member in plan.topology.nodes() {
        vacancies.remove(&member.name);
    }
    vacancies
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
