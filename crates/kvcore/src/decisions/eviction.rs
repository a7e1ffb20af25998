//! Decides which nodes the cluster evicts automatically, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use migration::{AbortReason, Member, Phase, Plan, PlanKind};
use placement::{Change, Hindrance, NodeId, PartitionId, Zone};
use thiserror::Error;

use crate::cluster::{ClusterState, group0_without, replacement_in};
use crate::report::{NodeReport, Reports};
use crate::time::Time;

/// A view of this age resets the timers, because nodes may have come back unnoticed. No election of
/// group 0 takes this long.
const VIEW_AGE_MAX: Duration = Duration::from_secs(30);
/// The pause between attempts, because each attempt surveys the whole cluster.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Tracks how long nodes have been down. Every node runs these timers, so that a new leader of
/// group 0 does not start from zero.
#[derive(Debug, Default)]
pub struct EvictionTimers {
    down_since: BTreeMap<NodeId, Time>,
    /// Like `down_since`, but time in maintenance does not count.
    unplanned_since: BTreeMap<NodeId, Time>,
    /// The nodes whose whole zone was down at the last observation.
    in_zone_outage: BTreeSet<NodeId>,
    /// Since when each node's full disk has been blocking a repair.
    full_since: BTreeMap<NodeId, Time>,
    not_before: Time,
}

/// What group 0's leader should do about nodes that are down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// No node is overdue.
    None,
    /// The last attempt was too recent.
    RetryLater,
    /// These nodes are overdue, but cannot be evicted.
    Blocked(BTreeSet<NodeId>, RepairObstacle),
    /// The first of these plans that the rules accept should be applied.
    Due(Vec<Attempt>),
}

/// A repair plan to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// Evicts one more node.
    Evict(Vec<Change>),
    /// Starts the blocked repair again with other targets. Check the plan with
    /// [`check_detour`](super::targets::check_detour).
    Detour(Vec<Change>),
}

impl Attempt {
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        let (Self::Evict(changes) | Self::Detour(changes)) = self;
        changes
    }
}

impl EvictionTimers {
    /// Records which nodes are down in `state`, a view of the given `age`. Call this about once a
    /// second.
    pub fn observe(&mut self, state: &ClusterState, age: Duration, now: Time) {
        let is_down = |node: &NodeId| age < VIEW_AGE_MAX && state.is_down(*node);
        let is_unplanned = |node: &NodeId| is_down(node) && !state.maintenance.contains(node);
        // The nodes of a zone return one by one, so the first must not trigger the eviction of the others.
        let in_outage =
            state.nodes.keys().filter(|it| state.is_down(**it) && obstacle(state, **it).is_some());
        let before = std::mem::replace(&mut self.in_zone_outage, in_outage.copied().collect());
        for node in before.difference(&self.in_zone_outage) {
            self.unplanned_since.remove(node);
        }
        track(&mut self.down_since, state, now, is_down);
        track(&mut self.unplanned_since, state, now, is_unplanned);

        let blockers = state.blocked_repair().map(|plan| state.blockers(plan)).unwrap_or_default();
        let is_full = |node: &NodeId| blockers.get(node).is_some_and(|why| *why != Hindrance::Down);
        track(&mut self.full_since, state, now, is_full);
    }

    /// Returns when the repair delay of a node began, if it is running.
    #[must_use]
    pub fn unplanned_since(&self, node: NodeId) -> Option<Time> {
        self.unplanned_since.get(&node).copied()
    }

    /// Decides which nodes to evict. If a live node has registered under an evicted node's name, it
    /// replaces that node. Otherwise the replicas are spread over the remaining nodes.
    pub fn decide(&mut self, state: &ClusterState, now: Time) -> Eviction {
        let mut attempts = Vec::new();
        let mut otherwise = Eviction::None;
        match overdue(state, &durations(&self.unplanned_since, now)) {
            None => {}
            Some((nodes, Err(obstacle))) => otherwise = Eviction::Blocked(nodes, obstacle),
            Some((nodes, Ok(()))) => attempts.push(Attempt::Evict(repair_changes(state, &nodes))),
        }

        if let Some(repair) =
            state.blocked_repair().filter(|plan| self.has_waited_enough(state, plan, now))
        {
            attempts.push(Attempt::Detour(repair_changes(state, &repair.lost().collect())));
        }

        if attempts.is_empty() {
            return otherwise;
        }
        if now < self.not_before {
            return Eviction::RetryLater;
        }

        self.not_before = now + RETRY_PAUSE;
        Eviction::Due(attempts)
    }

