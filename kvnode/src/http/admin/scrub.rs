//! Admin endpoints that compare and replace replicas. See [`crate::control::scrub`].

use std::sync::Arc;

use axum::extract::State;
use kvapi::scrub::{
    REPAIR_COPIES_PATH, RepairCopiesAnswer, RepairCopiesRequest, SCRUB_PATH, ScrubRequest,
    ScrubStatus,
};

use crate::control::scrub;
use crate::frontend::rejection::ApiError;
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::observability::journal::{Kind, Line};

/// Get the time of the last scrub and the differences that it found between replicas.
#[utoipa::path(
    get,
    path = SCRUB_PATH,
    responses((status = 200, description = "The scrub status", body = ScrubStatus))
)]
pub async fn scrub_status(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<ScrubStatus>, ApiError> {
    scrub::status(app.admin(), deadline).await.map(Json).map_err(|error| app.rejection(error))
}

/// Start a scrub, which compares the replicas of all partitions.
#[utoipa::path(
    post,
    path = SCRUB_PATH,
    request_body = ScrubRequest,
    responses((status = 200, description = "The scrub has started", body = ScrubStatus))
)]
pub async fn start_scrub(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(ScrubRequest {}): Json<ScrubRequest>,
) -> Result<Json<ScrubStatus>, ApiError> {
    scrub::start(app.admin(), deadline).await.map(Json).map_err(|error| app.rejection(error))
}

/// Replace divergent replicas with snapshots from other nodes.
#[utoipa::path(
    post,
    path = REPAIR_COPIES_PATH,
    request_body = RepairCopiesRequest,
    responses((status = 200, description = "The replicas are being replaced", body = RepairCopiesAnswer))
)]
pub async fn repair_copies(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(RepairCopiesRequest { nodes }): Json<RepairCopiesRequest>,
) -> Result<Json<RepairCopiesAnswer>, ApiError> {
    let partitions = scrub::repair(app.admin(), &nodes, deadline).await;
    let partitions = partitions.map_err(|error| app.rejection(error))?;
    for node in &nodes {
        app.admin().journal().log(
            Line::info("repair of differing replicas requested")
                .event(Kind::ScrubRepair)
                .with_node(node.as_str()),
        );
    }
    Ok(Json(RepairCopiesAnswer { partitions }))
}
