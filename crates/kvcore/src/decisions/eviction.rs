//! Decides which nodes the cluster evicts automatically, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use migration::Plan;
use placement::{Change, NodeId, Zone};
use thiserror::Error;

use crate::cluster::{ClusterState, group0_without};
use crate::level::Level;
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
    /// A repair plan with these changes should be applied.
    Due(Vec<Change>),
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
    }

    /// Returns when the repair delay of a node began, if it is running.
    #[must_use]
    pub fn unplanned_since(&self, node: NodeId) -> Option<Time> {
        self.unplanned_since.get(&node).copied()
    }

    /// Decides which nodes to evict. If a live node has registered under an evicted node's name, it
    /// replaces that node. Otherwise the replicas are spread over the remaining nodes.
    pub fn decide(&mut self, state: &ClusterState, now: Time) -> Eviction {
        let successor = |old| state.successor(old).filter(|new| !state.is_down(*new));
        let change = |old| match successor(old).and_then(|new| state.spec(new)) {
            Some(new) => Change::ReplaceLost { old, new },
            None => Change::Remove(old),
        };
        match overdue(state, &durations(&self.unplanned_since, now)) {
            None => Eviction::None,
            Some((nodes, Err(obstacle))) => Eviction::Blocked(nodes, obstacle),
            Some((_, Ok(()))) if now < self.not_before => Eviction::RetryLater,
            Some((nodes, Ok(()))) => {
                self.not_before = now + RETRY_PAUSE;
                Eviction::Due(nodes.into_iter().map(change).collect())
            }
        }
    }

    /// Returns the nodes to exclude if group 0's voters should be chosen again, or `None` if no
    /// change is due.
    #[must_use]
    pub fn outdated_voters(&self, state: &ClusterState, now: Time) -> Option<BTreeSet<NodeId>> {
        outdated_group0(state, &durations(&self.down_since, now))
    }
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
    let after = state.settings.repair_after().filter(|_| state.level >= Level::REPAIRS)?;
    let is_overdue = |node: &NodeId| {
        state.is_down(*node)
            && !state.maintenance.contains(node)
            && down_for.get(node).is_some_and(|it| *it >= after)
    };
    let (mut nodes, candidates): (BTreeSet<NodeId>, Vec<NodeId>) = match state.repair_in_progress()
    {
        None if !evicted.is_empty() => return None,
        Some(plan) => (plan.lost().collect(), state.stalling_nodes(plan).collect()),
        None => (BTreeSet::new(), state.ring.nodes().iter().map(|node| node.id).collect()),
    };
    let node =
        candidates.into_iter().filter(is_overdue).max_by_key(|node| (down_for[node], *node))?;
    // A replacement that has died is not in the ring yet.
    nodes.extend(state.ring.topology().get(node).map(|member| member.id));
    Some((nodes, obstacle(state, node).map_or(Ok(()), Err)))
}

/// Returns after how much downtime the cluster tries to evict a node, or `None` if it would not try.
#[must_use]
pub fn repair_delay(state: &ClusterState, node: NodeId) -> Option<Duration> {
    let applies = state.level >= Level::REPAIRS
        && state.ring.topology().get(node).is_some()
        && !state.maintenance.contains(&node)
        && obstacle(state, node).is_none();
    state.settings.repair_after().filter(|_| applies)
}

fn obstacle(state: &ClusterState, node: NodeId) -> Option<RepairObstacle> {
    let zone = &state.ring.topology().get(node)?.zone;
    // A plan that lowers the factor still has the old voters, and needs the eviction to finish.
    let is_settled = state.plans.iter().flat_map(|plan| &plan.moves).all(|mv| mv.stage.is_ended());
    let has_partitions = state.ring.tokens().any(|token| token.node == node);
    if state.ring.replication_factor().get() < 3 && is_settled && has_partitions {
        return Some(RepairObstacle::TooFewReplicas);
    }
    let in_zone: Vec<_> = state.ring.nodes().iter().filter(|other| other.zone == *zone).collect();
    // If the zone has only one node, the placement rules decide whether the other nodes can replace
    // it.
    let is_down = in_zone.len() > 1 && in_zone.iter().all(|other| state.is_down(other.id));
    is_down.then(|| RepairObstacle::ZoneDown(zone.clone()))
}

/// Returns the nodes to exclude if group 0's voters should be chosen again, or `None` if no change
/// is due. A change is due if a voter has been down for too long, or if other nodes are spread
/// better over zones.
pub(crate) fn outdated_group0(
    state: &ClusterState,
    down_for: &BTreeMap<NodeId, Duration>,
) -> Option<BTreeSet<NodeId>> {
    let after = state.settings.repair_after().filter(|_| state.level >= Level::REPAIRS)?;
    let excluded = down_for.iter().filter(|(node, it)| **it >= after && state.is_down(**node));
    let evicted = state.group0.iter().map(|it| it.node).filter(|node| state.is_evicted(*node));
    let excluded: BTreeSet<NodeId> = excluded.map(|(node, _)| *node).chain(evicted).collect();
    let chosen = group0_without(state, &excluded);
    let votes = |node: &NodeId| state.group0.iter().any(|member| member.node == *node);
    let is_unchanged = chosen.len() == state.group0.len() && chosen.iter().all(votes);
    (!is_unchanged && state.group0_former.is_empty()).then_some(excluded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Health;
    use crate::cluster::tests::bootstrapped;

    #[test]
    fn the_repair_delay_starts_over_when_a_zone_begins_to_return() {
        let (mut state, id) = (bootstrapped(&["a", "b", "c", "a", "b", "c"]), NodeId::from_u128);
        state.level = Level::REPAIRS;
        let (mut timers, delay) =
            (EvictionTimers::default(), state.settings.repair_after().unwrap());
        let mut decide = |state: &ClusterState, delays: u32| {
            let now = Time::default() + delay * delays;
            timers.observe(state, Duration::ZERO, now);
            timers.decide(state, now)
        };
        for node in [1, 4] {
            state.nodes.get_mut(&id(node)).unwrap().health = Health::Down;
        }
        assert_eq!(decide(&state, 0), Eviction::None);
        assert!(matches!(decide(&state, 2), Eviction::Blocked(..)));
        state.nodes.get_mut(&id(1)).unwrap().health = Health::Up;
        assert_eq!(decide(&state, 3), Eviction::None);
        assert_eq!(decide(&state, 4), Eviction::Due(vec![Change::Remove(id(4))]));
    }
}
