//! Maps the rejections of operator commands to problem codes and hints.

use kvapi::{Problem, ProblemCode};
use kvcore::cluster::ClusterRejection;
use placement::{Change, NodeId, PlanRejection};

use super::CommandRejection;
use crate::status::advice::plan_step;
use crate::status::draft::DraftRejection;
use crate::status::plans::{name_of, with_names};
use crate::status::preconditions::{
    can_cancel, can_drain, can_remove, can_roll_back, is_staged, plan_to_wait_for,
};
use crate::view::View;

impl CommandRejection {
    /// Returns the response for this rejection. The view resolves node IDs to names.
    #[must_use]
    pub fn problem(&self, view: Option<&View>) -> Problem {
        let detail = view.map_or_else(|| self.to_string(), |view| with_names(self, view));
        let problem = |code| Problem::new(code, detail.clone());
        let violated = |rule: &str| {
            Problem::new(ProblemCode::PlanRefused, format!("{rule}: {detail}")).with_rule(rule)
        };

        match self {
        Self::Cluster(rejection) => cluster_rejection(rejection, &detail, view),
        Self::Draft(rejection) => {
            let problem = violated(rejection.rule());
            match rejection {
                DraftRejection::Rule(
                    PlanRejection::UnknownNode { .. } | PlanRejection::AlreadyMember { .. },
                ) => problem.with_hint("kvctl node ls"),
                DraftRejection::Rule(
                    PlanRejection::DuplicateChange { .. }
                    | PlanRejection::DuplicateSubject { .. }
                    | PlanRejection::TooManyChanges { .. },
                ) => problem.with_hint("kvctl plan show"),
                DraftRejection::Rule(PlanRejection::RepairFirst { .. }) => problem.with_hint(
                    "`kvctl plan show` lists the staged changes, and `kvctl plan clear` discards them",
                ),
                DraftRejection::Rule(PlanRejection::ZoneLoss { .. }) => problem.with_hint(
                    "no zone may hold half of a partition's replicas: use an odd replication \
                     factor, and add nodes to the smallest zones",
                ),
                DraftRejection::StillAlive { .. } => problem.with_hint("kvctl status"),
                DraftRejection::Displaced { node } => match view {
                    Some(view) if can_remove(view, *node) => problem.with_hint(format!(
                        "run `kvctl remove {}`, and try again when the node is listed as a spare",
                        name_of(view, *node)
                    )),
                    _ => problem.with_hint("kvctl status"),
                },
                DraftRejection::Rule(_) | DraftRejection::DiskSpace { .. } => problem,
            }
        }
        Self::NoSuchNode { name: _ } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl node ls")
        }
        Self::Replaceable { name: _ }
            if view.is_some_and(|it| !it.state.draft.is_empty()) =>
        {
            violated("already-member").with_hint("kvctl plan show")
        }
        Self::Replaceable { name } => {
            violated("already-member").with_hint(format!("kvctl replace {name}"))
        }
        Self::NotLost { name } => violated("live-node").with_hint(format!(
            "`kvctl migrate ls` shows whether {name} has already been replaced; to replace a live \
             node, choose or start a spare, then `kvctl replace {name} NEW`"
        )),
        Self::NoReplacement { name: _ } => problem(ProblemCode::NoSuchNode),
        Self::AlreadyPublished { plan } => {
            let undoable =
                view.and_then(|view| view.state.plan(*plan).filter(|it| can_roll_back(view, it)));
            problem(ProblemCode::WrongPhase)
                .with_hint(undoable.map_or("kvctl status", |it| it.rollback_command()))
        }
        Self::NothingToReplace { name: _ } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl status")
        }
        Self::NoPlan => problem(ProblemCode::NoSuchPlan).with_hint("kvctl migrate ls"),
        Self::Stale(_) => problem(ProblemCode::StalePlan).with_hint("kvctl plan show"),
        Self::LostNodesChanged { lost: _ } => {
            problem(ProblemCode::StalePlan).with_hint("kvctl recover")
        }
        Self::NotUpgraded { nodes: _ }
        | Self::Needed { .. }
        | Self::Unmeasured { .. }
        | Self::StillReached { .. } => {
            problem(ProblemCode::Conflict).with_hint("kvctl status")
        }
        Self::Malformed { reason: _ } => problem(ProblemCode::MalformedRequest),
}
    }
}

