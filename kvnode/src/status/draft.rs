//! Computes the plan for staged changes, and rejects a plan that does not fit on the disks.

use std::sync::Arc;

use kvcore::Level;
use kvcore::cluster::PlanProposal;
use kvcore::decisions::links;
use kvcore::report::Reports;
use placement::{Change, NodeId, PlanRefusal, RingPlan};
use thiserror::Error;

use super::sizes::{Shortage, Sizes};
use super::verdict::is_displaced;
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

/// What is staged, as a plan: none if nothing is.
pub struct Draft {
    /// The view that it is made from.
    pub view: Arc<View>,
    /// The plan, or the rule that forbids it.
    pub prepared: Option<Result<Prepared, DraftRefusal>>,
}

/// Why staged changes make no plan.
#[derive(Clone, Debug, Error)]
pub enum DraftRefusal {
    /// They break a rule of placement.
    #[error(transparent)]
    Rule(#[from] PlanRefusal),
    /// What a node would receive does not fit on its disk.
    #[error(
        "{0}. Free disk space, or override this rule with --ignore-disk-space (HTTP: \
         ?ignore_disk_space=true)"
    )]
    DiskSpace(Shortage),
    /// A node that is to be evicted lives.
    #[error("node {node} is up: {witness} still receives its heartbeats. Fix the network")]
    StillHeard {
        /// The node.
        node: NodeId,
        /// One that hears it.
        witness: NodeId,
    },
    /// A node that is to enter the ring will not return: a node with another disk has its address.
    #[error("node {node} was restarted without its data, and must be removed before it can join")]
    Displaced {
        /// The node.
        node: NodeId,
    },
}

impl DraftRefusal {
    /// The rule, as a word that stays the same in every release.
    pub fn rule(&self) -> &'static str {
        match self {
            Self::Rule(refusal) => refusal.rule(),
            Self::DiskSpace(_) => DISK_SPACE,
            Self::StillHeard { .. } => "live-node",
            Self::Displaced { .. } => "lost-node",
        }
    }
}

/// A plan, and what the nodes hold that it is about.
#[derive(Debug)]
pub struct Prepared {
    /// The plan.
    pub plan: RingPlan,
    /// How much the nodes hold, receive and give up.
    pub sizes: Sizes,
    /// What the nodes have reported.
    pub reports: Reports,
}

impl Prepared {
    /// The command that starts the plan.
    #[must_use]
    pub fn proposal(&self, level: Level, at_ms: u64) -> PlanProposal {
        let mut proposal = PlanProposal::of(&self.plan, at_ms);
        if level >= Level::FAILURE_ISOLATION {
            proposal.snapshot_bytes.clone_from(&self.sizes.snapshots);
        }
        proposal
    }
}

/// Makes the plan for some changes. It takes time on a large ring, so it is nothing for an async thread.
pub fn prepare(view: &View, draft: &[Change], reports: Reports) -> Result<Prepared, DraftRefusal> {
    prepare_with(view, draft, reports, DiskRule::Enforce)
}

/// As [`prepare`], for a command that may override the rule `disk-space`.
pub fn prepare_with(
    view: &View,
    draft: &[Change],
    reports: Reports,
    disk_rule: DiskRule,
) -> Result<Prepared, DraftRefusal> {
    for node in draft.iter().filter_map(Change::lost) {
        if let Some(witness) = links::witness(&reports, node) {
            return Err(DraftRefusal::StillHeard { node, witness });
        }
    }
    let rules = view.state.settings.rules();
    let plan = placement::plan(&view.state.ring, draft, &rules)?;
    let is_new = |node: NodeId| view.state.ring.topology().get(node).is_none();
    for node in plan.nodes.iter().map(|movement| movement.node) {
        if is_new(node) && view.state.is_down(node) && is_displaced(&reports, node) {
            return Err(DraftRefusal::Displaced { node });
        }
    }
    let sizes = Sizes::new(view, &plan, &reports);
    match (sizes.shortage, disk_rule) {
        (Some(shortage), DiskRule::Enforce) => Err(DraftRefusal::DiskSpace(shortage)),
        (None, _) | (_, DiskRule::Ignore) => Ok(Prepared { plan, sizes, reports }),
    }
}
