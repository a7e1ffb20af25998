//! Admin endpoints for plans, moves and cluster settings. See [`crate::control::commands`].

use std::sync::Arc;

use axum::extract::State;
use kvadmin::commands::CommandRejection;
use kvadmin::status::draft::DiskRule;
use kvadmin::status::{plans as describe, preview};
use kvapi::ProblemCode;
use kvapi::plans::{
    ApplyRequest, ClearRequest, ClusterSettings, Done, DraftAnswer, FORGET_NODE_PATH,
    MIGRATIONS_PATH, Migrations, ORDER_PATH, PLAN_APPLY_PATH, PLAN_CLEAR_PATH, PLAN_PATH,
    PLAN_STAGE_PATH, PLAN_START_PATH, PlanActionRequest, PlanAnswer, REMOVE_NODE_PATH,
    ROLLBACK_CHECK_PATH, RemoveNodeRequest, SETTINGS_PATH, SettingsRequest, StageRequest,
    StartPlanRequest, StartPlanResponse, WHY_PATH, WhyAnswer,
};
use kvcore::cluster::{ClusterRejection, SettingsChange};
use kvcore::settings::{ELECTION_TIMEOUT, ELECTION_TIMEOUT_MAX};
use migration::PlanId;
use placement::PartitionId;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::control::commands;
use crate::control::commands::CommandError;
use crate::control::survey;
use crate::frontend::rejection::{ApiError, reject};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, EmptyJson, Json, NoParams, Params};
use crate::http::server::problem::command_rejection;

/// Maximum grace period. A larger value most likely has the wrong unit.
const GRACE_MS_MAX: u64 = 100 * 365 * 24 * 3_600_000;

/// Minimum transfer rate. A lower rate is most likely a number without its unit.
const TRANSFER_BYTES_PER_SECOND_MIN: u64 = 1 << 10;
/// The rate that replaces a rate below the minimum.
const TRANSFER_BYTES_PER_SECOND_RAISED: u64 = 1 << 20;

type Reply<T> = Result<Json<T>, ApiError>;

impl App {
    /// Maps the error of an operator's command to a rejection that refers to nodes by name.
    pub(crate) fn rejection(&self, error: impl Into<CommandError>) -> ApiError {
        command_rejection(&error.into(), self.service().view().as_deref())
    }
}

/// Parameters of the requests that validate staged changes.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DraftParams {
    /// Override the rule `disk-space` for this request. Transfers still stop at a node's disk
    /// reserve.
    pub(super) ignore_disk_space: Option<bool>,
}

impl DraftParams {
    pub(super) fn disk_rule(&self) -> DiskRule {
        if self.ignore_disk_space == Some(true) { DiskRule::Ignore } else { DiskRule::Enforce }
    }
}

/// Get the staged changes and the resulting plan, or the rule that they violate.
#[utoipa::path(
    get,
    path = PLAN_PATH,
    params(DraftParams),
    responses((status = 200, description = "The staged changes and the resulting plan", body = DraftAnswer))
)]
pub async fn draft(
    State(app): State<Arc<App>>,
    Params(params): Params<DraftParams>,
    Deadline(deadline): Deadline,
) -> Reply<DraftAnswer> {
    let draft = commands::draft(app.admin(), params.disk_rule(), deadline).await;
    Ok(Json(preview::draft(&draft.map_err(|error| app.rejection(error))?)))
}

/// Stage changes. They are validated together with the changes that are already staged.
#[utoipa::path(
    post,
    path = PLAN_STAGE_PATH,
    params(DraftParams),
    request_body = StageRequest,
    responses((status = 200, description = "The staged changes and the resulting plan", body = DraftAnswer))
)]
pub async fn stage(
    State(app): State<Arc<App>>,
    Params(params): Params<DraftParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<StageRequest>,
) -> Reply<DraftAnswer> {
    if request.changes.is_empty() {
        return Err(reject(ProblemCode::MalformedRequest, "`changes` must not be empty"));
    }
    let staged = commands::stage(app.admin(), &request.changes, params.disk_rule(), deadline).await;
    staged.map_err(|error| app.rejection(error))?;
    draft(State(app), Params(params), Deadline(deadline)).await
}

