//! Computes the plan for staged changes, and rejects a plan that does not fit on the disks.

use std::sync::Arc;

use kvcore::cluster::{ClusterCommand, PlanProposal};
use kvcore::decisions::eviction::{Attempt, RepairObstacle, changes_of_draft};
use kvcore::decisions::{links, targets};
use kvcore::report::Reports;
use migration::PlanKind;
use placement::{
    BalanceBy, Change, Measurements, NodeId, PlanRejection, Restrictions, RingPlan, Weighting,
};
use thiserror::Error;

use super::health_summary::is_displaced;
use super::sizes::{Shortage, Sizes};
use super::{balance, measurements, sizes};
use crate::view::View;

/// The name of the rule that a plan must fit on the disks.
pub const DISK_SPACE: &str = "disk-space";

/// Whether a plan that does not fit on a disk is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskRule {
    /// The plan is rejected.
    Enforce,
    /// An operator has overridden the rule. Transfers still stop at a node's reserve.
    Ignore,
}

/// The measurements and restrictions that a plan is computed from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// Those from when a change was last staged, so that a review and its plan agree.
    Frozen,
    /// Those in the reports, where they have any. For staging, and for an automatic repair.
    Fresh,
}

/// The plan for the staged changes.
pub struct Draft {
    /// The view from which the plan was computed.
    pub view: Arc<View>,
    /// The plan or its rejection. `None` if nothing is staged.
    pub prepared: Option<Result<Prepared, DraftRejection>>,
}

/// Why the staged changes are rejected.
#[derive(Clone, Debug, Error)]
pub enum DraftRejection {
    /// The changes violate a placement rule.
    #[error(transparent)]
    Rule(#[from] PlanRejection),
    /// The replicas that a node would receive do not fit on its disk.
    #[error(
        "{0}. Free disk space, or override this rule with --ignore-disk-space (HTTP: \
         ?ignore_disk_space=true)"
    )]
    DiskSpace(Shortage),
    /// A node that would be evicted is alive.
    #[error("node {node} is up: {witness} still receives its heartbeats. Fix the network")]
    StillAlive {
        node: NodeId,
        /// A node that still receives its heartbeats.
        witness: NodeId,
    },
    /// A node that would enter the ring cannot return, because a node with another data directory
    /// has its address.
    #[error("node {node} was restarted without its data, and must be removed before it can join")]
    Displaced { node: NodeId },
}

impl DraftRejection {
    /// Returns the name of the violated rule, which is stable across releases.
    pub fn rule(&self) -> &'static str {
        match self {
            Self::Rule(rejection) => rejection.rule(),
            Self::DiskSpace(_) => DISK_SPACE,
            Self::StillAlive { .. } => "live-node",
            Self::Displaced { .. } => "lost-node",
        }
    }
}

/// A plan, with the sizes and node reports that it was checked against.
#[derive(Debug)]
pub struct Prepared {
    pub plan: RingPlan,
    /// Bytes that the nodes hold, gain and lose.
    pub sizes: Sizes,
    pub reports: Reports,
    /// The measurements that the plan depends on, if it does.
    pub measurements: Option<Measurements>,
    pub restrictions: Restrictions,
    /// Empty with [`Basis::Fresh`], since nobody reviews that plan.
    pub balance: balance::Review,
}

impl Prepared {
    /// Returns the command that adds `changes` to the draft, and freezes the inputs of this plan.
    #[must_use]
    pub fn into_staging(self, changes: Vec<Change>) -> ClusterCommand {
        let Self { measurements, restrictions, .. } = self;
        ClusterCommand::StageRestricted {
            changes,
            measurements,
            restrictions: Box::new(restrictions),
        }
    }

    /// Returns the proposal that starts the plan.
    #[must_use]
    pub fn proposal(&self, at_ms: u64) -> PlanProposal {
        let snapshot_bytes = self.sizes.snapshots.clone();
        PlanProposal { snapshot_bytes, ..PlanProposal::of(&self.plan, at_ms) }
    }
}

