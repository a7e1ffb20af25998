//! The calls of operators about plans, moves and settings, over [`crate::orders`].

use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use kvapi::ProblemCode;
use kvapi::plans::{
    ApplyRequest, ClearRequest, ClusterSettings, Done, DraftAnswer, MIGRATIONS_PATH, Migrations,
    ORDER_PATH, PLAN_APPLY_PATH, PLAN_CLEAR_PATH, PLAN_PATH, PLAN_STAGE_PATH, PlanActionRequest,
    PlanAnswer, REMOVE_NODE_PATH, RemoveNodeRequest, SETTINGS_PATH, SettingsRequest, StageRequest,
    WHY_PATH, WhyAnswer,
};
use kvcore::cluster::{ClusterRefusal, SettingsChange};
use migration::PlanId;
use placement::PartitionId;
use serde::Deserialize;
use utoipa::IntoParams;

use super::app::App;
use super::extract::{Deadline, EmptyJson, Json, NoParams, Params};
use super::problem::{Refusal, of_order, refuse};
use crate::describe::{plans as describe, preview};
use crate::orders::{self, OrderError};

/// The longest grace. Whoever wants more has most likely mistaken the unit.
const GRACE_MS_MAX: u64 = 100 * 365 * 24 * 3_600_000;

type Reply<T> = Result<Json<T>, Refusal>;

impl App {
    /// Why an order was refused, with nodes by their names.
    pub(super) fn refused(&self, error: impl Into<OrderError>) -> Refusal {
        of_order(&error.into(), self.service().view().as_deref())
    }
}

/// Get what is staged, and what it leads to, or the rule that forbids it.
#[utoipa::path(
    get,
    path = PLAN_PATH,
    responses((status = 200, description = "The draft", body = DraftAnswer))
)]
pub async fn draft(State(app): State<Arc<App>>, _: Params<NoParams>) -> Reply<DraftAnswer> {
    let draft = orders::draft(app.service()).await.map_err(|error| app.refused(error))?;
    Ok(Json(preview::draft(&draft)))
}

/// Stage changes, checked together with what is staged already.
#[utoipa::path(
    post,
    path = PLAN_STAGE_PATH,
    request_body = StageRequest,
    responses((status = 200, description = "The draft", body = DraftAnswer))
)]
pub async fn stage(
    State(app): State<Arc<App>>,
    none: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<StageRequest>,
) -> Reply<DraftAnswer> {
    if request.changes.is_empty() {
        return Err(refuse(ProblemCode::MalformedRequest, "`changes` names no change"));
    }
    let staged = orders::stage(app.service(), &request.changes, deadline).await;
    staged.map_err(|error| app.refused(error))?;
    draft(State(app), none).await
}

/// Forget what is staged.
#[utoipa::path(
    post,
    path = PLAN_CLEAR_PATH,
    request_body = ClearRequest,
    responses((status = 200, description = "Nothing is staged", body = Done))
)]
pub async fn clear(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    _: EmptyJson,
) -> Reply<Done> {
    orders::clear(app.service(), deadline).await.map_err(|error| app.refused(error))?;
    Ok(Json(Done {}))
}

/// Carry out what is staged, if it is what was reviewed: a compare-and-set on epoch and digest.
#[utoipa::path(
    post,
    path = PLAN_APPLY_PATH,
    request_body = ApplyRequest,
    responses((status = 200, description = "It is under way", body = PlanAnswer))
)]
pub async fn apply(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(ApplyRequest { base_epoch, digest }): Json<ApplyRequest>,
) -> Reply<PlanAnswer> {
    let plan = orders::apply(app.service(), base_epoch, &digest, deadline).await;
    Ok(Json(PlanAnswer { plan: plan.map_err(|error| app.refused(error))?.get() }))
}

/// Remove a node outside the ring, at once and for good.
#[utoipa::path(
    post,
    path = REMOVE_NODE_PATH,
    request_body = RemoveNodeRequest,
    responses((status = 200, description = "It is removed", body = Done))
)]
pub async fn remove_node(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(RemoveNodeRequest { node }): Json<RemoveNodeRequest>,
) -> Reply<Done> {
    let given_up = orders::give_up(app.service(), &node, deadline).await;
    given_up.map_err(|error| app.refused(error))?;
    Ok(Json(Done {}))
}

/// Get the plans on record with their moves, the newest first.
#[utoipa::path(
    get,
    path = MIGRATIONS_PATH,
    responses((status = 200, description = "The plans", body = Migrations))
)]
pub async fn migrations(State(app): State<Arc<App>>, _: Params<NoParams>) -> Reply<Migrations> {
    // Without a leader of group 0 the answer is what is known here.
    let view = orders::newest_view(app.service()).await.map_err(|error| app.refused(error))?;
    Ok(Json(describe::migrations(&view)))
}