    /// Returns whether a node has blocked a repair for the repair delay. The delay doubles with each
    /// restart, so that flapping nodes cannot keep the repair from finishing.
    fn has_waited_enough(&self, state: &ClusterState, repair: &Plan, now: Time) -> bool {
        let Some(delay) = state.settings.repair_after().filter(|_| !repair.paused) else {
            return false;
        };

        let is_earlier_attempt = |plan: &&Plan| {
            matches!(plan.phase, Phase::Aborted { reason: AbortReason::Superseded(_), .. })
                && plan.lost().eq(repair.lost())
        };
        let earlier = state.plans.iter().rev().skip(1).take_while(is_earlier_attempt);
        let delay = earlier.fold(delay, |delay, _| delay.saturating_mul(2));

        let since = |node| self.down_since.get(&node).or(self.full_since.get(&node));
        state.blockers(repair).into_keys().filter_map(since).any(|since| now.since(*since) >= delay)
    }

    /// Returns the idle spares that have been down for the repair delay.
    #[must_use]
    pub fn overdue_spares(&self, state: &ClusterState, now: Time) -> Vec<NodeId> {
        let Some(delay) = state.settings.repair_after() else { return Vec::new() };

        let overdue = self.unplanned_since.iter().filter(|(_, since)| now.since(**since) >= delay);
        overdue.map(|(node, _)| *node).filter(|node| state.is_idle_spare(*node)).collect()
    }

    /// Returns the nodes to exclude if group 0's voters should be chosen again, or `None` if no
    /// change is due.
    #[must_use]
    pub fn outdated_voters(&self, state: &ClusterState, now: Time) -> Option<BTreeSet<NodeId>> {
        outdated_group0(state, &durations(&self.down_since, now))
    }
}

/// Returns the changes of a repair that evicts these nodes. It keeps the joins of the plan that it
/// supersedes if they are part of a repair, or if it would otherwise have too few nodes.
pub(super) fn repair_changes(state: &ClusterState, lost: &BTreeSet<NodeId>) -> Vec<Change> {
    let eviction = |node: &NodeId| match state.eviction_of(*node) {
        change if displaces_awaited_node(state, &change) => Change::Remove(*node),
        change => change,
    };
    let mut changes: Vec<Change> = lost.iter().map(eviction).collect();

    if let Some(plan) = state.moving_plan() {
        let is_needed = !leaves_enough_nodes(state, &changes) && state.is_blocked(plan);
        if is_needed || plan.lost().next().is_some() {
            changes.extend(state.live_joins(plan));
        }
    }
    changes
}

/// Returns whether a change gives the place of a node that a partition needs for its majority to a node
/// of the same name.
///
/// No automatic repair does that. The new node may be the same machine without its volume. The partition
/// recovers only if the volume returns, and the new node's replicas and votes disappear then.
pub(super) fn displaces_awaited_node(state: &ClusterState, change: &Change) -> bool {
    let Change::ReplaceLost { old, new } = change else { return false };
    let has_same_name = state.nodes.get(old).is_some_and(|it| it.registration.name == new.name);

    has_same_name && state.awaited_nodes().contains(old)
}

/// Returns whether an automatic repair must stay unpublished, because a partition has lost its majority
/// since the repair began.
#[must_use]
pub fn is_repair_held(state: &ClusterState, plan: &Plan) -> bool {
    plan.kind == PlanKind::Repair
        && plan.changes.iter().any(|change| displaces_awaited_node(state, change))
}

fn leaves_enough_nodes(state: &ClusterState, changes: &[Change]) -> bool {
    let joining = changes.iter().filter(|change| matches!(change, Change::Join(_))).count();
    let leaving = changes
        .iter()
        .filter(|change| matches!(change, Change::Remove(_) | Change::Drain(_)))
        .count();

    state.ring.nodes().len() + joining >= state.ring.replication_factor().as_usize() + leaving
}

/// Returns the changes of an operator's plan. If it supersedes a blocked repair, it also evicts the overdue
/// nodes that block the repair, provided that enough nodes remain. `now_ms` is the cluster's wall time.
#[must_use]
pub fn changes_of_draft(
    state: &ClusterState,
    draft: &[Change],
    reports: &Reports,
    now_ms: u64,
) -> Vec<Change> {
    let Some(repair) = state.blocked_repair() else { return draft.to_vec() };

    let is_overdue = |node: &NodeId| is_reported_overdue(state, *node, reports, now_ms);
    let overdue = state.stalling_nodes(repair).filter(is_overdue).collect();

    let changes = state.with_blocked_repair(draft, &overdue);
    if leaves_enough_nodes(state, &changes) {
        changes
    } else {
        state.with_blocked_repair(draft, &BTreeSet::new())
    }
}

/// Returns whether some node's timer shows that `node` has been down for the repair delay.
pub(super) fn is_reported_overdue(
    state: &ClusterState,
    node: NodeId,
    reports: &Reports,
    now_ms: u64,
) -> bool {
    let downtime = |report: &NodeReport| {
        let since_ms = report.downtimes.get(&node)?.unplanned_since_ms?;
        Some(Duration::from_millis(now_ms.saturating_sub(since_ms)))
    };
    let downtime = reports.values().filter_map(downtime).max();
    repair_delay(state, node).is_some_and(|delay| downtime >= Some(delay))
}

