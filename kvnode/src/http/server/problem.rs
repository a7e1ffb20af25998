//! Maps the errors that only the HTTP frontend returns to problem codes.

use axum::response::{IntoResponse, Response};
use http::Uri;
use kvapi::problem::{Outcome, Retry};
use kvapi::{ConditionError, KeyPathError, Problem, ProblemCode};
use kvcore::cluster::ClusterRejection;
use kvcore::decisions::bootstrap::InitError;
use placement::{Change, NodeId, PlanRejection};

use crate::control::commands::CommandError;
use crate::frontend::rejection::{ApiError, error_chain, reject, request_rejection};
use crate::rpc::error::RequestError;
use crate::service::TransferError;
use crate::status::advice::plan_step;
use crate::status::draft::DraftRejection;
use crate::status::plans::{name_of, with_names};
use crate::status::preconditions::{
    can_cancel, can_drain, can_remove, can_roll_back, is_staged, plan_to_wait_for,
};
use crate::view::View;

/// The value of `Retry-After`.
pub const RETRY_AFTER_SECONDS: u32 = 1;

/// Maximum number of characters of an unknown path that the error repeats.
const PATH_SHOWN_MAX: usize = 128;

/// The response only carries the rejection as an extension.
/// [`HttpServer`](super::dispatch::HttpServer) renders it.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = Response::default();
        response.extensions_mut().insert(self);
        response
    }
}

/// The fallback handler for unknown paths.
pub async fn no_such_path(uri: Uri) -> ApiError {
    let shown: String = uri.path().chars().take(PATH_SHOWN_MAX).collect();
    reject(ProblemCode::NoSuchRoute, format!("unknown API path `{shown}`"))
}

/// Returns the rejection for an unsupported method. The response's `Allow` header lists the
/// supported ones.
#[must_use]
pub fn method_not_allowed() -> ApiError {
    reject(ProblemCode::MethodNotAllowed, "method not allowed for this path")
}

/// The hint for an empty node whose seed belongs to a cluster.
pub const SEED_HINT: &str = "run `kvctl status` on the seed's node, and `kvctl recover` there if its cluster has lost its majority";

/// Maps an error from bootstrapping a cluster.
#[must_use]
pub fn init_rejection(error: InitError) -> ApiError {
    let detail = error_chain(&error);
    let problem = |code| Problem::new(code, detail);

    ApiError::from(match error {
        InitError::Unreachable { address: _, reason: _ } => problem(ProblemCode::NodeUnreachable),
        InitError::SameNode { first: _, second: _ } | InitError::InvalidRing(_) => {
            problem(ProblemCode::MalformedRequest)
        }
        InitError::NameTaken { name: _, first: _, second: _ } => problem(ProblemCode::NameTaken),
        InitError::OtherCluster { address: _, actual: _, expected: _ } => {
            problem(ProblemCode::Conflict)
        }
        InitError::NotAnInitialNode { address: _, node: _, cluster: _ } => {
            problem(ProblemCode::Conflict)
                .with_hint("`kvctl join`, or `kvctl recover` if the cluster has lost its majority")
        }
        InitError::UnknownAddress { address: _, cluster: _ }
        | InitError::TooLate { cluster: _, epoch: _, address: _ } => {
            problem(ProblemCode::Conflict).with_hint("kvctl join NODE --now")
        }
        InitError::AllJoined { cluster: _ } => {
            problem(ProblemCode::AlreadyInitialised).with_hint("kvctl status")
        }
        InitError::Seed(_) => problem(ProblemCode::Conflict).with_hint(SEED_HINT),
        InitError::Rejected { address: _, cluster: _, reason: _ } => problem(ProblemCode::Conflict),
        InitError::Interrupted {
            cluster: _,
            accepted: _,
            initial_nodes: _,
            address: _,
            reason: _,
        } => problem(ProblemCode::OutcomeUnknown)
            .with_outcome(Outcome::Unknown, Retry::Safe)
            .with_hint("kvctl init, with the same nodes"),
    })
}

