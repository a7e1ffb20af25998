//! Maps the errors that only the HTTP frontend returns to problem codes.

use axum::response::{IntoResponse, Response};
use http::Uri;
use kvapi::problem::{Outcome, Retry};
use kvapi::{ConditionError, KeyPathError, Problem, ProblemCode};
use kvcore::cluster::ClusterRefusal;
use kvcore::decisions::bootstrap::InitError;
use placement::PlanRefusal;

use crate::control::commands::CommandError;
use crate::frontend::rejection::{ApiError, chain, of_request, refuse};
use crate::rpc::error::RequestError;
use crate::service::TransferError;
use crate::status::advice::plan_step;
use crate::status::draft::DraftRefusal;
use crate::status::plans::{name_of, with_names};
use crate::status::possible::{can_cancel, can_drain, can_remove, can_roll_back, is_staged};
use crate::view::View;

/// The value of `Retry-After`.
pub const RETRY_AFTER_SECONDS: u32 = 1;

/// Maximum number of characters of an unknown path that the error repeats.
const PATH_SHOWN_MAX: usize = 128;

/// The response only carries the rejection as an extension. [`HttpServer`](super::dispatch::HttpServer) renders it.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut answer = Response::default();
        answer.extensions_mut().insert(self);
        answer
    }
}

/// The fallback handler for unknown paths.
pub async fn no_such_path(uri: Uri) -> ApiError {
    let shown: String = uri.path().chars().take(PATH_SHOWN_MAX).collect();
    refuse(ProblemCode::NoSuchRoute, format!("unknown API path `{shown}`"))
}

/// Returns the rejection for an unsupported method. The response's `Allow` header lists the supported ones.
#[must_use]
pub fn method_not_allowed() -> ApiError {
    refuse(ProblemCode::MethodNotAllowed, "method not allowed for this path")
}

/// The hint for an empty node whose seed belongs to a cluster.
pub const SEED_HINT: &str = "run `kvctl status` on the seed's node, and `kvctl recover` there if its cluster has lost its majority";

/// Maps an error from bootstrapping a cluster.
#[must_use]
pub fn of_init(error: InitError) -> ApiError {
    let detail = chain(&error);
    let problem = |code| Problem::new(code, detail);
    ApiError::from(match error {
        InitError::Unreachable { address: _, reason: _ } => problem(ProblemCode::NodeUnreachable),
        InitError::SameNode { first: _, second: _ } | InitError::Impossible(_) => {
            problem(ProblemCode::MalformedRequest)
        }
        InitError::NameTaken { name: _, first: _, second: _ } => problem(ProblemCode::NameTaken),
        InitError::OtherCluster { address: _, theirs: _, ours: _ } => {
            problem(ProblemCode::Conflict)
        }
        InitError::NotAFounder { address: _, node: _, cluster: _ } => {
            problem(ProblemCode::Conflict)
                .with_hint("`kvctl join`, or `kvctl recover` if the cluster has lost its majority")
        }
        InitError::Stranger { address: _, cluster: _ }
        | InitError::TooLate { cluster: _, epoch: _, address: _ } => {
            problem(ProblemCode::Conflict).with_hint("kvctl join NODE --now")
        }
        InitError::AllJoined { cluster: _ } => {
            problem(ProblemCode::AlreadyInitialised).with_hint("kvctl status")
        }
        InitError::Seed(_) => problem(ProblemCode::Conflict).with_hint(SEED_HINT),
        InitError::Refused { address: _, cluster: _, reason: _ } => problem(ProblemCode::Conflict),
        InitError::Interrupted { cluster: _, accepted: _, founders: _, address: _, reason: _ } => {
            problem(ProblemCode::OutcomeUnknown)
                .with_outcome(Outcome::Unknown, Retry::Safe)
                .with_hint("kvctl init, with the same nodes")
        }
    })
}

/// Maps an error of a leadership transfer.
#[must_use]
pub fn of_transfer(error: TransferError, view: Option<&View>) -> ApiError {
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
        TransferError::Request(error) => return of_request(error, view),
    })
}

