//! Decides what a plan does to the replication factor, and to the measures that the ring is balanced by.

use migration::{PlanKind, Policy, PolicyChange};
use placement::{BalanceBy, Change, PlanRejection, RingPlan};

use crate::cluster::command::{ClusterRejection, PlanProposal};
use crate::cluster::rules::unprotected;
use crate::cluster::state::ClusterState;

impl ClusterState {
    /// Computes the plan for these changes from the frozen inputs, so that every node gets the same plan.
    pub fn compute_plan(&self, changes: &[Change]) -> Result<RingPlan, PlanRejection> {
        placement::plan_restricted(
            &self.ring,
            changes,
            &self.settings.rules(),
            &self.weighting,
            &self.restrictions,
        )
    }

    /// Returns the measures that the ring is balanced by after these changes.
    #[must_use]
    pub fn balanced_by_after(&self, changes: &[Change]) -> BalanceBy {
        changes
            .iter()
            .filter_map(Change::rebalance)
            .fold(self.weighting.balanced_by, |all, it| all.union(it.by))
    }
}

/// Returns `None` for a plan that only changes the members. Rejects a lower factor without the operator's override.
pub(super) fn policy_change(
    state: &ClusterState,
    proposal: &PlanProposal,
) -> Result<Option<PolicyChange>, ClusterRejection> {
    let before = Policy {
        factor: state.ring.replication_factor(),
        balanced_by: state.weighting.balanced_by,
    };
    let mut after = Policy { balanced_by: state.balanced_by_after(&proposal.changes), ..before };
    let mut is_rebalance = proposal.changes.iter().any(|it| it.rebalance().is_some());
    let mut is_overridden = proposal.may_lower_factor;

    for change in &proposal.changes {
        if let Change::ReplicationFactor { factor, may_lower } = *change {
            after.factor = factor;
            is_overridden = may_lower;
        }
    }

    if let PlanKind::Rollback(of) = proposal.kind
        && let Some(undone) = state.plan(of)
    {
        is_rebalance = undone.policy.is_some();
        after = undone.policy.map_or(after, |it| it.before);
        // A later plan may have changed the factor, and have finished first.
        after.factor = undone.base.as_ref().map_or(after.factor, |it| it.replication_factor());
    }

    if after.factor < before.factor && !is_overridden {
        return Err(unprotected(&PlanRejection::LowerFactor {
            from: before.factor,
            to: after.factor,
        }));
    }
    Ok((is_rebalance || after != before).then_some(PolicyChange { before, after }))
}
