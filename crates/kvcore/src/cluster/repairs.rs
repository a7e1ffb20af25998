//! What an unpublished repair waits for, and what the plan that supersedes it inherits.
//!
//! Here, a repair is any plan that evicts a node, whether an operator or the cluster has started it.

use std::collections::{BTreeMap, BTreeSet};

use migration::{Move, Obstacle, Plan, Stage, Step};
use placement::{Change, Hindrance, NodeId, Restrictions};

use super::rules::is_repair;
use super::state::ClusterState;
use crate::level::Level;

impl ClusterState {
    /// Returns the plan whose ring is not published yet.
    #[must_use]
    pub fn moving_plan(&self) -> Option<&Plan> {
        self.plans.iter().rfind(|plan| plan.is_moving())
    }

    /// Returns the unpublished repair, if it cannot finish as planned.
    #[must_use]
    pub fn blocked_repair(&self) -> Option<&Plan> {
        self.moving_plan().filter(|plan| plan.lost().next().is_some() && self.is_blocked(plan))
    }

    /// Returns whether an unpublished plan has a blocked move, or will have one.
    pub(crate) fn is_blocked(&self, plan: &Plan) -> bool {
        let is_blocked =
            |mv: &Move| matches!(mv.stage, Stage::Blocked { .. }) && !mv.stage.lacks_majority();

        self.level >= Level::RESTRICTED_PLANS
            && (plan.moves.iter().any(is_blocked) || !self.blockers(plan).is_empty())
    }

    /// Returns the nodes that keep an unpublished plan from being published.
    #[must_use]
    pub fn blockers(&self, plan: &Plan) -> BTreeMap<NodeId, Hindrance> {
        let leaving: BTreeSet<_> = plan.moves.iter().filter_map(|mv| mv.lose).collect();
        let without_majority = self.without_majority();

        let mut blockers = BTreeMap::new();
        for mv in plan.moves.iter().filter(|mv| !without_majority.contains_key(&mv.partition)) {
            if let Some((node, hindrance)) = full_disk_of(mv) {
                let known = blockers.entry(node).or_insert(hindrance);
                *known = hindrance.max(*known);
            }

            let staying =
                self.replicas_of(mv.partition).iter().filter(|owner| !leaving.contains(owner));
            let down = staying.chain(&mv.gain).filter(|member| self.is_down(member.node));
            blockers.extend(down.map(|member| (member.node, Hindrance::Down)));
        }
        blockers
    }

    /// Returns what this state shows about the nodes that a plan with these changes should avoid, and
    /// about the transfers that it can keep.
    #[must_use]
    pub fn known_restrictions(&self, changes: &[Change]) -> Restrictions {
        let mut restrictions = Restrictions::default();
        let Restrictions { avoided, transferred, .. } = &mut restrictions;
        avoided.extend(self.maintenance.iter().map(|node| (*node, Hindrance::Maintenance)));

        let evicts = changes.iter().any(|change| change.lost().is_some());
        if let Some(superseded) = self.moving_plan().filter(|_| evicts) {
            avoided.extend(self.blockers(superseded));

            let has_data = |mv: &&Move| {
                mv.stage.step() > Some(Step::Pending)
                    && full_disk_of(mv).is_none_or(|(node, _)| !mv.is_on(node))
            };
            let moves = superseded.moves.iter().filter(has_data);
            transferred.extend(moves.filter_map(|mv| Some((mv.partition, mv.gain?.node))));
        }

        let down = self.nodes.keys().filter(|node| self.is_down(**node));
        avoided.extend(down.map(|node| (*node, Hindrance::Down)));
        restrictions
    }

