//! Decides how a node that rejoins automatically regains its place in the ring.
//!
//! Such a node proposes its own plan, which group 0 checks like any other. An evicted node first
//! gives up its store and starts with a new identity. A store that is corrupt, or that the cluster may
//! still need, is set aside until all partitions are healthy.

use std::collections::BTreeSet;

use migration::{AbortReason, Phase, Plan, PlanId};
use placement::{Change, NodeId, NodeName, NodeSpec, PartitionId};
use thiserror::Error;

use super::eviction::{
    Attempt, can_rebuild, displaces_awaited_node, is_reported_overdue, repair_changes,
};
use super::survey::Survey;
use super::unreadable::stuck_partitions;
use crate::cluster::{ClusterState, Recovery};
use crate::ids::ReplicaId;
use crate::report::{NodeReport, RaftReport, RaftRole, ReplicaReport, Reports};

/// What a node outside the ring should propose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RejoinStep {
    /// A repair in which the node replaces the dead member of the same name.
    Replace(Attempt),
    /// A direct plan in which the node takes the place of the evicted member of the same name.
    Join(Change),
    /// Cancels the join of an earlier node of the same name, which has lost its disk meanwhile.
    Cancel(PlanId),
}

/// Returns the next step of `this_node`, or `None` if it has nothing to propose now.
#[must_use]
pub fn next_step(state: &ClusterState, this_node: NodeId) -> Option<RejoinStep> {
    if state.is_needed(this_node) || state.is_evicted(this_node) || state.is_down(this_node) {
        return None;
    }

    match state.predecessor(this_node) {
        Some(member) => replacement(state, member, this_node),
        None => join(state, this_node),
    }
}

fn replacement(state: &ClusterState, member: NodeId, this_node: NodeId) -> Option<RejoinStep> {
    if !state.is_down(member) || !can_rebuild(state, member) {
        return None;
    }
    // An operator wants this member gone, and its replacement would stay.
    let moving = state.moving_plan();
    if moving.is_some_and(|plan| plan.changes.contains(&Change::Drain(member))) {
        return Some(RejoinStep::Replace(Attempt::Evict(evictions_with(state, member, None))));
    }

    // A repair that evicts the member and makes progress is not superseded.
    let is_evicting = moving.is_some_and(|plan| plan.lost().any(|lost| lost == member));
    if is_evicting && state.blocked_repair().is_none() {
        return None;
    }

    let weight = state.ring.topology().get(member)?.weight;
    let new = NodeSpec { weight, ..state.spec(this_node)? };
    let changes = evictions_with(state, member, Some(new));
    if changes.iter().any(|change| displaces_awaited_node(state, change)) {
        return None;
    }
    Some(RejoinStep::Replace(Attempt::Evict(changes)))
}

/// Returns the changes of a repair that evicts `member` and the nodes that the unpublished plan evicts.
fn evictions_with(state: &ClusterState, member: NodeId, new: Option<NodeSpec>) -> Vec<Change> {
    let others = state.moving_plan().into_iter().flat_map(Plan::lost);
    let lost = others.chain([member]).collect();

    let mut changes = repair_changes(state, &lost);
    changes.retain(|change| change.lost() != Some(member));
    changes.push(match new {
        Some(new) => Change::ReplaceLost { old: member, new },
        None => Change::Remove(member),
    });
    changes
}

fn join(state: &ClusterState, this_node: NodeId) -> Option<RejoinStep> {
    let spec = state.spec(this_node)?;
    let vacancy = state.vacancies.get(&spec.name)?;
    if state.others_named(&spec.name, this_node).any(|former| state.is_old_owner(former)) {
        return None;
    }

    if let Some(plan) = state.moving_plan() {
        let is_stuck = matches!(
            &plan.changes[..],
            [Change::Join(earlier)] if state.restarted_empty(earlier.id) == Some(this_node)
        );
        return is_stuck.then_some(RejoinStep::Cancel(plan.id));
    }
    if state.plans.iter().any(|plan| plan.is_in_progress() || has_turned_away(plan, this_node)) {
        return None;
    }

    let former = NodeSpec { zone: vacancy.zone.clone(), weight: vacancy.weight, ..spec };
    Some(RejoinStep::Join(Change::Join(former)))
}

/// Returns whether a plan that added the node was cancelled or has failed.
fn has_turned_away(plan: &Plan, node: NodeId) -> bool {
    let Phase::Aborted { reason, .. } = &plan.phase else { return false };
    let is_named = plan.changes.iter().flat_map(Change::nodes).any(|named| named == node);
    is_named && !matches!(reason, AbortReason::Superseded(_))
}

/// The reason why a node with a corrupt store does not become its own replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ReplacementObstacle {
    #[error("the cluster has no member of its name")]
    NotAMember,
    #[error("a recovery has left it out, and may lack its writes")]
    Recovered,
    #[error("the membership service has no majority without it")]
    MembershipNeedsIt,
    #[error("some partitions have no majority, or no intact replica, without it")]
    PartitionsNeedIt,
}

