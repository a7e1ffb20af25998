//! `/v1/admin/cuts`: takes, renews and releases the cuts that keep transactions whole in backups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use http::HeaderMap;
use kvapi::ProblemCode;
use kvapi::cuts::{CUTS_PATH, Cut, CutRef, CutRequest, RELEASE_CUT_PATH, RENEW_CUT_PATH};
use kvcore::Level;
use kvcore::partition::transaction::CutId;

use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, not_initialised, reject, request_rejection};
use crate::http::kv::key_params::TimeoutHeader;
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::router::cuts::{CutOutcome, Fallback, WantedCut, WantedKind};
use crate::rpc::transactions::CutRetention;
use crate::runtime::clock;

/// The longest that a request for a cut takes. Waking thousands of partitions can take longer than
/// the request timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Take a cut: a state of every partition in which each transaction is whole or absent.
///
/// The writes of transactions wait meanwhile. Read the cut with the header `KV-Cut` on `GET /v1/admin/contents`, renew it
/// at least every ten minutes, and release it afterwards. Requires read access to all keys. Tokens without the
/// `admin` scope share a budget for `instant`, and get 429 beyond it.
#[utoipa::path(
    post,
    path = CUTS_PATH,
    params(TimeoutHeader),
    request_body = CutRequest,
    responses((status = 200, description = "The cut was taken, or is not needed", body = Cut))
)]
pub async fn take_cut(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    caller: Caller,
    // Rejects an invalid timeout.
    _: Deadline,
    headers: HeaderMap,
    Json(request): Json<CutRequest>,
) -> Result<Json<Cut>, ApiError> {
    // The local view may not show yet that the upgrade is finished.
    let view = app.admin().newest_view().await.ok_or_else(not_initialised)?;
    let mut kind = wanted_kind(request);
    let is_admin = caller.require(Permission::Admin).is_ok();
    let has_budget = view.state.level >= Level::HOLD_BUDGET;
    let mut fallback = None;
    match kind {
        WantedKind::Instant if !has_budget => caller.require(Permission::Admin)?,
        WantedKind::InstantOrAtomic if !has_budget && !is_admin => {
            kind = WantedKind::Atomic;
            fallback = Some(Fallback::Level);
        }
        WantedKind::Instant
        | WantedKind::InstantOrAtomic
        | WantedKind::Atomic
        | WantedKind::AtomicIfNeeded => {}
    }

    let timeout = kvapi::headers::timeout(&headers).ok().flatten().unwrap_or(TIMEOUT_MAX);
    let deadline = clock::cutoff(Instant::now() + timeout.min(TIMEOUT_MAX));
    let wanted = WantedCut { kind, is_budgeted: has_budget && !is_admin };
    let outcome = app.admin().take_cut(wanted, deadline).await;

    match outcome.map_err(|error| request_rejection(error, Some(&view)))? {
        CutOutcome::Taken(taken) => {
            let hold_ms = u64::try_from(taken.hold.as_millis()).unwrap_or(u64::MAX);
            let mut cut = Cut::new(taken.id.to_string(), hold_ms);
            cut.fallback = fallback.or(taken.fallback).map(|reason| reason.to_string());
            Ok(Json(cut))
        }
        CutOutcome::NotNeeded => Ok(Json(Cut::default())),
        CutOutcome::OverBudget => {
            Err(reject(ProblemCode::RateLimited, Fallback::OverBudget.to_string()))
        }
    }
}

fn wanted_kind(request: CutRequest) -> WantedKind {
    match request {
        CutRequest { instant: true, or_atomic: true, .. } => WantedKind::InstantOrAtomic,
        CutRequest { instant: true, .. } => WantedKind::Instant,
        CutRequest { if_needed: true, .. } => WantedKind::AtomicIfNeeded,
        CutRequest { .. } => WantedKind::Atomic,
    }
}

/// Keep a cut for another ten minutes, on the nodes that still have it.
#[utoipa::path(
    post,
    path = RENEW_CUT_PATH,
    request_body = CutRef,
    responses((status = 200, description = "The nodes that responded have renewed the cut", body = CutRef))
)]
pub async fn renew_cut(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Json(cut): Json<CutRef>,
) -> Result<Json<CutRef>, ApiError> {
    retain(&app, cut, CutRetention::Renew).await
}

/// Release a cut, so that the nodes can reclaim the data that was overwritten since.
#[utoipa::path(
    post,
    path = RELEASE_CUT_PATH,
    request_body = CutRef,
    responses((status = 200, description = "The nodes that responded have released the cut", body = CutRef))
)]
pub async fn release_cut(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Json(cut): Json<CutRef>,
) -> Result<Json<CutRef>, ApiError> {
    retain(&app, cut, CutRetention::Release).await
}

async fn retain(app: &App, cut: CutRef, retention: CutRetention) -> Result<Json<CutRef>, ApiError> {
    let invalid = || reject(ProblemCode::MalformedRequest, "`id` must be 16 hexadecimal digits");
    app.admin().retain_cut(CutId::parse(&cut.id).ok_or_else(invalid)?, retention).await;
    Ok(Json(cut))
}