/// Maps an error of a leadership transfer.
#[must_use]
pub fn transfer_rejection(error: TransferError, view: Option<&View>) -> ApiError {
    let detail = error.to_string();
    let problem = |code| Problem::new(code, detail);
    ApiError::from(match error {
        TransferError::NoSuchNode { name: _ } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl node ls")
        }
        TransferError::NoSuchPartition { partition } => {
            problem(ProblemCode::NoSuchPartition).with_partition(partition)
        }
        TransferError::NotAnOwner { name: _, partition } => {
            problem(ProblemCode::Conflict).with_partition(partition).with_hint("kvctl ring show")
        }
        // Repeating a leadership transfer is harmless.
        TransferError::Request(RequestError::OutcomeUnknown) => {
            problem(ProblemCode::OutcomeUnknown).with_outcome(Outcome::Unknown, Retry::Safe)
        }
        TransferError::Request(error) => return request_rejection(error, view),
    })
}

/// Maps an error of an operator's command. The view resolves node IDs to names.
#[must_use]
pub fn command_rejection(error: &CommandError, view: Option<&View>) -> ApiError {
    let detail = view.map_or_else(|| error.to_string(), |view| with_names(error, view));
    let problem = |code| Problem::new(code, detail.clone());
    let violated = |rule: &str| {
        Problem::new(ProblemCode::PlanRefused, format!("{rule}: {detail}")).with_rule(rule)
    };

    ApiError::from(match error {
        CommandError::Request(error) => return request_rejection(error.clone(), view),
        CommandError::Cluster(rejection) => return cluster_rejection(rejection, &detail, view),
        CommandError::Draft(rejection) => {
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
        CommandError::NoSuchNode { name: _ } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl node ls")
        }
        CommandError::Replaceable { name: _ }
            if view.is_some_and(|it| !it.state.draft.is_empty()) =>
        {
            violated("already-member").with_hint("kvctl plan show")
        }
        CommandError::Replaceable { name } => {
            violated("already-member").with_hint(format!("kvctl replace {name}"))
        }
        CommandError::NotLost { name } => violated("live-node").with_hint(format!(
            "`kvctl migrate ls` shows whether {name} has already been replaced; to replace a live \
             node, choose or start a spare, then `kvctl replace {name} NEW`"
        )),
        CommandError::NoReplacement { name: _ } => problem(ProblemCode::NoSuchNode),
        CommandError::AlreadyPublished { plan } => {
            let undoable =
                view.and_then(|view| view.state.plan(*plan).filter(|it| can_roll_back(view, it)));
            problem(ProblemCode::WrongPhase)
                .with_hint(undoable.map_or("kvctl status", |it| it.rollback_command()))
        }
        CommandError::NothingToReplace { name: _ } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl status")
        }
        CommandError::NoPlan => problem(ProblemCode::NoSuchPlan).with_hint("kvctl migrate ls"),
        CommandError::Stale(_) => problem(ProblemCode::StalePlan).with_hint("kvctl plan show"),
        CommandError::LostNodesChanged { lost: _ } => {
            problem(ProblemCode::StalePlan).with_hint("kvctl recover")
        }
        CommandError::NotUpgraded { nodes: _ }
        | CommandError::Needed { .. }
        | CommandError::Unmeasured { .. }
        | CommandError::StillReached { .. } => {
            problem(ProblemCode::Conflict).with_hint("kvctl status")
        }
        CommandError::Malformed { reason: _ } => problem(ProblemCode::MalformedRequest),
        CommandError::Interrupted { reason: _ } => {
            problem(ProblemCode::Internal).with_outcome(Outcome::NotApplied, Retry::Safe)
        }
    })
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
fn cluster_rejection(rejection: &ClusterRejection, detail: &str, view: Option<&View>) -> ApiError {
    let problem = |code| Problem::new(code, detail);
    let violated = |rule: &str| {
        Problem::new(ProblemCode::PlanRefused, format!("{rule}: {detail}")).with_rule(rule)
    };

    ApiError::from(match rejection {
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
        | ClusterRejection::TooManyTokens
        | ClusterRejection::TokenNameTaken { .. }
        | ClusterRejection::NotReady { .. } => problem(ProblemCode::Conflict),
    })
}

/// Maps an error in a key path.
#[must_use]
pub fn key_rejection(error: KeyPathError) -> ApiError {
    let code = match error {
        KeyPathError::Empty => ProblemCode::EmptyKey,
        KeyPathError::TooLong { bytes: _ } => ProblemCode::KeyTooLong,
        KeyPathError::BadEscape { at: _ } | KeyPathError::BadBase64 => ProblemCode::MalformedKey,
    };
    reject(code, error.to_string())
}

/// Maps an error in a conditional header.
#[must_use]
pub fn condition_rejection(error: ConditionError) -> ApiError {
    reject(ProblemCode::MalformedCondition, error.to_string())
}
