//! Admin endpoints for the balance of bytes and requests, and for the replication factor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use bytes::Bytes;
use kvadmin::hot_keys::HottestKeys;
use kvadmin::status;
use kvadmin::view::View;
use kvapi::ProblemCode;
use kvapi::balance::{
    BALANCE_PATH, BalanceReport, Measure, PLAN_REBALANCE_PATH, PLAN_REPLICATION_FACTOR_PATH,
    RebalanceRequest, ReplicationFactorRequest,
};
use kvapi::plans::DraftAnswer;
use kvcore::Revision;
use kvcore::report::Reports;
use placement::{BalanceBy, NodeId, Rebalance, ReplicationFactor};
use serde::Deserialize;
use utoipa::IntoParams;

use super::cluster::view_and_reports;
use super::plans::{DraftParams, draft};
use crate::control::commands;
use crate::control::survey;
use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, reject};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};

/// A report is reused for this many times the time that it took, because the planner is slow on a large ring.
const CACHE_TIME_FACTOR: u32 = 30;

/// A report, and its hot key.
type Report = (BalanceReport, Option<Bytes>);

#[derive(Debug, Default)]
pub(crate) struct BalanceCache(Arc<tokio::sync::Mutex<Option<CachedReport>>>);

#[derive(Debug)]
struct CachedReport {
    report: Report,
    revision: Revision,
    expires: Instant,
}

/// Get how evenly bytes and requests are spread over the nodes.
#[utoipa::path(
    get,
    path = BALANCE_PATH,
    responses((status = 200, description = "The balance", body = BalanceReport))
)]
pub async fn balance(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    caller: Caller,
    Deadline(deadline): Deadline,
) -> Result<Json<BalanceReport>, ApiError> {
    let service = app.admin();
    let (collected, hot_keys) = tokio::join!(
        view_and_reports(service, deadline),
        service.hot_keys(true, survey::deadline(service, deadline))
    );
    let (view, reports) = collected?;
    Ok(Json(visible_to(&caller, report_of(&app, view, reports, hot_keys).await?)))
}

/// Names the hot key if the caller may read it.
pub(super) fn visible_to(caller: &Caller, (mut report, hot_key): Report) -> BalanceReport {
    report.hot_key = hot_key
        .filter(|it| caller.require(Permission::Read(it)).is_ok())
        .map(|it| it.escape_ascii().to_string());
    report
}

pub(super) async fn report_of(
    app: &App,
    view: Arc<View>,
    reports: Reports,
    hot_keys: BTreeMap<NodeId, HottestKeys>,
) -> Result<Report, ApiError> {
    // The blocking thread holds the lock, so that a caller who gives up does not start a second computation.
    let mut cached = Arc::clone(&app.balance_cache.0).lock_owned().await;
    let compute = move || {
        let started = Instant::now();
        let revision = view.state.revision;
        cached.take_if(|it| it.revision != revision || it.expires <= started);
        let entry = cached.get_or_insert_with(|| {
            let report = status::balance::report(&view, &reports, &hot_keys);
            CachedReport {
                report,
                revision,
                expires: started + CACHE_TIME_FACTOR * started.elapsed(),
            }
        });
        entry.report.clone()
    };
    tokio::task::spawn_blocking(compute).await.map_err(|error| {
        reject(ProblemCode::Internal, format!("cannot compute the balance: {error}"))
    })
}

/// Stage a rebalance, with the current measurements.
///
/// If the cluster is balanced, the request is rejected with the rule `nothing-to-do`.
#[utoipa::path(
    post,
    path = PLAN_REBALANCE_PATH,
    params(DraftParams),
    request_body = RebalanceRequest,
    responses((status = 200, description = "The staged changes and the resulting plan", body = DraftAnswer))
)]
pub async fn stage_rebalance(
    State(app): State<Arc<App>>,
    Params(params): Params<DraftParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<RebalanceRequest>,
) -> Result<Json<DraftAnswer>, ApiError> {
    let includes = |measure| request.by.is_none_or(|it| it == measure);
    let by = BalanceBy { bytes: includes(Measure::Bytes), requests: includes(Measure::Requests) };
    let rebalance = Rebalance { by, bytes_max: request.max_data_bytes };
    let staged =
        commands::stage_rebalance(app.admin(), rebalance, params.disk_rule(), deadline).await;
    staged.map_err(|error| app.rejection(error))?;
    draft(State(app), Params(params), Deadline(deadline)).await
}

/// Parameters of `POST /v1/admin/plan/replication-factor`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct FactorParams {
    /// Permit a lower replication factor, which tolerates fewer failures.
    #[serde(default)]
    reduce_redundancy: bool,
    /// Override the rule `disk-space` for this request.
    ignore_disk_space: Option<bool>,
}

/// Stage a new replication factor.
#[utoipa::path(
    post,
    path = PLAN_REPLICATION_FACTOR_PATH,
    params(FactorParams),
    request_body = ReplicationFactorRequest,
    responses((status = 200, description = "The staged changes and the resulting plan", body = DraftAnswer))
)]
pub async fn stage_replication_factor(
    State(app): State<Arc<App>>,
    Params(FactorParams { reduce_redundancy, ignore_disk_space }): Params<FactorParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<ReplicationFactorRequest>,
) -> Result<Json<DraftAnswer>, ApiError> {
    let factor = ReplicationFactor::new(request.replication_factor)
        .map_err(|error| reject(ProblemCode::MalformedRequest, error.to_string()))?;
    let params = DraftParams { ignore_disk_space };
    let staged = commands::stage_factor(
        app.admin(),
        factor,
        reduce_redundancy,
        params.disk_rule(),
        deadline,
    )
    .await;
    staged.map_err(|error| app.rejection(error))?;
    draft(State(app), Params(params), Deadline(deadline)).await
}