impl ReplacementObstacle {
    /// Returns whether waiting for other nodes does not help.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        match self {
            Self::NotAMember | Self::Recovered => true,
            Self::MembershipNeedsIt | Self::PartitionsNeedIt => false,
        }
    }
}

/// Checks that the cluster can do without the store of the node `name`, and returns that node's ID.
/// `state` must be confirmed by group 0, and `reports` must be fresh.
///
/// # Errors
/// Returns the first obstacle.
pub fn check_self_replacement(
    state: &ClusterState,
    name: &NodeName,
    reports: &Reports,
) -> Result<NodeId, ReplacementObstacle> {
    let evicted = state.departed.iter().filter(|(_, it)| it.is_evicted && it.name == *name);
    let last_evicted = evicted.max_by_key(|(_, departure)| departure.epoch).map(|(node, _)| *node);
    let registered = state.node_named(name).map(|record| record.registration.id);
    let former = registered.or(last_evicted).ok_or(ReplacementObstacle::NotAMember)?;
    if is_left_out(state, former) {
        return Err(ReplacementObstacle::Recovered);
    }

    let is_live = |node: NodeId| node != former && reports.contains_key(&node);
    let survey = Survey { state, reports, is_live };
    if survey.cluster_group().without_majority() > 0 {
        return Err(ReplacementObstacle::MembershipNeedsIt);
    }
    let partitions = survey.partitions();
    if partitions.without_majority() > 0 || partitions.unreadable > 0 {
        return Err(ReplacementObstacle::PartitionsNeedIt);
    }
    Ok(former)
}

fn is_left_out(state: &ClusterState, node: NodeId) -> bool {
    state.recoveries.iter().any(|recovery| recovery.lost_nodes.contains_key(&node))
}

/// Returns whether a partition was recovered after a node's eviction.
fn is_recovered_since_eviction(state: &ClusterState, node: NodeId) -> bool {
    let Some(departure) = state.departed.get(&node) else { return false };
    let published = state.epochs.iter().find(|record| record.epoch == departure.epoch);
    let evicted_ms = published.map_or(0, |record| record.activated_at_ms);

    state.recoveries.iter().any(|it| !it.survivors.is_empty() && it.at_ms >= evicted_ms)
}

/// Checks that the store that the node `former` has set aside may be deleted (I9). Its partitions are
/// unknown, so all must be healthy.
///
/// # Errors
/// Returns a permanent obstacle if there is one, and otherwise the first obstacle.
pub fn check_deletion(
    state: &ClusterState,
    former: NodeId,
    reports: &Reports,
) -> Result<(), DiscardObstacle> {
    if is_left_out(state, former) || is_recovered_since_eviction(state, former) {
        return Err(DiscardObstacle::Recovered);
    }
    if let Some((partition, _)) = stuck_partitions(reports).pop_first() {
        return Err(DiscardObstacle::UnreadableKeys(partition));
    }
    check_replaced(state, former, state.ring.partition_bits().partitions(), reports)
}

/// The reason why an evicted node keeps its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DiscardObstacle {
    #[error("its eviction is not complete")]
    StillMember,
    #[error("the new replicas of partition {0} are not verified yet")]
    Unverified(PartitionId),
    #[error("not all replicas of partition {0} are healthy")]
    Unhealthy(PartitionId),
    #[error("no running replica can read some keys of partition {0}")]
    UnreadableKeys(PartitionId),
    #[error("it may have writes that a recovery has lost")]
    Recovered,
    #[error("its replica of partition {0} may have writes that the cluster lacks")]
    OtherHistory(PartitionId),
}

impl DiscardObstacle {
    /// Returns whether only an operator may discard the data.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        match self {
            Self::Recovered | Self::OtherHistory(_) => true,
            Self::StillMember
            | Self::Unverified(_)
            | Self::Unhealthy(_)
            | Self::UnreadableKeys(_) => false,
        }
    }
}

/// How an evicted node gives up its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposal {
    Discard,
    /// The new node keeps the files until [`check_deletion`] passes.
    SetAside,
}

/// Decides how an evicted node gives up its store. `own` is its report, `reports` are fresh reports of the
/// other nodes, and `now_ms` is the cluster's wall time.
///
/// A discard waits for all owners. If an owner is not expected back, its repair may in turn wait for this
/// node, which then sets its store aside.
///
/// # Errors
/// Returns why the node must keep its store in place.
pub fn choose_disposal(
    state: &ClusterState,
    this_node: NodeId,
    own: &NodeReport,
    reports: &Reports,
    now_ms: u64,
) -> Result<Disposal, DiscardObstacle> {
    let Err(obstacle) = check_discard(state, this_node, own, reports) else {
        return Ok(Disposal::Discard);
    };
    if obstacle.is_permanent() {
        return Err(obstacle);
    }
    let Some(departure) = state.departed.get(&this_node).filter(|it| it.is_evicted) else {
        return Err(obstacle);
    };

    // A member of the same name ran in this node's place, so it does not return while this node runs.
    let is_lost = |member: &NodeSpec| {
        state.is_down(member.id)
            && (member.name == departure.name
                || is_reported_overdue(state, member.id, reports, now_ms))
    };
    if state.ring.nodes().iter().any(is_lost) && are_served_without(state, own, reports) {
        Ok(Disposal::SetAside)
    } else {
        Err(obstacle)
    }
}

