//! `/v1/admin/changes`: streams the records that have changed, for continuous backups.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use kvapi::ProblemCode;
use kvapi::changes::{CHANGES_PATH, ChangesRequest, PARTITIONS_MAX, PartitionCursor};
use kvapi::headers::CONTENT_TYPE_DEFAULT;
use kvcore::partition::ChangeCursor;
use kvcore::partition::transaction::CutId;
use placement::PartitionId;

use super::backup::{require_partition, streamed};
use crate::frontend::auth::Caller;
use crate::frontend::rejection::{ApiError, not_initialised, reject, request_rejection};
use crate::http::kv::key_params::Binary;
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::router::contents::WantedChanges;

/// Read the records that have changed since earlier cursors, from this node's replicas.
///
/// Each partition has a line of JSON with `partition`, `status` and the next `cursor`, and then records and tombstones in
/// the backup format. Requires read access to all keys.
#[utoipa::path(
    post,
    path = CHANGES_PATH,
    request_body = ChangesRequest,
    responses((status = 200, description = "The changes of each partition", content_type = CONTENT_TYPE_DEFAULT, body = Binary))
)]
pub async fn read_changes(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    caller: Caller,
    extensions: http::Extensions,
    Json(request): Json<ChangesRequest>,
) -> Result<Response, ApiError> {
    let view = app.admin().view().ok_or_else(not_initialised)?;
    super::closure::require_admin_if_closed(&app, &caller).await?;

    let malformed = |detail: &str| reject(ProblemCode::MalformedRequest, detail.to_owned());
    if request.partitions.len() > PARTITIONS_MAX {
        return Err(malformed(&format!("`partitions` must have at most {PARTITIONS_MAX} entries")));
    }

    let cut = request.cut.map(|it| CutId::parse(&it).ok_or("`cut` must be the ID of a cut"));
    let mut wanted = WantedChanges {
        cut: cut.transpose().map_err(malformed)?,
        is_status_only: request.status_only,
        cursors: BTreeMap::new(),
    };
    for PartitionCursor { partition, cursor, .. } in request.partitions {
        let partition = PartitionId::new(partition);
        require_partition(&view, partition)?;
        let cursor = cursor.map(|it| {
            ChangeCursor::parse(&it).ok_or("`cursor` must come from an earlier response")
        });
        wanted.cursors.insert(partition, cursor.transpose().map_err(malformed)?);
    }

    let chunks = app.admin().changes(wanted, deadline).await;
    let chunks = chunks.map_err(|error| request_rejection(error, Some(&view)))?;
    Ok(streamed(None, chunks, &extensions))
}
