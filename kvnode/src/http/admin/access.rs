//! Admin endpoints that read and write tokens, rate limits and quotas together, for backups, restores,
//! mirrors and `kvctl apply`.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Request, State};
use kvadmin::access::{self, AccessPlan, AccessRejection};
use kvadmin::view::View;
use kvapi::access::{
    ACCESS_PATH, AccessReport, COPY_ACCESS_PATH, CopyAccessRequest, CurrentAccess,
    DeclareAccessRequest,
};
use kvcore::Level;
use kvcore::cluster::{AccessTokenId, ClusterState};

use crate::control::commands;
use crate::frontend::auth::Caller;
use crate::frontend::rejection::{ApiError, not_initialised, request_rejection};
use crate::http::kv::claims;
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params, json};
use crate::rpc::error::RequestError;
use crate::tls::Credentials;

/// Fits the largest list: 1,000 tokens, each with 32 prefixes of 256 bytes.
const BODY_BYTES_MAX: usize = 16 << 20;

/// Get the tokens with their hashes, the rate limits and the quotas, as a backup saves them.
///
/// Requires read access to all keys. A hash cannot be used as a token.
#[utoipa::path(
    get,
    path = ACCESS_PATH,
    responses((status = 200, description = "The cluster's access", body = CurrentAccess))
)]
pub async fn current_access(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
) -> Result<Json<CurrentAccess>, ApiError> {
    let confirmed = app.service().verify_view().await;
    let view = app.service().view().ok_or_else(not_initialised)?;

    let list = access::list_of(&view.state);
    let now_ms = app.service().clock_ms();
    Ok(Json(CurrentAccess::new(list, view.state.revision.get(), confirmed, now_ms)))
}

/// Declare tokens by their fingerprints, rate limits and quotas, as `kvctl apply` does.
///
/// The whole request is checked before anything is changed. A revoked token is rejected.
#[utoipa::path(
    post,
    path = ACCESS_PATH,
    request_body = DeclareAccessRequest,
    responses((status = 200, description = "What was done", body = AccessReport))
)]
pub async fn declare_access(
    State(app): State<Arc<App>>,
    caller: Caller,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    request: Request,
) -> Result<Json<AccessReport>, ApiError> {
    let request: DeclareAccessRequest = json(request, &app, BODY_BYTES_MAX).await?;
    let view = base_view(&app, deadline).await?;

    let plan = access::declare(&view.state, &request, token_of(&app, &caller));
    execute(&app, plan, request.dry_run, deadline).await
}

/// Copy another cluster's tokens, rate limits and quotas, as `kvctl restore` and `kvctl mirror` do.
///
/// This cluster's own entries win. A repeated request changes and removes the earlier copies.
#[utoipa::path(
    post,
    path = COPY_ACCESS_PATH,
    request_body = CopyAccessRequest,
    responses((status = 200, description = "What was done", body = AccessReport))
)]
pub async fn copy_access(
    State(app): State<Arc<App>>,
    caller: Caller,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    request: Request,
) -> Result<Json<AccessReport>, ApiError> {
    let headers = request.headers().clone();
    let request: CopyAccessRequest = json(request, &app, BODY_BYTES_MAX).await?;
    claims::require(&app, &caller, &headers, deadline).await?;
    let view = base_view(&app, deadline).await?;

    let protected: Vec<_> = caller.token_id().into_iter().chain(first_token(&app)).collect();
    let plan = access::copy(&view.state, &request, &protected);
    execute(&app, plan, request.dry_run, deadline).await
}

/// Returns the current view. Just after the bootstrap, waits until the view has the initial admin token,
/// so that no other token takes its name.
async fn base_view(app: &App, deadline: Instant) -> Result<Arc<View>, ApiError> {
    let is_ready = |state: &ClusterState| {
        state.access_tokens.is_set_up
            || state.level < Level::PORTABLE_ACCESS
            || first_token(app).is_none()
    };
    let rejection = |error| request_rejection(error, app.service().view().as_deref());

    commands::confirmed_view(app.admin(), deadline).await.map_err(rejection)?;
    commands::wait_until_visible(app.admin(), is_ready).await;

    let view = app.service().view().filter(|view| is_ready(&view.state));
    view.ok_or_else(|| rejection(RequestError::NoClusterLeader))
}

async fn execute(
    app: &App,
    plan: Result<AccessPlan, AccessRejection>,
    is_dry_run: bool,
    deadline: Instant,
) -> Result<Json<AccessReport>, ApiError> {
    let plan = plan.map_err(|rejection| ApiError::from(rejection.problem()))?;

    let feature = "copying or declaring tokens, rate limits and quotas";
    let commands = match app.require_level(Level::PORTABLE_ACCESS, feature) {
        Err(rejection) if plan.has_changes() => return Err(rejection),
        Ok(()) if !is_dry_run => plan.commands(),
        Ok(()) | Err(_) => Vec::new(),
    };

    let has_commands = !commands.is_empty();
    for command in commands {
        let submitted = commands::submit(app.admin(), command, deadline).await;
        submitted.map_err(|error| app.rejection(error))?;
    }
    if has_commands {
        // The next request to this node then sees the changes.
        app.admin().confirm_view(deadline).await;
    }

    Ok(Json(AccessReport::new(plan.entries, app.credentials().is_some())))
}

/// Returns the token that a caller depends on. An operator without a stored token uses the initial one.
fn token_of(app: &App, caller: &Caller) -> Option<AccessTokenId> {
    caller.token_id().or_else(|| first_token(app))
}

fn first_token(app: &App) -> Option<AccessTokenId> {
    app.credentials().and_then(Credentials::first_token).map(|(id, _)| id)
}
