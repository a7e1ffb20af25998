//! The admin endpoint for everything that `kvctl status` shows.

use std::sync::Arc;

use axum::extract::State;
use kvadmin::status;
use kvapi::last_backup::LastBackup;
use kvapi::overview::{OVERVIEW_PATH, Overview};

use super::balance;
use super::cluster::{ReplicasParams, status_of, view_and_reports};
use crate::control::survey;
use crate::frontend::auth::Caller;
use crate::frontend::rejection::ApiError;
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, Params};

/// Get the status, alarms, warnings, usage and balance, from one survey of the nodes.
#[utoipa::path(
    get,
    path = OVERVIEW_PATH,
    params(ReplicasParams),
    responses((status = 200, description = "The overview", body = Overview))
)]
pub async fn overview(
    State(app): State<Arc<App>>,
    Params(params): Params<ReplicasParams>,
    caller: Caller,
    Deadline(deadline): Deadline,
) -> Result<Json<Overview>, ApiError> {
    let service = app.admin();
    let (survey, hot_keys) = tokio::join!(
        view_and_reports(service, deadline),
        service.hot_keys(true, survey::deadline(service, deadline))
    );
    let (view, reports) = survey?;
    let now_ms = service.clock_ms();

    let cluster = status_of(service, &view, &reports, params.replicas, deadline).await;
    let alarms = status::alarms::of_cluster(&view, &cluster.nodes, &reports);

    let mut overview = Overview::new(cluster, alarms);
    overview.warnings = Some(status::warnings::find(&view, &reports, now_ms));
    overview.usage = Some(status::usage(&view, &reports));
    overview.recording =
        Some(status::recording(&reports)).filter(|recording| recording.partitions > 0);
    overview.last_backup = Some(LastBackup::new(view.state.backed_up_ms(), now_ms));

    let balance = balance::report_of(&app, view, reports, hot_keys).await?;
    overview.balance = Some(balance::visible_to(&caller, balance));
    Ok(Json(overview))
}