/// Parameters of `GET /v1/admin/migrations/why`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WhyParams {
    /// The plan; the last one, or all of a partition.
    plan: Option<u64>,
    /// Only the moves of this partition.
    partition: Option<u32>,
}

/// Get what a plan, or a partition's moves, wait for, and the command that helps.
#[utoipa::path(
    get,
    path = WHY_PATH,
    params(WhyParams),
    responses((status = 200, description = "The reasons", body = WhyAnswer))
)]
pub async fn why(
    State(app): State<Arc<App>>,
    Params(WhyParams { plan, partition }): Params<WhyParams>,
) -> Reply<WhyAnswer> {
    let view = orders::newest_view(app.service()).await.map_err(|error| app.refused(error))?;
    // Whether a node is down, or only cut off from others, nodes know themselves.
    let reports = app.service().reports(true, Instant::now() + orders::REPORT_TIMEOUT).await;
    let plan = plan.map(PlanId);
    if let Some(plan) = plan.filter(|id| view.state.plan(*id).is_none()) {
        return Err(app.refused(ClusterRefusal::NoSuchPlan { plan }));
    }
    let Some(partition) = partition else {
        let plan = plan.and_then(|id| view.state.plan(id)).or_else(|| view.state.current_plan());
        let plan = plan.ok_or_else(|| app.refused(OrderError::NoPlan))?;
        return Ok(Json(describe::why_plan(&view, plan, &reports)));
    };
    if partition >= view.state.ring.partition_bits().count() {
        let detail = format!("there is no partition {partition}");
        return Err(refuse(ProblemCode::NoSuchPartition, detail));
    }
    Ok(Json(describe::why_partition(&view, PartitionId::new(partition), plan, &reports)))
}

/// Pause, resume, cancel or roll back a plan, or end its grace.
#[utoipa::path(
    post,
    path = ORDER_PATH,
    request_body = PlanActionRequest,
    responses((status = 200, description = "It is ordered", body = PlanAnswer))
)]
pub async fn act(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(PlanActionRequest { order, plan }): Json<PlanActionRequest>,
) -> Reply<PlanAnswer> {
    let plan = orders::act(app.service(), order, plan.map(PlanId), deadline).await;
    Ok(Json(PlanAnswer { plan: plan.map_err(|error| app.refused(error))?.get() }))
}

/// Get the settings of the cluster.
#[utoipa::path(
    get,
    path = SETTINGS_PATH,
    responses((status = 200, description = "The settings", body = ClusterSettings))
)]
pub async fn settings(State(app): State<Arc<App>>, _: Params<NoParams>) -> Reply<ClusterSettings> {
    let view = orders::newest_view(app.service()).await.map_err(|error| app.refused(error))?;
    Ok(Json(describe::settings(&view.state.settings)))
}

/// Change settings of the cluster; what is left out stays.
#[utoipa::path(
    post,
    path = SETTINGS_PATH,
    request_body = SettingsRequest,
    responses((status = 200, description = "The settings", body = ClusterSettings))
)]
pub async fn configure(
    State(app): State<Arc<App>>,
    none: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<SettingsRequest>,
) -> Reply<ClusterSettings> {
    if request.moves_per_node == Some(0) {
        let detail = "`moves_per_node` is at least 1; `copy_bytes_per_second` 0 pauses copies";
        return Err(refuse(ProblemCode::MalformedRequest, detail));
    }
    if request.grace_ms.is_some_and(|grace_ms| grace_ms > GRACE_MS_MAX) {
        return Err(refuse(ProblemCode::MalformedRequest, "`grace_ms` is at most a hundred years"));
    }
    let SettingsRequest {
        copy_bytes_per_second,
        moves_per_node,
        grace_ms,
        repair_after_ms,
        membership_voters: group0_voters,
        scrub_every_ms,
    } = request;
    if repair_after_ms.is_some_and(|after| (1..1000).contains(&after) || after > GRACE_MS_MAX) {
        let detail = "`repair_after_ms` is 0, or from a second to a hundred years";
        return Err(refuse(ProblemCode::MalformedRequest, detail));
    }
    if group0_voters.is_some_and(|voters| !matches!(voters, 3 | 5)) {
        return Err(refuse(ProblemCode::MalformedRequest, "`membership_voters` is 3 or 5"));
    }
    if scrub_every_ms.is_some_and(|every| (1..60_000).contains(&every) || every > GRACE_MS_MAX) {
        let detail = "`scrub_every_ms` is 0, or from a minute to a hundred years";
        return Err(refuse(ProblemCode::MalformedRequest, detail));
    }
    let change = SettingsChange {
        copy_bytes_per_second,
        moves_per_node,
        grace_ms,
        repair_after_ms,
        group0_voters,
        scrub_every_ms,
    };
    let changed = orders::configure(app.service(), change, deadline).await;
    changed.map_err(|error| app.refused(error))?;
    settings(State(app), none).await
}
