//! Admin endpoints for maintenance, read-only mode and upgrades. See [`crate::control::commands`].

use std::sync::Arc;

use axum::extract::State;
use kvapi::upkeep::{
    FINISH_UPGRADE_PATH, FinishUpgradeAnswer, FinishUpgradeRequest, MAINTENANCE_PATH,
    MaintenanceAnswer, MaintenanceRequest, READ_ONLY_PATH, ReadOnlyAnswer, ReadOnlyRequest,
};
use kvapi::{Outcome, Problem, ProblemCode, Retry};
use kvcore::Version;
use kvcore::partition::Closure;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::control::commands::{self, MaintenanceChange};
use crate::frontend::rejection::{ApiError, request_rejection};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::observability::journal::{Kind, Line};

/// Parameters of `POST /v1/admin/node/maintenance`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MaintenanceParams {
    /// Turn maintenance mode on even if stopping the node would make partitions unavailable.
    #[serde(default)]
    force: bool,
    /// Reject a node that is already in maintenance. Ignored with `force`.
    #[serde(default)]
    exclusive: bool,
}

/// Turn maintenance mode on or off for a node.
///
/// When turning it on, the request returns once the node has transferred every leadership that another node can take.
#[utoipa::path(
    post,
    path = MAINTENANCE_PATH,
    params(MaintenanceParams),
    request_body = MaintenanceRequest,
    responses((status = 200, description = "Maintenance mode was updated", body = MaintenanceAnswer))
)]
pub async fn maintain(
    State(app): State<Arc<App>>,
    Params(MaintenanceParams { force, exclusive }): Params<MaintenanceParams>,
    Deadline(deadline): Deadline,
    Json(MaintenanceRequest { node, on }): Json<MaintenanceRequest>,
) -> Result<Json<MaintenanceAnswer>, ApiError> {
    let change = match (on, force) {
        (true, false) if exclusive => MaintenanceChange::ExclusiveOn,
        (true, false) => MaintenanceChange::On,
        (true, true) => MaintenanceChange::ForcedOn,
        (false, _) => MaintenanceChange::Off,
    };
    let leaders = commands::set_maintenance(app.admin(), &node, change, deadline).await;
    if change == MaintenanceChange::ForcedOn && leaders.is_ok() {
        let line = Line::warn("maintenance was forced, without the safety check")
            .event(Kind::MaintenanceForced);
        app.admin().journal().log(line.with_node(node.as_str()));
    }
    Ok(Json(MaintenanceAnswer { leaders: leaders.map_err(|error| app.rejection(error))? }))
}

/// Turn read-only mode on or off.
///
/// Returns once the change applies to all partitions. In read-only mode, writes are rejected with the code `read-only`.
/// Turning it off also reopens a retired cluster. The request is safe to retry.
#[utoipa::path(
    post,
    path = READ_ONLY_PATH,
    request_body = ReadOnlyRequest,
    responses((status = 200, description = "Read-only mode was updated", body = ReadOnlyAnswer))
)]
pub async fn set_read_only(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(ReadOnlyRequest { on, for_ms }): Json<ReadOnlyRequest>,
) -> Result<Json<ReadOnlyAnswer>, ApiError> {
    let millis = if on { for_ms.unwrap_or(u64::MAX) } else { 0 };
    let set = app.admin().set_read_only(millis, deadline).await;
    let mut line = match millis {
        0 => Line::info("read-only mode turned off").event(Kind::ReadOnlyOff),
        u64::MAX => Line::info("read-only mode turned on").event(Kind::ReadOnlyOn),
        _ => Line::info(format!("read-only mode turned on for {}", kvapi::words::span(millis)))
            .event(Kind::ReadOnlyOn),
    };
    if set.is_err() {
        line.text.push_str(", but perhaps not in all partitions");
    }
    app.admin().journal().log(line);
    let versions = set.map_err(|error| {
        let mut problem = request_rejection(error, app.admin().view().as_deref()).into_problem();
        problem.detail.push_str(
            "; the change may have been applied to other partitions: retry it or revert it",
        );
        ApiError::from(problem.with_outcome(Outcome::Unknown, Retry::Safe))
    })?;

    // The caller would report that the cluster accepts writes.
    if !on && app.admin().closure().await == Some(Closure::Filling) {
        let detail = "read-only mode is off, but the cluster is being filled, and rejects clients";
        let hint = kvadmin::status::closure::next_step(Closure::Filling);
        return Err(Problem::new(ProblemCode::Conflict, detail).with_hint(hint).into());
    }
    Ok(Json(ReadOnlyAnswer { versions: versions.into_iter().map(Version::get).collect() }))
}

/// Finish an upgrade: activate the highest feature level that every node supports.
#[utoipa::path(
    post,
    path = FINISH_UPGRADE_PATH,
    request_body = FinishUpgradeRequest,
    responses((status = 200, description = "The upgrade is finished", body = FinishUpgradeAnswer))
)]
pub async fn finish_upgrade(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(FinishUpgradeRequest {}): Json<FinishUpgradeRequest>,
) -> Result<Json<FinishUpgradeAnswer>, ApiError> {
    let raised = commands::finish_upgrade(app.admin(), deadline).await;
    let (before, now) = raised.map_err(|error| app.rejection(error))?;
    Ok(Json(FinishUpgradeAnswer { before: before.get(), feature_level: now.get() }))
}