/// Clear the staged changes.
#[utoipa::path(
    post,
    path = PLAN_CLEAR_PATH,
    request_body = ClearRequest,
    responses((status = 200, description = "The staged changes are cleared", body = Done))
)]
pub async fn clear(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    _: EmptyJson,
) -> Reply<Done> {
    commands::clear(app.admin(), deadline).await.map_err(|error| app.rejection(error))?;
    Ok(Json(Done {}))
}

/// Apply the staged changes if the epoch and digest still match the reviewed plan.
#[utoipa::path(
    post,
    path = PLAN_APPLY_PATH,
    params(DraftParams),
    request_body = ApplyRequest,
    responses((status = 200, description = "The plan has started", body = PlanAnswer))
)]
pub async fn apply(
    State(app): State<Arc<App>>,
    Params(params): Params<DraftParams>,
    Deadline(deadline): Deadline,
    Json(ApplyRequest { base_epoch, digest }): Json<ApplyRequest>,
) -> Reply<PlanAnswer> {
    let plan =
        commands::apply(app.admin(), base_epoch, &digest, params.disk_rule(), deadline).await;
    Ok(Json(PlanAnswer { plan: plan.map_err(|error| app.rejection(error))?.get() }))
}

/// Start a plan without staging it. Other staged changes stay staged.
#[utoipa::path(
    post,
    path = PLAN_START_PATH,
    params(DraftParams),
    request_body = StartPlanRequest,
    responses((status = 200, description = "The plan has started, or would be accepted", body = StartPlanResponse))
)]
pub async fn start_plan(
    State(app): State<Arc<App>>,
    Params(params): Params<DraftParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<StartPlanRequest>,
) -> Reply<StartPlanResponse> {
    let started = commands::start(app.admin(), &request, params.disk_rule(), deadline).await;
    let started = started.map_err(|error| app.rejection(error))?;

    let preview = preview::preview(&started.view, &started.prepared);
    Ok(Json(StartPlanResponse::new(started.plan.map(PlanId::get), preview)))
}

/// Forget a spare that is down. It may register again.
#[utoipa::path(
    post,
    path = FORGET_NODE_PATH,
    request_body = RemoveNodeRequest,
    responses((status = 200, description = "The spare is forgotten", body = Done))
)]
pub async fn forget_node(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(RemoveNodeRequest { node }): Json<RemoveNodeRequest>,
) -> Reply<Done> {
    let forgotten = commands::forget(app.admin(), &node, deadline).await;
    forgotten.map_err(|error| app.rejection(error))?;
    Ok(Json(Done {}))
}

/// Remove a node that is not in the ring, immediately and permanently.
#[utoipa::path(
    post,
    path = REMOVE_NODE_PATH,
    request_body = RemoveNodeRequest,
    responses((status = 200, description = "The node is removed", body = Done))
)]
pub async fn remove_node(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(RemoveNodeRequest { node }): Json<RemoveNodeRequest>,
) -> Reply<Done> {
    let evicted = commands::evict(app.admin(), &node, deadline).await;
    evicted.map_err(|error| app.rejection(error))?;
    Ok(Json(Done {}))
}

/// List the plans and their moves, newest first.
#[utoipa::path(
    get,
    path = MIGRATIONS_PATH,
    responses((status = 200, description = "The plans", body = Migrations))
)]
pub async fn migrations(State(app): State<Arc<App>>, _: Params<NoParams>) -> Reply<Migrations> {
    // If group 0 has no leader, this falls back to the local view.
    let view = commands::newest_view(app.admin()).await.map_err(|error| app.rejection(error))?;
    Ok(Json(describe::migrations(&view)))
}

/// Parameters of `GET /v1/admin/migrations/why`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WhyParams {
    /// Plan ID. Defaults to the latest plan, or to all plans if `partition` is set.
    plan: Option<u64>,
    /// Only the moves of this partition.
    partition: Option<u32>,
}