/// Maps an error of an operator's command. The view resolves node IDs to names.
#[must_use]
pub fn of_order(error: &CommandError, view: Option<&View>) -> ApiError {
    let detail = view.map_or_else(|| error.to_string(), |view| with_names(error, view));
    let problem = |code| Problem::new(code, detail.clone());
    let broken = |rule: &str| {
        Problem::new(ProblemCode::PlanRefused, format!("{rule}: {detail}")).with_rule(rule)
    };
    ApiError::from(match error {
        CommandError::Request(error) => return of_request(error.clone(), view),
        CommandError::Cluster(refusal) => return of_cluster(refusal, &detail, view),
        CommandError::Draft(refusal) => {
            let problem = broken(refusal.rule());
            match refusal {
                DraftRefusal::Rule(
                    PlanRefusal::UnknownNode { .. } | PlanRefusal::AlreadyMember { .. },
                ) => problem.with_hint("kvctl node ls"),
                DraftRefusal::Rule(
                    PlanRefusal::DuplicateChange { .. } | PlanRefusal::TooManyChanges { .. },
                ) => problem.with_hint("kvctl plan show"),
                DraftRefusal::StillHeard { .. } => problem.with_hint("kvctl status"),
                DraftRefusal::Displaced { node } => match view {
                    Some(view) if can_remove(view, *node) => problem.with_hint(format!(
                        "run `kvctl remove {}`, and try again when the node is listed as a spare",
                        name_of(view, *node)
                    )),
                    _ => problem.with_hint("kvctl status"),
                },
                DraftRefusal::Rule(_) | DraftRefusal::DiskSpace { .. } => problem,
            }
        }
        CommandError::NoSuchNode { name: _ } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl node ls")
        }
        CommandError::Replaceable { name: _ }
            if view.is_some_and(|it| !it.state.draft.is_empty()) =>
        {
            broken("already-member").with_hint("kvctl plan show")
        }
        CommandError::Replaceable { name } => {
            broken("already-member").with_hint(format!("kvctl replace {name}"))
        }
        CommandError::NotLost { name } => broken("live-node").with_hint(format!(
            "`kvctl migrate ls` shows whether {name} has already been replaced; to replace a live \
             node, start another node, then `kvctl replace {name} NEW`"
        )),
        CommandError::NoReplacement { name: _ } => problem(ProblemCode::NoSuchNode),
        CommandError::AlreadyPublished { plan } => {
            let can_undo = |view: &View| Some(can_roll_back(view, view.state.plan(*plan)?));
            problem(ProblemCode::WrongPhase).with_hint(match view.and_then(can_undo) {
                Some(true) => "kvctl migrate rollback",
                Some(false) | None => "kvctl status",
            })
        }
        CommandError::NothingToReplace { name: _ } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl status")
        }
        CommandError::NoPlan => problem(ProblemCode::NoSuchPlan).with_hint("kvctl migrate ls"),
        CommandError::Stale(_) => problem(ProblemCode::StalePlan).with_hint("kvctl plan show"),
        CommandError::OthersGone { gone: _ } => {
            problem(ProblemCode::StalePlan).with_hint("kvctl recover")
        }
        CommandError::NotUpgraded { nodes: _ }
        | CommandError::Needed { .. }
        | CommandError::StillReached { .. } => {
            problem(ProblemCode::Conflict).with_hint("kvctl status")
        }
        CommandError::Malformed { reason: _ } => problem(ProblemCode::MalformedRequest),
        CommandError::Interrupted { reason: _ } => {
            problem(ProblemCode::Internal).with_outcome(Outcome::NotApplied, Retry::Safe)
        }
    })
}