/// Returns whether each partition in the report `own` has a majority and an intact leader on other nodes.
fn are_served_without(state: &ClusterState, own: &NodeReport, reports: &Reports) -> bool {
    let without_majority = state.without_majority();
    let has_intact_leader = |partition: PartitionId| {
        let mut replicas = reports.values().filter_map(|report| report.replica(partition));
        replicas.any(|it| it.raft.role == RaftRole::Leader && !it.raft.is_damaged)
    };

    let mut partitions = own.replicas.iter().map(|replica| replica.partition);
    partitions.all(|it| !without_majority.contains_key(&it) && has_intact_leader(it))
}

/// Checks that an evicted node may destroy all its replicas (I9 and I14). `own` is its report, and
/// `reports` are fresh reports of the other nodes.
///
/// # Errors
/// Returns a permanent obstacle if there is one, and otherwise the first obstacle.
pub fn check_discard(
    state: &ClusterState,
    this_node: NodeId,
    own: &NodeReport,
    reports: &Reports,
) -> Result<(), DiscardObstacle> {
    let is_dropped_by = |recovery: &Recovery| {
        let drops = |it: &ReplicaReport| recovery.drops(it.partition, ReplicaId(it.raft.replica));
        recovery.lost_nodes.contains_key(&this_node) || own.replicas.iter().any(drops)
    };
    if state.recoveries.iter().any(is_dropped_by) {
        return Err(DiscardObstacle::Recovered);
    }
    for replica in &own.replicas {
        check_history(replica, reports)?;
    }

    if !state.is_evicted(this_node) {
        return Err(DiscardObstacle::StillMember);
    }
    check_replaced(state, this_node, own.replicas.iter().map(|it| it.partition), reports)
}

/// Checks that no group counts on a node, and that these partitions are healthy.
fn check_replaced(
    state: &ClusterState,
    node: NodeId,
    mut partitions: impl Iterator<Item = PartitionId>,
    reports: &Reports,
) -> Result<(), DiscardObstacle> {
    let is_former_voter = state.group0_former.iter().any(|member| member.node == node);
    if state.is_needed(node) || is_former_voter {
        return Err(DiscardObstacle::StillMember);
    }
    if let Some(mv) = state.open_moves().find(|mv| mv.lose.is_some_and(|it| it.node == node)) {
        return Err(DiscardObstacle::Unverified(mv.partition));
    }

    match partitions.find(|partition| !are_owners_healthy(state, *partition, reports)) {
        Some(partition) => Err(DiscardObstacle::Unhealthy(partition)),
        None => Ok(()),
    }
}

fn check_history(own: &ReplicaReport, reports: &Reports) -> Result<(), DiscardObstacle> {
    let replicas = reports.values().filter_map(|report| report.replica(own.partition));
    let leaders = replicas.map(|it| &it.raft).filter(|raft| raft.role == RaftRole::Leader);
    let is_ahead = leaders
        .max_by_key(|leader| leader.term)
        .is_some_and(|leader| own.raft.commit > leader.last || own.raft.last_term > leader.term);

    match own.raft.is_set_aside || is_ahead {
        true => Err(DiscardObstacle::OtherHistory(own.partition)),
        false => Ok(()),
    }
}

/// Returns whether all owners respond, are the only voters, and follow one leader that knows of no
/// difference between them.
fn are_owners_healthy(state: &ClusterState, partition: PartitionId, reports: &Reports) -> bool {
    let owners: BTreeSet<NodeId> = state.replicas_of(partition).iter().map(|it| it.node).collect();
    let replica_of = |node: NodeId| -> Option<&RaftReport> {
        let report = reports.get(&node).filter(|report| report.stall().is_none())?;
        Some(&report.replica(partition)?.raft)
    };
    let Some(replicas) = owners.iter().map(|it| replica_of(*it)).collect::<Option<Vec<_>>>() else {
        return false;
    };
    let Some(leader) = replicas.iter().find(|raft| raft.role == RaftRole::Leader) else {
        return false;
    };

    let is_healthy = |raft: &&RaftReport| {
        raft.voters.iter().copied().collect::<BTreeSet<_>>() == owners
            && raft.voters_outgoing.is_empty()
            && raft.term == leader.term
            && raft.difference.is_none()
            && !raft.is_set_aside
            && !raft.is_damaged
    };
    replicas.iter().all(is_healthy)
}
