//! Admin endpoints that compare and replace replicas. See [`crate::control::scrub`].

use std::sync::Arc;

use axum::extract::State;
use kvapi::scrub::{
    DiscardRequest, REPAIR_COPIES_PATH, RepairCopiesAnswer, RepairCopiesRequest, SCRUB_PATH,
    ScrubRequest, ScrubStatus, UNREADABLE_PATH, UnreadableData,
};

use crate::control::{scrub, unreadable};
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

/// List the key ranges that no running replica can read.
#[utoipa::path(
    get,
    path = UNREADABLE_PATH,
    responses((status = 200, description = "The unreadable ranges", body = UnreadableData))
)]
pub async fn list_unreadable(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<UnreadableData>, ApiError> {
    unreadable::list(app.admin(), deadline).await.map(Json).map_err(|error| app.rejection(error))
}

/// Give up the keys of a partition that no replica can read, so that the partition serves again.
#[utoipa::path(
    post,
    path = UNREADABLE_PATH,
    request_body = DiscardRequest,
    responses((status = 200, description = "These ranges are being discarded", body = UnreadableData))
)]
pub async fn discard_unreadable(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(DiscardRequest { partition, .. }): Json<DiscardRequest>,
) -> Result<Json<UnreadableData>, ApiError> {
    let discarded = unreadable::discard(app.admin(), partition, deadline).await;
    let discarded = discarded.map_err(|error| app.rejection(error))?;

    let line = Line::warn(format!("the unreadable keys of partition {partition} are discarded"));
    app.admin().journal().log(line.event(Kind::ScrubRepair));
    Ok(Json(discarded))
}