/// Explain what a plan or a partition's moves are waiting for, and suggest a command.
#[utoipa::path(
    get,
    path = WHY_PATH,
    params(WhyParams),
    responses((status = 200, description = "What the plan or its moves are waiting for", body = WhyAnswer))
)]
pub async fn why(
    State(app): State<Arc<App>>,
    Params(WhyParams { plan, partition }): Params<WhyParams>,
    Deadline(deadline): Deadline,
) -> Reply<WhyAnswer> {
    let view = commands::newest_view(app.admin()).await.map_err(|error| app.rejection(error))?;
    // Only the nodes' reports show whether a node is down or just unreachable from some peers.
    let reports = survey::reports(app.admin(), deadline).await;
    let plan = plan.map(PlanId);
    if let Some(plan) = plan.filter(|id| view.state.plan(*id).is_none()) {
        return Err(app.rejection(ClusterRejection::NoSuchPlan { plan }));
    }
    let Some(partition) = partition else {
        let plan = plan.and_then(|id| view.state.plan(id)).or_else(|| view.state.current_plan());
        let plan = plan.ok_or_else(|| app.rejection(CommandRejection::NoPlan))?;
        return Ok(Json(describe::why_plan(&view, plan, &reports)));
    };
    if partition >= view.state.ring.partition_bits().count() {
        let detail = format!("partition {partition} does not exist");
        return Err(reject(ProblemCode::NoSuchPartition, detail));
    }
    Ok(Json(describe::why_partition(&view, PartitionId::new(partition), plan, &reports)))
}

/// Parameters of the commands that act on a plan.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ActionParams {
    /// Permit a rollback that lowers the replication factor.
    #[serde(default)]
    reduce_redundancy: bool,
}

/// Pause, resume, cancel or roll back a plan, or end its grace period.
#[utoipa::path(
    post,
    path = ORDER_PATH,
    params(ActionParams),
    request_body = PlanActionRequest,
    responses((status = 200, description = "The command was accepted", body = PlanAnswer))
)]
pub async fn act(
    State(app): State<Arc<App>>,
    Params(ActionParams { reduce_redundancy }): Params<ActionParams>,
    Deadline(deadline): Deadline,
    Json(PlanActionRequest { order, plan }): Json<PlanActionRequest>,
) -> Reply<PlanAnswer> {
    let plan =
        commands::apply_action(app.admin(), order, plan.map(PlanId), reduce_redundancy, deadline)
            .await;
    Ok(Json(PlanAnswer { plan: plan.map_err(|error| app.rejection(error))?.get() }))
}

/// Parameters of `GET /v1/admin/migrations/rollback-check`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RollbackParams {
    /// Plan ID.
    plan: u64,
    /// Permit a rollback that lowers the replication factor.
    #[serde(default)]
    reduce_redundancy: bool,
}

/// Check whether a rollback of a plan would be accepted. If not, the response is the rollback's error.
#[utoipa::path(
    get,
    path = ROLLBACK_CHECK_PATH,
    params(RollbackParams),
    responses((status = 200, description = "A rollback would be accepted", body = Done))
)]
pub async fn check_rollback(
    State(app): State<Arc<App>>,
    Params(RollbackParams { plan, reduce_redundancy }): Params<RollbackParams>,
) -> Reply<Done> {
    commands::check_rollback(app.admin(), PlanId(plan), reduce_redundancy)
        .await
        .map_err(|error| app.rejection(error))?;
    Ok(Json(Done {}))
}

/// Get the cluster settings.
#[utoipa::path(
    get,
    path = SETTINGS_PATH,
    responses((status = 200, description = "The settings", body = ClusterSettings))
)]
pub async fn settings(State(app): State<Arc<App>>, _: Params<NoParams>) -> Reply<ClusterSettings> {
    let view = commands::newest_view(app.admin()).await.map_err(|error| app.rejection(error))?;
    Ok(Json(describe::settings(&view.state.settings)))
}