fn track(
    since: &mut BTreeMap<NodeId, Time>,
    state: &ClusterState,
    now: Time,
    is_down: impl Fn(&NodeId) -> bool,
) {
    since.retain(|node, _| is_down(node));
    for node in state.nodes.keys().filter(|node| is_down(node)) {
        since.entry(*node).or_insert(now);
    }
}

fn durations(since: &BTreeMap<NodeId, Time>, now: Time) -> BTreeMap<NodeId, Duration> {
    since.iter().map(|(node, since)| (*node, now.since(*since))).collect()
}

/// The reason why an overdue node is not evicted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RepairObstacle {
    /// A zone outage usually ends for all of its nodes together, and the other zones could hardly
    /// absorb its data.
    #[error("all nodes of zone {0} are down, and a zone outage is not repaired automatically")]
    ZoneDown(Zone),
    /// An eviction would rebuild nothing, and would cost the node its place if it returns.
    #[error(
        "with fewer than three replicas, a partition cannot be rebuilt without the node's data; if that is lost, run `kvctl recover`"
    )]
    TooFewReplicas,
    #[error("it needs {0}, which is {1}")]
    NoAlternative(NodeId, Hindrance),
}

/// Returns the members that are due for eviction, if any, and the obstacle that prevents it, if
/// any.
///
/// `down_for` holds each node's downtime. Nodes are evicted one at a time, longest downtime first.
/// Nodes that a recovery has evicted are removed from the ring immediately and together. A repair
/// that is stalled on an overdue node restarts without that node too. Nodes in maintenance are
/// never overdue.
#[must_use]
pub fn overdue(
    state: &ClusterState,
    down_for: &BTreeMap<NodeId, Duration>,
) -> Option<(BTreeSet<NodeId>, Result<(), RepairObstacle>)> {
    let evicted = state.evicted_members();
    if !evicted.is_empty() {
        let evicts_all =
            |plan: &Plan| evicted.iter().all(|node| plan.lost().any(|lost| lost == *node));
        let is_in_progress = state.plans.iter().any(|plan| plan.is_moving() && evicts_all(plan));
        if !is_in_progress {
            return Some((evicted, Ok(())));
        }
    }

    let after = state.settings.repair_after()?;
    let is_overdue = |node: &NodeId| {
        state.is_down(*node)
            && !state.maintenance.contains(node)
            && down_for.get(node).is_some_and(|it| *it >= after)
    };

    let repair = state.repair_in_progress();
    let mut nodes: BTreeSet<NodeId> = repair.into_iter().flat_map(Plan::lost).collect();
    let candidates: Vec<NodeId> = match repair {
        None if !evicted.is_empty() => return None,
        // An operator is waiting for this plan. The next repair can follow it.
        Some(plan) if plan.kind == PlanKind::Changes && is_progressing(state, plan) => return None,
        Some(plan) => state.stalling_nodes(plan).collect(),
        None => state
            .ring
            .nodes()
            .iter()
            .map(|node| node.id)
            .filter(|node| !is_being_replaced(state, *node))
            .collect(),
    };

    let node =
        candidates.into_iter().filter(is_overdue).max_by_key(|node| (down_for[node], *node))?;
    // A replacement that has died is not in the ring yet.
    nodes.extend(state.ring.topology().get(node).map(|member| member.id));
    Some((nodes, obstacle(state, node).map_or(Ok(()), Err)))
}

fn is_being_replaced(state: &ClusterState, node: NodeId) -> bool {
    state
        .moving_plan()
        .is_some_and(|plan| replacement_in(plan, node).is_some() && is_progressing(state, plan))
}

fn is_progressing(state: &ClusterState, plan: &Plan) -> bool {
    !plan.paused && state.settings.transfer_rate(&plan.changes) > 0 && !state.is_blocked(plan)
}

/// Returns after how much downtime the cluster tries to evict a node, or `None` if it would not try.
#[must_use]
pub fn repair_delay(state: &ClusterState, node: NodeId) -> Option<Duration> {
    let applies = state.ring.topology().get(node).is_some()
        && !state.maintenance.contains(&node)
        && obstacle(state, node).is_none();
    state.settings.repair_after().filter(|_| applies)
}

fn obstacle(state: &ClusterState, node: NodeId) -> Option<RepairObstacle> {
    let zone = &state.ring.topology().get(node)?.zone;
    if !can_rebuild(state, node) {
        return Some(RepairObstacle::TooFewReplicas);
    }

    let in_zone: Vec<_> = state.ring.nodes().iter().filter(|other| other.zone == *zone).collect();
    // If the zone has only one node, the placement rules decide whether the other nodes can replace
    // it.
    let is_down = in_zone.len() > 1 && in_zone.iter().all(|other| state.is_down(other.id));
    is_down.then(|| RepairObstacle::ZoneDown(zone.clone()))
}

