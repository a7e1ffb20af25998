//! Admin endpoints for slow requests and log levels.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use futures_util::future::join_all;
use kvadmin::status::millis;
use kvadmin::status::words::all_of;
use kvapi::ProblemCode;
use kvapi::diagnostics::{
    LOG_LEVEL_PATH, LOG_LEVEL_RESET, LogLevelRequest, LogLevels, SLOW_PATH, SlowRequest,
    SlowRequests,
};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::control::survey;
use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, not_initialised, reject};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::http::server::values::text_or_base64;
use crate::observability::clients::slow::SlowEntry;
use crate::observability::journal::{Kind, Line};
use crate::observability::logging;
use crate::rpc::diagnostics::{Diagnostic, DiagnosticQuery};

const SLOW_LIMIT_DEFAULT: u16 = 20;
const LEVEL_BYTES_MAX: usize = 1024;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct SlowParams {
    /// Number of requests.
    #[param(default = 20, maximum = 65535)]
    limit: Option<u16>,
}

/// The nodes' responses to one query, with the nodes' names.
#[derive(Default)]
pub(super) struct Responses {
    pub received: Vec<(String, Diagnostic)>,
    pub silent: Vec<String>,
}

/// Get the latest slow requests of all nodes. A key is named only if the token may read it.
#[utoipa::path(
    get,
    path = SLOW_PATH,
    params(SlowParams),
    responses((status = 200, description = "The requests, newest first", body = SlowRequests))
)]
pub async fn slow_requests(
    State(app): State<Arc<App>>,
    caller: Caller,
    Params(params): Params<SlowParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<SlowRequests>, ApiError> {
    let limit = params.limit.unwrap_or(SLOW_LIMIT_DEFAULT).into();
    let responses =
        query_nodes(&app, &[], DiagnosticQuery::SlowRequests { limit }, deadline).await?;

    let mut slow = SlowRequests::default();
    slow.now_ms = app.admin().clock_ms();
    slow.threshold_ms = millis(app.limits().slow_request);
    slow.silent = responses.silent;
    for (node, response) in responses.received {
        if let Diagnostic::SlowRequests(entries) = response {
            slow.requests.extend(entries.into_iter().map(|entry| describe(entry, &node, &caller)));
        }
    }

    slow.requests.sort_by_key(|request| Reverse(request.at_ms));
    slow.requests.truncate(limit);
    Ok(Json(slow))
}

fn describe(entry: SlowEntry, node: &str, caller: &Caller) -> SlowRequest {
    let mut request = SlowRequest::default();
    request.at_ms = entry.at_ms;
    request.node = node.to_owned();
    request.operation = entry.operation;
    request.operations = entry.operations.unwrap_or(1) as u64;
    request.took_ms = millis(entry.took);
    request.phases_ms = entry.phases.into_iter().map(|(name, time)| (name, millis(time))).collect();
    request.status = entry.status;
    request.token = entry.token;
    request.client = entry.client;
    request.trace_id = entry.trace_id;
    request.omitted = entry.omitted;

    match entry.key {
        Some(key) if caller.require(Permission::Read(&key)).is_ok() => {
            (request.key, request.key_b64) = text_or_base64(&key)
        }
        key => request.key_hidden = key.is_some(),
    }
    request
}

/// Get the log level of each node.
#[utoipa::path(
    get,
    path = LOG_LEVEL_PATH,
    responses((status = 200, description = "The levels", body = LogLevels))
)]
pub async fn log_levels(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<LogLevels>, ApiError> {
    query_levels(&app, &[], None, deadline).await
}

/// Change the log level of some or all nodes, until they restart.
#[utoipa::path(
    post,
    path = LOG_LEVEL_PATH,
    request_body = LogLevelRequest,
    responses((status = 200, description = "The levels of the selected nodes", body = LogLevels))
)]
pub async fn set_log_level(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<LogLevelRequest>,
) -> Result<Json<LogLevels>, ApiError> {
    let malformed = |detail: String| reject(ProblemCode::MalformedRequest, detail);
    if request.level.len() > LEVEL_BYTES_MAX || request.level.contains(char::is_control) {
        return Err(malformed(format!(
            "`level` must be one line of at most {LEVEL_BYTES_MAX} bytes"
        )));
    }

    let level = match &*request.level {
        LOG_LEVEL_RESET => request.level,
        level => logging::standard_level(level).map_err(|error| malformed(error.to_string()))?,
    };
    let response = query_levels(&app, &request.nodes, Some(level.clone()), deadline).await?;

    let Json(LogLevels { levels, .. }) = &response;
    if !levels.is_empty() {
        let line = Line::info(format!("log level on {}: {level}", all_of(levels.keys())));
        app.admin().journal().log(line.event(Kind::SettingsChanged));
    }
    Ok(response)
}

async fn query_levels(
    app: &App,
    names: &[String],
    level: Option<String>,
    deadline: Instant,
) -> Result<Json<LogLevels>, ApiError> {
    let responses = query_nodes(app, names, DiagnosticQuery::LogLevel(level), deadline).await?;

    let mut levels = LogLevels::default();
    levels.silent = responses.silent;
    for (node, response) in responses.received {
        if let Diagnostic::LogLevel(level) = response {
            levels.levels.insert(node, level);
        }
    }
    Ok(Json(levels))
}

/// Queries the named nodes, or all nodes if `names` is empty.
pub(super) async fn query_nodes(
    app: &App,
    names: &[String],
    query: DiagnosticQuery,
    deadline: Instant,
) -> Result<Responses, ApiError> {
    let view = app.admin().view().ok_or_else(not_initialised)?;
    let known = view.state.nodes.iter().filter(|(id, _)| !view.state.is_evicted(**id));
    let mut nodes: Vec<_> =
        known.map(|(id, record)| (record.registration.name.to_string(), *id)).collect();
    nodes.sort();

    if let Some(unknown) = names.iter().find(|wanted| nodes.iter().all(|(name, _)| name != *wanted))
    {
        return Err(reject(ProblemCode::NotFound, format!("no node is named {unknown:?}")));
    }
    nodes.retain(|(name, _)| names.is_empty() || names.contains(name));

    let deadline = survey::deadline(app.admin(), deadline);
    let results =
        join_all(nodes.iter().map(|(_, id)| app.admin().diagnose(*id, query.clone(), deadline)))
            .await;

    let mut responses = Responses::default();
    for ((name, _), result) in nodes.into_iter().zip(results) {
        match result {
            Some(response) => responses.received.push((name, response)),
            None => responses.silent.push(name),
        }
    }
    Ok(responses)
}
