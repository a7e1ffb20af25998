//! `/v1/admin/last-backup`: records and reports when the cluster was last backed up.

use std::sync::Arc;

use axum::extract::State;
use kvapi::last_backup::{BackupReport, LAST_BACKUP_PATH, LastBackup};
use kvcore::cluster::ClusterCommand;

use crate::control::commands;
use crate::frontend::rejection::{ApiError, not_initialised};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};

/// Get the time and age of the last complete backup or recovery point.
#[utoipa::path(
    get,
    path = LAST_BACKUP_PATH,
    responses((status = 200, description = "The last backup", body = LastBackup))
)]
pub async fn last_backup(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
) -> Result<Json<LastBackup>, ApiError> {
    let view = app.admin().newest_view().await.ok_or_else(not_initialised)?;
    Ok(Json(LastBackup::new(view.state.backed_up_ms(), app.service().clock_ms())))
}

/// Report a complete backup, as `kvctl backup create` does.
///
/// Requires read access to all keys.
#[utoipa::path(
    post,
    path = LAST_BACKUP_PATH,
    request_body = BackupReport,
    responses((status = 200, description = "The backup is on record, unless a newer one is", body = BackupReport))
)]
pub async fn report_backup(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(report): Json<BackupReport>,
) -> Result<Json<BackupReport>, ApiError> {
    let command = ClusterCommand::RecordBackup {
        began_ms: report.began_ms,
        at_ms: 0,
        is_point: report.is_point,
    };
    commands::submit(app.admin(), command, deadline).await.map_err(|error| app.rejection(error))?;
    Ok(Json(report))
}