/// Maps a rejection by group 0.
fn of_cluster(refusal: &ClusterRefusal, detail: &str, view: Option<&View>) -> ApiError {
    let problem = |code| Problem::new(code, detail);
    let broken = |rule: &str| {
        Problem::new(ProblemCode::PlanRefused, format!("{rule}: {detail}")).with_rule(rule)
    };
    ApiError::from(match refusal {
        ClusterRefusal::NotDown { node } => {
            let member = view.filter(|view| view.state.ring.topology().get(*node).is_some());
            let hint = |view: &View| match name_of(view, *node) {
                _ if is_staged(view, *node) => "kvctl plan clear".to_owned(),
                _ if !view.state.draft.is_empty() => "kvctl plan show".to_owned(),
                name if can_drain(view, *node) => format!("kvctl drain {name}"),
                name => format!("start another node, then `kvctl replace {name} NEW`"),
            };
            match member {
                Some(view) => broken("live-node").with_hint(hint(view)),
                None => broken("live-node"),
            }
        }
        ClusterRefusal::Unprotected { rule, reason: _ } => broken(rule),
        ClusterRefusal::NameTaken { .. } | ClusterRefusal::NameLeaving { .. } => {
            problem(ProblemCode::NameTaken)
        }
        ClusterRefusal::StaleEpoch { .. } | ClusterRefusal::StaleDraft => {
            problem(ProblemCode::StalePlan).with_hint("kvctl plan show")
        }
        ClusterRefusal::NoSuchPlan { .. } => {
            problem(ProblemCode::NoSuchPlan).with_hint("kvctl migrate ls")
        }
        ClusterRefusal::NoSuchNode { .. } => {
            problem(ProblemCode::NoSuchNode).with_hint("kvctl node ls")
        }
        ClusterRefusal::Barred { .. } => problem(ProblemCode::Barred),
        ClusterRefusal::PlanUnderWay { plan } => {
            let step = view.and_then(|view| plan_step(view, view.state.plan(*plan)?));
            problem(ProblemCode::PlanUnderWay)
                .with_hint(step.as_deref().unwrap_or("kvctl migrate watch"))
        }
        ClusterRefusal::WrongPhase { plan, .. } => {
            let plan = view.and_then(|view| Some((view, view.state.plan(*plan)?)));
            problem(ProblemCode::WrongPhase).with_hint(match plan {
                Some((view, plan)) if can_roll_back(view, plan) => "kvctl migrate rollback",
                Some((_, plan)) if can_cancel(plan) => "kvctl migrate cancel",
                Some((_, plan)) if !plan.is_over() => "kvctl migrate watch",
                _ => "kvctl migrate ls",
            })
        }
        ClusterRefusal::StagedAlready { .. } | ClusterRefusal::DraftFull => {
            problem(ProblemCode::Conflict).with_hint("kvctl plan show")
        }
        ClusterRefusal::LevelTooLow { .. } => {
            problem(ProblemCode::Conflict).with_hint("kvctl upgrade finish")
        }
        ClusterRefusal::StillNeeded { .. }
        | ClusterRefusal::HasMajority { .. }
        | ClusterRefusal::NoSuchReplica { .. } => {
            problem(ProblemCode::Conflict).with_hint("kvctl status")
        }
        ClusterRefusal::LevelNotAsked { .. }
        | ClusterRefusal::ZoneInUse { .. }
        | ClusterRefusal::InRing { .. }
        | ClusterRefusal::IllegalRing { .. }
        | ClusterRefusal::TooManyRateLimits
        | ClusterRefusal::TooManyTokens
        | ClusterRefusal::TokenNameTaken { .. }
        | ClusterRefusal::NotReady { .. } => problem(ProblemCode::Conflict),
    })
}

/// Maps an error in a key path.
#[must_use]
pub fn of_key(error: KeyPathError) -> ApiError {
    let code = match error {
        KeyPathError::Empty => ProblemCode::EmptyKey,
        KeyPathError::TooLong { bytes: _ } => ProblemCode::KeyTooLong,
        KeyPathError::BadEscape { at: _ } | KeyPathError::BadBase64 => ProblemCode::MalformedKey,
    };
    refuse(code, error.to_string())
}

/// Maps an error in a conditional header.
#[must_use]
pub fn of_condition(error: ConditionError) -> ApiError {
    refuse(ProblemCode::MalformedCondition, error.to_string())
}
