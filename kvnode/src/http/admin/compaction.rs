//! Admin endpoints that start compactions and report their progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use futures_util::future::join_all;
use kvadmin::commands::CommandRejection;
use kvapi::compaction::{
    COMPACTION_PATH, CompactionRequest, CompactionState, CompactionStatus, NodeCompaction,
};
use placement::{NodeId, NodeName};

use crate::frontend::rejection::{ApiError, not_initialised};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::observability::journal::{Kind, Line};
use crate::rpc::compaction::{CompactionCall, CompactionReport};

/// Timeout for the other nodes' responses. A hung node must not use up the client's timeout.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Get the progress of the last requested compaction on each node.
#[utoipa::path(
    get,
    path = COMPACTION_PATH,
    responses((status = 200, description = "The state of every node", body = CompactionStatus))
)]
pub async fn compaction_status(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<CompactionStatus>, ApiError> {
    call_nodes(&app, Vec::new(), CompactionCall::Report, deadline).await.map(Json)
}

/// Start compacting the stores of some or all nodes, to free the space of deleted values.
///
/// Returns immediately. A node that is already compacting continues, so the request is safe to repeat. A node that
/// does not respond is reported as `unreachable`, and the others start regardless.
#[utoipa::path(
    post,
    path = COMPACTION_PATH,
    request_body = CompactionRequest,
    responses((status = 200, description = "The state of the selected nodes", body = CompactionStatus))
)]
pub async fn start_compaction(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(CompactionRequest { nodes }): Json<CompactionRequest>,
) -> Result<Json<CompactionStatus>, ApiError> {
    let names = if nodes.is_empty() {
        "all nodes".to_owned()
    } else {
        kvadmin::status::words::all_of(&nodes)
    };
    let status = call_nodes(&app, nodes, CompactionCall::Start, deadline).await?;
    app.admin()
        .journal()
        .log(Line::info(format!("compaction requested on {names}")).event(Kind::CompactionStarted));
    Ok(Json(status))
}

async fn call_nodes(
    app: &App,
    names: Vec<NodeName>,
    call: CompactionCall,
    deadline: Instant,
) -> Result<CompactionStatus, ApiError> {
    let nodes = select(app, names)?;
    let now = Instant::now();
    let deadline = now + PEER_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
    let calls = nodes.into_iter().map(async |(name, node)| {
        describe(name, app.admin().compaction(node, call, deadline).await)
    });
    Ok(CompactionStatus { nodes: join_all(calls).await })
}

/// Resolves node names to IDs. An empty list selects all nodes that are not evicted.
fn select(app: &App, mut names: Vec<NodeName>) -> Result<BTreeMap<NodeName, NodeId>, ApiError> {
    let view = app.admin().view().ok_or_else(not_initialised)?;
    if names.is_empty() {
        let current = view.state.nodes.iter().filter(|(node, _)| !view.state.is_evicted(**node));
        names.extend(current.map(|(_, record)| record.registration.name.clone()));
    }
    let find = |name: NodeName| match view.state.node_named(&name) {
        Some(record) => Ok((name, record.registration.id)),
        None => Err(app.rejection(CommandRejection::NoSuchNode { name })),
    };
    names.into_iter().map(find).collect()
}

fn describe(node: NodeName, report: Result<CompactionReport, String>) -> NodeCompaction {
    let (state, bytes, after, error) = match report {
        Err(error) => (CompactionState::Unreachable, Default::default(), 0, Some(error)),
        Ok(CompactionReport::Idle) => (CompactionState::Idle, Default::default(), 0, None),
        Ok(CompactionReport::Running(bytes)) => (CompactionState::Running, bytes, 0, None),
        Ok(CompactionReport::Ended { bytes, disk_bytes_after, error }) => {
            let state = match error {
                Some(_) => CompactionState::Failed,
                None => CompactionState::Finished,
            };
            (state, bytes, disk_bytes_after, error)
        }
    };
    let nonzero = |size: u64| (size > 0).then_some(size);
    NodeCompaction {
        node,
        state,
        bytes_done: bytes.done,
        bytes_total: bytes.total,
        disk_bytes_before: nonzero(bytes.disk_before),
        disk_bytes_after: nonzero(after),
        error,
    }
}
