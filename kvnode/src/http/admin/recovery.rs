//! Admin endpoints for recovery from a lost majority. See [`crate::control::recovery`].

use std::sync::Arc;

use axum::extract::State;
use kvadmin::status::plans::name_of;
use kvadmin::status::words::sorted;
use kvadmin::view::View;
use kvapi::recovery::{
    PastRecovery, RECOVERY_PATH, RecoveryAnswer, RecoveryPreview, RecoveryRequest, StuckPartition,
};
use kvcore::decisions::recovery::Findings;

use crate::control::recovery;
use crate::frontend::rejection::ApiError;
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};

/// Preview a recovery: list what has lost its majority, and the replicas that it can recover from.
#[utoipa::path(
    get,
    path = RECOVERY_PATH,
    responses((status = 200, description = "What can be recovered", body = RecoveryPreview))
)]
pub async fn preview(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<RecoveryPreview>, ApiError> {
    let (view, findings) =
        recovery::find(app.admin(), deadline).await.map_err(|error| app.rejection(error))?;
    Ok(Json(describe(&view, &findings)))
}

/// Recover every Raft group that has lost its majority from its most recent surviving replica.
#[utoipa::path(
    post,
    path = RECOVERY_PATH,
    request_body = RecoveryRequest,
    responses((status = 200, description = "The recovery has started", body = RecoveryAnswer))
)]
pub async fn recover(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(RecoveryRequest { gone, restart_empty }): Json<RecoveryRequest>,
) -> Result<Json<RecoveryAnswer>, ApiError> {
    let restart_empty = restart_empty.into_iter().collect();
    let done = recovery::recover(app.admin(), &gone, &restart_empty, deadline).await;
    let (view, done) = done.map_err(|error| app.rejection(error))?;
    let recovered = done.partitions.values().flatten().count();
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let name = |node| name_of(&view, node);
    Ok(Json(RecoveryAnswer {
        gone: sorted(recovery::lost_names(&view, &done)),
        membership: done.group0.map(name),
        partitions: count(recovered),
        without_copy: count(done.partitions.len() - recovered),
    }))
}

fn describe(view: &View, findings: &Findings) -> RecoveryPreview {
    let name = |node| name_of(view, node);
    let partitions = findings.partitions.iter().map(|(partition, survivor)| StuckPartition {
        partition: *partition,
        from: survivor.map(|survivor| name(survivor.node)),
    });
    let past = view.state.recoveries.iter().map(|it| PastRecovery {
        at: it.at_ms,
        gone: sorted(it.lost_nodes.values().map(ToString::to_string)),
        membership: it.group0.map(name),
        partitions: u32::try_from(it.survivors.len()).unwrap_or(u32::MAX),
    });
    RecoveryPreview {
        gone: sorted(recovery::lost_names(view, findings)),
        membership: findings.group0.map(name),
        partitions: partitions.collect(),
        past: past.collect(),
    }
}