    /// Returns the changes of a plan for `draft`. If a repair is blocked, the plan supersedes it, and so
    /// must evict its nodes too. It then also evicts the nodes in `overdue`. A node in maintenance is
    /// evicted only if the draft names it.
    #[must_use]
    pub fn with_blocked_repair(&self, draft: &[Change], overdue: &BTreeSet<NodeId>) -> Vec<Change> {
        let Some(repair) = self.blocked_repair().filter(|_| !draft.is_empty() && !is_repair(draft))
        else {
            return draft.to_vec();
        };
        let is_in_draft =
            |node: &NodeId| draft.iter().flat_map(Change::nodes).any(|it| it == *node);
        let mut lost: BTreeSet<NodeId> = repair.lost().chain(overdue.iter().copied()).collect();
        lost.retain(|node| !self.is_spared(*node) || is_in_draft(node));

        let mut changes: Vec<Change> =
            draft.iter().map(|change| as_eviction(change, &lost)).collect();
        let evictions = lost.iter().map(|node| self.eviction_of(*node));
        for change in evictions.chain(self.live_joins(repair)) {
            let is_named = |node| changes.iter().flat_map(Change::nodes).any(|named| named == node);
            if !change.nodes().any(is_named) {
                changes.push(change);
            }
        }
        changes
    }

    /// Returns whether a node is exempt from the evictions that a plan inherits.
    pub(crate) fn is_spared(&self, node: NodeId) -> bool {
        self.level >= Level::RESTAGED_PLANS
            && self.maintenance.contains(&node)
            && !self.is_evicted(node)
    }

    /// Returns the change that evicts a node. The node's replacement is the node that the unpublished plan
    /// has chosen, or else a node that has registered under its name.
    pub(crate) fn eviction_of(&self, old: NodeId) -> Change {
        let plan = self.moving_plan().filter(|_| self.level >= Level::RESTRICTED_PLANS);
        let chosen = plan.and_then(|plan| replacement_in(plan, old));

        let new = chosen.into_iter().chain(self.successor(old)).find(|new| !self.is_down(*new));
        let planned = plan.filter(|_| self.level >= Level::REJOINS).zip(new);
        // The plan may have given the replacement another weight than it has registered.
        let planned = planned.and_then(|(plan, new)| plan.topology.get(new)).cloned();
        match planned.or_else(|| self.spec(new?)) {
            Some(new) => Change::ReplaceLost { old, new },
            None => Change::Remove(old),
        }
    }

    /// Returns a plan's joins of nodes that are up.
    pub(crate) fn live_joins<'a>(&'a self, plan: &'a Plan) -> impl Iterator<Item = Change> + 'a {
        let is_live_join =
            |change: &&Change| matches!(change, Change::Join(new) if !self.is_down(new.id));
        plan.changes.iter().filter(is_live_join).cloned()
    }
}

/// Returns the node that takes the place of `node` in a plan.
pub(crate) fn replacement_in(plan: &Plan, node: NodeId) -> Option<NodeId> {
    plan.changes.iter().find_map(|change| {
        let (Change::Replace { old, new } | Change::ReplaceLost { old, new }) = change else {
            return None;
        };
        (*old == node).then_some(new.id)
    })
}

/// Turns the drain or replacement of a lost node into its eviction.
fn as_eviction(change: &Change, lost: &BTreeSet<NodeId>) -> Change {
    match change.clone() {
        Change::Drain(node) if lost.contains(&node) => Change::Remove(node),
        Change::Replace { old, new } if lost.contains(&old) => Change::ReplaceLost { old, new },
        unaffected => unaffected,
    }
}

fn full_disk_of(mv: &Move) -> Option<(NodeId, Hindrance)> {
    match mv.stage {
        Stage::Blocked { reason: Obstacle::TargetDiskFull(node), .. } => {
            Some((node, Hindrance::NoSpace))
        }
        Stage::Blocked { reason: Obstacle::VoterDiskFull(node), .. } => {
            Some((node, Hindrance::Full))
        }
        Stage::Blocked { .. } | Stage::Running(_) | Stage::Done | Stage::Aborted(_) => None,
    }
}
