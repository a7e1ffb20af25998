//! Computes the plan for staged changes, and rejects a plan that does not fit on the disks.

use std::sync::Arc;

use kvcore::Level;
use kvcore::cluster::PlanProposal;
use kvcore::decisions::links;
use kvcore::report::Reports;
use placement::{BalanceBy, Change, Measurements, NodeId, PlanRejection, RingPlan, Weighting};
use thiserror::Error;

use super::health_summary::is_displaced;
use super::sizes::{Shortage, Sizes};
use super::{balance, measurements};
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

/// The measurements that a plan is computed from.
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
    /// Empty with [`Basis::Fresh`], since nobody reviews that plan.
    pub balance: balance::Review,
}

impl Prepared {
    /// Returns the proposal that starts the plan.
    #[must_use]
    pub fn proposal(&self, level: Level, at_ms: u64) -> PlanProposal {
        let mut proposal = PlanProposal::of(&self.plan, at_ms);
        if level >= Level::PLAN_SNAPSHOT_SIZES {
            proposal.snapshot_bytes.clone_from(&self.sizes.snapshots);
        }
        proposal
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
    for node in draft.iter().filter_map(Change::lost) {
        if let Some(witness) = links::witness(&reports, node) {
            return Err(DraftRejection::StillAlive { node, witness });
        }
    }
    let rules = view.state.settings.rules();
    let is_weighted = view.state.balanced_by_after(draft) != BalanceBy::COUNT;
    let weighting = match basis {
        _ if !is_weighted => Weighting {
            measurements: measurements::current(view, &reports),
            ..Weighting::default()
        },
        Basis::Frozen => view.state.weighting.clone(),
        Basis::Fresh => measurements::refreshed(view, &reports, draft),
    };
    let plan = placement::plan_weighted(&view.state.ring, draft, &rules, &weighting)?;
    let is_new = |node: NodeId| view.state.ring.topology().get(node).is_none();
    for node in plan.nodes.iter().map(|movement| movement.node) {
        if is_new(node) && view.state.is_down(node) && is_displaced(&reports, node) {
            return Err(DraftRejection::Displaced { node });
        }
    }
    let sizes = Sizes::new(view, &plan, &reports);
    match (sizes.shortage, disk_rule) {
        (Some(shortage), DiskRule::Enforce) => Err(DraftRejection::DiskSpace(shortage)),
        (None, _) | (_, DiskRule::Ignore) => {
            let measurements = is_weighted.then(|| weighting.measurements.clone());
            Ok(Prepared {
                balance: match basis {
                    Basis::Frozen => balance::review(view, &reports, &plan, weighting),
                    Basis::Fresh => balance::Review::default(),
                },
                plan,
                sizes,
                reports,
                measurements,
            })
        }
    }
}