/// Computes the plan for `draft`. This is slow on a large ring, so do not call it on an async
/// thread.
pub fn prepare(
    view: &View,
    draft: &[Change],
    reports: Reports,
) -> Result<Prepared, DraftRejection> {
    prepare_with(view, draft, reports, DiskRule::Enforce, Basis::Fresh)
}

/// Like [`prepare`], for a command that may override the rule `disk-space`.
pub fn prepare_with(
    view: &View,
    draft: &[Change],
    reports: Reports,
    disk_rule: DiskRule,
    basis: Basis,
) -> Result<Prepared, DraftRejection> {
    let changes = changes_of_draft(&view.state, draft, &reports, view.wall_ms());
    prepare_changes(view, &changes, reports, disk_rule, basis)
}

/// Why an automatic repair has no plan.
#[derive(Clone, Debug, Error)]
pub enum RepairRejection {
    #[error(transparent)]
    Draft(#[from] DraftRejection),
    #[error(transparent)]
    Blocked(#[from] RepairObstacle),
}

/// Returns the command that starts an automatic repair. This is as slow as [`prepare`].
pub fn prepare_repair(
    view: &View,
    attempt: &Attempt,
    reports: Reports,
    at_ms: u64,
) -> Result<ClusterCommand, RepairRejection> {
    let prepared =
        prepare_changes(view, attempt.changes(), reports, DiskRule::Enforce, Basis::Fresh)?;
    if let Attempt::Detour(_) = attempt {
        targets::check_detour(&view.state, &prepared.plan, &prepared.restrictions)?;
    }

    let proposal = prepared.proposal(at_ms);
    Ok(ClusterCommand::Apply(Box::new(PlanProposal { kind: PlanKind::Repair, ..proposal })))
}

fn prepare_changes(
    view: &View,
    changes: &[Change],
    reports: Reports,
    disk_rule: DiskRule,
    basis: Basis,
) -> Result<Prepared, DraftRejection> {
    let state = &view.state;
    for node in changes.iter().filter_map(Change::lost) {
        if let Some(witness) = links::witness(&reports, node) {
            return Err(DraftRejection::StillAlive { node, witness });
        }
    }

    let is_weighted = state.balanced_by_after(changes) != BalanceBy::COUNT;
    let weighting = match basis {
        _ if !is_weighted => Weighting {
            measurements: measurements::current(view, &reports),
            ..Weighting::default()
        },
        Basis::Frozen => state.weighting.clone(),
        Basis::Fresh => measurements::refreshed(view, &reports, changes),
    };
    let restrictions = match basis {
        Basis::Frozen => state.restrictions.clone(),
        Basis::Fresh => {
            let disks = if disk_rule == DiskRule::Enforce { &reports } else { &Reports::new() };
            targets::restrictions(state, disks, changes, sizes::measured(view, &reports))
        }
    };
    let plan = placement::plan_restricted(
        &state.ring,
        changes,
        &state.settings.rules(),
        &weighting,
        &restrictions,
    )?;

    let is_new = |node: NodeId| state.ring.topology().get(node).is_none();
    for node in plan.nodes.iter().map(|movement| movement.node) {
        if is_new(node) && state.is_down(node) && is_displaced(&reports, node) {
            return Err(DraftRejection::Displaced { node });
        }
    }

    let sizes = Sizes::new(view, &plan, &reports);
    if let Some(shortage) = sizes.shortage.filter(|_| disk_rule == DiskRule::Enforce) {
        return Err(DraftRejection::DiskSpace(shortage));
    }

    let measurements = is_weighted.then(|| weighting.measurements.clone());
    let balance = match basis {
        Basis::Frozen => balance::review(view, &reports, &plan, weighting),
        Basis::Fresh => balance::Review::default(),
    };
    Ok(Prepared { plan, sizes, reports, measurements, restrictions, balance })
}