/// Returns whether the replication factor allows a repair of a member's replicas.
pub(super) fn can_rebuild(state: &ClusterState, node: NodeId) -> bool {
    state.ring.replication_factor().get() >= 3 || can_rebuild_without(state, node)
}

/// Returns whether a node owns nothing, or a partition whose other voters form a majority. Below three
/// replicas, that holds only until a plan has swapped the voters.
fn can_rebuild_without(state: &ClusterState, node: NodeId) -> bool {
    let is_owner = |partition: PartitionId| {
        state.replicas_of(partition).iter().any(|owner| owner.node == node)
    };
    let has_majority = |voters: &[Member]| {
        voters.iter().filter(|voter| voter.node != node).count() > voters.len() / 2
    };

    let mut owned = state.all_voters().filter(|(partition, _)| is_owner(*partition)).peekable();
    owned.peek().is_none() || owned.any(|(_, voters)| has_majority(&voters))
}

/// Returns the nodes to exclude if group 0's voters should be chosen again, or `None` if no change
/// is due. A change is due if a voter has been down for too long, if other nodes are spread
/// better over zones, or if the number of voters differs from the setting.
pub(crate) fn outdated_group0(
    state: &ClusterState,
    down_for: &BTreeMap<NodeId, Duration>,
) -> Option<BTreeSet<NodeId>> {
    if !state.group0_former.is_empty() {
        return None;
    }

    let after = state.settings.repair_after().unwrap_or(Duration::MAX);
    let excluded =
        down_for.iter().filter(|(node, downtime)| **downtime >= after && state.is_down(**node));
    let evicted = state.group0.iter().map(|it| it.node).filter(|node| state.is_evicted(*node));
    let excluded: BTreeSet<NodeId> = excluded.map(|(node, _)| *node).chain(evicted).collect();

    let votes = |node: &NodeId| state.group0.iter().any(|member| member.node == *node);
    let changes_voters = |excluded: &BTreeSet<NodeId>| {
        let chosen = group0_without(state, excluded, &BTreeSet::new());
        chosen.len() != state.group0.len() || !chosen.iter().all(votes)
    };
    if changes_voters(&excluded) {
        return Some(excluded);
    }

    // There may be enough live nodes to replace one voter. A node in maintenance is likelier to return.
    let voter =
        excluded.into_iter().filter(votes).min_by_key(|node| state.maintenance.contains(node))?;
    Some(BTreeSet::from([voter])).filter(changes_voters)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::cluster::Health;
    use crate::cluster::tests::bootstrapped;

    #[test]
    fn the_only_live_candidate_replaces_one_of_two_voters_that_are_down() {
        let mut state = bootstrapped(&["a", "b", "c", "a", "b", "c"]);
        let id = NodeId::from_u128;
        state.settings.group0_voters = Some(5);
        let replica = state.group0[0].replica;
        state.group0.extend([5, 6].map(|node| Member { replica, node: id(node) }));

        state.maintenance.insert(id(5));
        for node in [5, 6] {
            state.nodes.get_mut(&id(node)).unwrap().health = Health::Down;
        }
        let down_for = BTreeMap::from([5, 6].map(|node| (id(node), Duration::MAX)));
        assert_eq!(outdated_group0(&state, &down_for), Some(BTreeSet::from([id(6)])));

        state.group0[4].node = id(4);
        assert_eq!(outdated_group0(&state, &down_for), None);
    }

    #[test]
    fn the_repair_delay_starts_over_when_a_zone_begins_to_return() {
        let mut state = bootstrapped(&["a", "b", "c", "a", "b", "c"]);
        let id = NodeId::from_u128;
        let mut timers = EvictionTimers::default();
        let delay = state.settings.repair_after().unwrap();
        let mut decide = |state: &ClusterState, delays: u32| {
            let now = Time::default() + delay * delays;
            timers.observe(state, Duration::ZERO, now);
            timers.decide(state, now)
        };
        for node in [1, 4] {
            state.nodes.get_mut(&id(node)).unwrap().health = Health::Down;
        }
        assert_eq!(decide(&state, 0), Eviction::None);
        assert_matches!(decide(&state, 2), Eviction::Blocked(..));
        state.nodes.get_mut(&id(1)).unwrap().health = Health::Up;
        assert_eq!(decide(&state, 3), Eviction::None);
        assert_eq!(
            decide(&state, 4),
            Eviction::Due(vec![Attempt::Evict(vec![Change::Remove(id(4))])])
        );
    }
}