/// Update the cluster settings. Omitted settings are unchanged.
#[utoipa::path(
    post,
    path = SETTINGS_PATH,
    request_body = SettingsRequest,
    responses((status = 200, description = "The settings", body = ClusterSettings))
)]
pub async fn configure(
    State(app): State<Arc<App>>,
    no_params: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<SettingsRequest>,
) -> Reply<ClusterSettings> {
    check_settings(&request)?;
    if request.enable_redis_databases {
        super::databases::require_unused(&app, deadline).await?;
    }

    let SettingsRequest {
        copy_bytes_per_second,
        moves_per_node,
        grace_ms,
        repair_after_ms,
        membership_voters: group0_voters,
        scrub_every_ms,
        election_timeout_ms,
        enable_redis_databases,
        read_leases,
    } = request;
    let change = SettingsChange {
        copy_bytes_per_second: copy_bytes_per_second.map(usable_rate),
        moves_per_node,
        grace_ms,
        repair_after_ms,
        group0_voters,
        scrub_every_ms,
        election_timeout_ms,
        enable_redis_databases,
        read_leases,
    };
    let changed = commands::configure(app.admin(), change, deadline).await;
    changed.map_err(|error| app.rejection(error))?;

    settings(State(app), no_params).await
}

/// Rejects settings that are out of range.
fn check_settings(request: &SettingsRequest) -> Result<(), ApiError> {
    if request.moves_per_node == Some(0) {
        let detail = "`moves_per_node` must be at least 1; to pause transfers, set \
            `copy_bytes_per_second` to 0";
        return Err(reject(ProblemCode::MalformedRequest, detail));
    }

    if request.grace_ms.is_some_and(|grace_ms| grace_ms > GRACE_MS_MAX) {
        return Err(reject(ProblemCode::MalformedRequest, "`grace_ms` must be at most 100 years"));
    }

    check_election_timeout(request.election_timeout_ms)?;

    let is_invalid_delay = |after: u64| (1..1000).contains(&after) || after > GRACE_MS_MAX;
    if request.repair_after_ms.is_some_and(is_invalid_delay) {
        let detail = "`repair_after_ms` must be 0, or between 1 second and 100 years";
        return Err(reject(ProblemCode::MalformedRequest, detail));
    }

    if request.membership_voters.is_some_and(|voters| !matches!(voters, 3 | 5)) {
        return Err(reject(ProblemCode::MalformedRequest, "`membership_voters` must be 3 or 5"));
    }

    let is_invalid_period = |every: u64| (1..60_000).contains(&every) || every > GRACE_MS_MAX;
    if request.scrub_every_ms.is_some_and(is_invalid_period) {
        let detail = "`scrub_every_ms` must be 0, or between 1 minute and 100 years";
        return Err(reject(ProblemCode::MalformedRequest, detail));
    }

    Ok(())
}

/// Raises a transfer rate so low that no plan would ever finish. A rate of 0 is kept, and pauses
/// transfers.
fn usable_rate(rate: u64) -> u64 {
    if !(1..TRANSFER_BYTES_PER_SECOND_MIN).contains(&rate) {
        return rate;
    }
    tracing::warn!(
        "raised copy_bytes_per_second from {rate} bytes to 1MiB, because the minimum is 1KiB: if the \
         unit is missing, run `kvctl migrate throttle --bytes-per-second {rate}MiB`"
    );
    TRANSFER_BYTES_PER_SECOND_RAISED
}

/// Rejects an election timeout that nodes would not use.
pub(super) fn check_election_timeout(millis: Option<u64>) -> Result<(), ApiError> {
    let min = ELECTION_TIMEOUT.as_millis();
    let max = ELECTION_TIMEOUT_MAX.as_millis();
    match millis.filter(|millis| !(min..=max).contains(&u128::from(*millis))) {
        Some(millis) => Err(reject(
            ProblemCode::MalformedRequest,
            format!("the election timeout must be between {min} and {max} ms, not {millis} ms"),
        )),
        None => Ok(()),
    }
}