/// Explains how to retire a node that cannot be removed because it is up.
fn live_node_hint(view: &View, node: NodeId) -> String {
    let name = name_of(view, node);
    if view.state.ring.topology().get(node).is_none() {
        let mut open_plans = view.state.plans.iter().filter(|plan| !plan.is_over());
        let plan = open_plans
            .rfind(|plan| plan.changes.iter().flat_map(Change::nodes).any(|named| named == node));
        return match plan {
            Some(plan) => {
                format!("{name} is part of plan {}: `kvctl status` shows the next step", plan.id)
            }
            None => format!("{name} holds no data: stop it, and try again when it is down"),
        };
    }

    if is_staged(view, node) {
        return "kvctl plan clear".to_owned();
    }
    if !view.state.draft.is_empty() {
        return format!(
            "apply or clear the staged changes (`kvctl plan show`), then drain or replace {name}"
        );
    }

    // Whether a drain will be possible depends on how the plan ends.
    if let Some(plan) = plan_to_wait_for(view) {
        return format!(
            "wait until plan {} is in effect (`kvctl migrate watch`), then drain or replace {name}",
            plan.id
        );
    }

    match can_drain(view, node) {
        true => format!("kvctl drain {name}"),
        false => format!("choose or start a spare, then `kvctl replace {name} NEW`"),
    }
}

/// Maps a rejection by group 0.
fn cluster_rejection(rejection: &ClusterRejection, detail: &str, view: Option<&View>) -> Problem {
    let problem = |code| Problem::new(code, detail);
    let violated = |rule: &str| {
        Problem::new(ProblemCode::PlanRefused, format!("{rule}: {detail}")).with_rule(rule)
    };

    match rejection {
        ClusterRejection::NotDown { node } => match view {
            Some(view) => violated("live-node").with_hint(live_node_hint(view, *node)),
            None => violated("live-node"),
        },
        ClusterRejection::Unprotected { rule, reason: _ } => violated(rule),
        ClusterRejection::NameTaken { .. } | ClusterRejection::NameLeaving { .. } => {
            problem(ProblemCode::NameTaken)
        }
        ClusterRejection::StaleEpoch { .. } | ClusterRejection::StaleDraft => {
            problem(ProblemCode::StalePlan).with_hint("kvctl plan show")
        }
        ClusterRejection::NoSuchPlan { .. } => {
            problem(ProblemCode::NoSuchPlan).with_hint("kvctl migrate ls")
        }
        ClusterRejection::NoSuchNode { .. } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl node ls")
        }
        ClusterRejection::Evicted { .. } => problem(ProblemCode::Barred),
        ClusterRejection::PlanInProgress { plan } => {
            let step = view.and_then(|view| plan_step(view, view.state.plan(*plan)?));
            problem(ProblemCode::PlanUnderWay)
                .with_hint(step.as_deref().unwrap_or("kvctl migrate watch"))
        }
        ClusterRejection::WrongPhase { plan, .. } => {
            let plan = view.and_then(|view| Some((view, view.state.plan(*plan)?)));
            problem(ProblemCode::WrongPhase).with_hint(match plan {
                Some((view, plan)) if can_roll_back(view, plan) => plan.rollback_command(),
                Some((_, plan)) if can_cancel(plan) => "kvctl migrate cancel",
                Some((_, plan)) if !plan.is_over() => "kvctl migrate watch",
                _ => "kvctl migrate ls",
            })
        }
        ClusterRejection::AlreadyStaged { .. }
        | ClusterRejection::SubjectStaged { .. }
        | ClusterRejection::DraftFull => {
            problem(ProblemCode::Conflict).with_hint("kvctl plan show")
        }
        ClusterRejection::UnsafeMaintenance { other, .. } => {
            let other = view.map_or_else(|| other.to_string(), |view| name_of(view, *other));
            problem(ProblemCode::Conflict).with_hint(format!(
                "finish the work on {other} and run `kvctl node maintenance off {other}`, or override this rule with --force"
            ))
        }
        ClusterRejection::AlreadyInMaintenance { .. } => problem(ProblemCode::Conflict)
            .with_hint("`kvctl events` shows who started the maintenance"),
        ClusterRejection::LevelTooLow { .. } => {
            problem(ProblemCode::Conflict).with_hint("kvctl upgrade finish")
        }
        ClusterRejection::StillNeeded { .. }
        | ClusterRejection::HasMajority { .. }
        | ClusterRejection::NoSuchReplica { .. } => {
            problem(ProblemCode::Conflict).with_hint("kvctl status")
        }
        ClusterRejection::LevelNotConfirmed { .. }
        | ClusterRejection::ZoneInUse { .. }
        | ClusterRejection::InRing { .. }
        | ClusterRejection::IllegalRing { .. }
        | ClusterRejection::TooManyRateLimits
        | ClusterRejection::TooManyQuotas
        | ClusterRejection::TooManyTokens
        | ClusterRejection::TokenNameTaken { .. }
        | ClusterRejection::TokenRevoked { .. }
        | ClusterRejection::TokenIdTaken { .. }
        | ClusterRejection::NotReady { .. } => problem(ProblemCode::Conflict),
    }
}
