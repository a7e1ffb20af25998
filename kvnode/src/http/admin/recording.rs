//! `/v1/admin/recording`: reports and stops the recording of changes for continuous backups.

use std::sync::Arc;

use axum::extract::State;
use kvadmin::status;
use kvapi::changes::{RECORDING_PATH, Recording, STOP_RECORDING_PATH, StopRecordingRequest};
use kvapi::{Outcome, Retry};

use crate::control::survey;
use crate::frontend::rejection::{ApiError, not_initialised, request_rejection};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};

/// Get the number of partitions that record their changes for a continuous backup.
#[utoipa::path(
    get,
    path = RECORDING_PATH,
    responses((status = 200, description = "The recording", body = Recording))
)]
pub async fn recording(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<Recording>, ApiError> {
    app.admin().view().ok_or_else(not_initialised)?;

    let reports = survey::reports(app.admin(), deadline).await;
    Ok(Json(status::recording(&reports)))
}

/// Stop recording changes for continuous backups.
///
/// Watches continue. The next read of changes starts the recording again, and needs a new base backup.
#[utoipa::path(
    post,
    path = STOP_RECORDING_PATH,
    request_body = StopRecordingRequest,
    responses((status = 200, description = "No partition is recording", body = Recording))
)]
pub async fn stop_recording(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    _: Json<StopRecordingRequest>,
) -> Result<Json<Recording>, ApiError> {
    let view = app.admin().view().ok_or_else(not_initialised)?;

    if let Err(error) = app.admin().stop_recording(deadline).await {
        let mut problem = request_rejection(error, Some(&view)).into_problem();
        problem.detail.push_str("; the other partitions may have stopped recording");
        return Err(problem.with_outcome(Outcome::Unknown, Retry::Safe).into());
    }

    tracing::info!("stopped recording changes for continuous backups");
    Ok(Json(Recording::default()))
}
