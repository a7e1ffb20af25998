//! The liveness, readiness, version and metrics endpoints.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use axum::response::IntoResponse;
use http::header::{CONTENT_TYPE, HeaderValue};
use kvadmin::status::partitions;
use kvapi::{Problem, ProblemCode};
use kvcore::Level;
use placement::Epoch;
use serde::Serialize;
use utoipa::ToSchema;

use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, not_initialised};
use crate::http::server::app::App;
use crate::http::server::extract::{Json, NoParams, Params};
use crate::observability::metrics::gauge;
use crate::status::gauges;

const PROMETHEUS: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Liveness probe: returns 200 while the process runs.
#[utoipa::path(get, path = "/livez", responses((status = 200, description = "The process is running", body = String)))]
pub async fn live(_: Params<NoParams>) -> &'static str {
    "alive\n"
}

/// Readiness probe: returns 200 while the node should receive traffic.
#[utoipa::path(get, path = "/readyz", responses((status = 200, description = "The node is ready", body = String)))]
pub async fn ready(
    State(app): State<Arc<App>>,
    caller: Caller,
    _: Params<NoParams>,
) -> Result<&'static str, ApiError> {
    if *app.stopping().borrow() {
        return Err(Problem::new(ProblemCode::ShuttingDown, "the node is shutting down").into());
    }
    match app.admin().ready() {
        Ok(()) => Ok("ready\n"),
        Err(_) if app.admin().epoch() == Epoch::ZERO => Err(not_initialised()),
        // Do not reveal the other nodes to unauthorized callers.
        Err(_) if caller.require(Permission::View).is_err() => {
            Err(Problem::new(ProblemCode::NoLeader, "the node is not ready").into())
        }
        Err(reasons) => Err(Problem::new(ProblemCode::NoLeader, reasons.join("; ")).into()),
    }
}

/// The response of `GET /version`.
#[derive(Debug, Serialize, ToSchema)]
pub struct VersionAnswer {
    /// Name of the binary.
    program: &'static str,
    /// Version of the binary.
    version: &'static str,
    /// Name of the node.
    node: String,
    /// The feature levels that the binary supports.
    feature_levels: Vec<u8>,
}

/// Get the binary's name, version and supported feature levels.
#[utoipa::path(get, path = "/version", responses((status = 200, description = "The version", body = VersionAnswer)))]
pub async fn version(State(app): State<Arc<App>>, _: Params<NoParams>) -> Json<VersionAnswer> {
    let node = app.admin().node_name().to_string();
    let feature_levels = (Level::FLOOR.get()..=Level::NEWEST.get()).collect();
    let program = "kvnode";
    let version = env!("CARGO_PKG_VERSION");
    Json(VersionAnswer { program, version, node, feature_levels })
}

/// Get Prometheus metrics.
#[utoipa::path(get, path = "/metrics", responses((status = 200, description = "Metrics in the Prometheus text format", body = String)))]
pub async fn metrics(State(app): State<Arc<App>>, _: Params<NoParams>) -> impl IntoResponse {
    let frontend_gauges = [
        ("ringkv_ring_epoch", "Epoch of the current ring.", app.admin().epoch().get()),
        (
            "ringkv_http_bodies_bytes",
            "Bytes of request bodies in memory.",
            app.quotas().bodies.used() as u64,
        ),
        (
            "ringkv_http_answers_bytes",
            "Bytes of large values waiting to be sent to clients.",
            app.quotas().responses.used() as u64,
        ),
        ("ringkv_http_waiters", "Long polls in progress.", app.quotas().long_polls.used() as u64),
        ("ringkv_watches_open", "Open watches on this node.", app.quotas().watchers.used() as u64),
    ];
    let mut text = app.metrics().render(&frontend_gauges);

    if let Some(credentials) = app.credentials() {
        let name = "ringkv_certificate_expiry_timestamp_seconds";
        let help = "Expiry time of this node's certificate, in Unix seconds.";
        gauge(&mut text, name, help, &[(String::new(), credentials.expires_s() as f64)]);

        let name = "ringkv_certificate_lifetime_seconds";
        let help =
            "Lifetime of this node's certificate, or of a longer-lived CA that expires first.";
        gauge(&mut text, name, help, &[(String::new(), credentials.lifetime_s() as f64)]);
    }

    for keys in app.admin().hot_keys(false, Instant::now()).await.values() {
        text.push_str(&gauges::hottest_keys(keys));
    }

    let reports = app.admin().reports(false, Instant::now()).await;
    for report in reports.values() {
        text.push_str(&gauges::load(report));
        text.push_str(&partitions::series(report));
    }
    if let (Some(view), Some(local_node)) = (app.admin().view(), reports.keys().next()) {
        text.push_str(&gauges::render(&view, *local_node, &reports, app.admin().view_age()));
        text.push_str(&gauges::times(&view, &reports[local_node], app.admin().clock_ms()));
    }

    ([(CONTENT_TYPE, PROMETHEUS)], text)
}
