//! Admin endpoints for node and cluster status, bootstrap and leadership transfers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use kvadmin::status;
use kvadmin::status::partitions::partitions as describe_partitions;
use kvadmin::view::View;
use kvapi::admin::{
    ClusterStatus, INIT_PATH, InitAnswer, InitRequest, NODE_PATH, NodeInfo, PARTITIONS_PATH,
    PartitionReport, RING_HISTORY_PATH, RingHistory, STATUS_PATH, TRANSFER_PATH, TransferAnswer,
    TransferRequest, USAGE_PATH, Usage,
};
use kvapi::warnings::{WARNINGS_PATH, Warnings};
use kvapi::{Problem, ProblemCode};
use kvcore::Level;
use kvcore::decisions::bootstrap::BootstrapOptions;
use kvcore::decisions::bootstrap::BootstrapStart;
use kvcore::decisions::survey::{Survey, add_later_leaders};
use kvcore::report::Reports;
use placement::{PartitionBits, ReplicationFactor};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::control::commands::{draft_in, not_upgraded};
use crate::control::survey;
use crate::frontend::rejection::{ApiError, not_initialised, reject};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::http::server::problem::{init_rejection, transfer_rejection};
use crate::service::AdminService;

/// Pauses before partitions without a leader are checked again. A leadership transfer takes a sync
/// and a round trip.
const RECHECKS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(200)];
const RECHECK_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of initial nodes. Further nodes join after the bootstrap.
const INITIAL_NODES_MAX: usize = 1024;

/// Parameters of the requests that can include details of each replica.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReplicasParams {
    /// Include details of each replica.
    #[serde(default)]
    pub(super) replicas: bool,
}

/// Get the status of this node.
#[utoipa::path(
    get,
    path = NODE_PATH,
    params(ReplicasParams),
    responses((status = 200, description = "The node's status", body = NodeInfo))
)]
pub async fn node(
    State(app): State<Arc<App>>,
    Params(params): Params<ReplicasParams>,
) -> Json<NodeInfo> {
    Json(app.admin().node_info(params.replicas).await)
}

/// Get the status of the cluster and of every node that responds.
#[utoipa::path(
    get,
    path = STATUS_PATH,
    params(ReplicasParams),
    responses((status = 200, description = "The cluster status", body = ClusterStatus))
)]
pub async fn status(
    State(app): State<Arc<App>>,
    Params(params): Params<ReplicasParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<ClusterStatus>, ApiError> {
    let service = app.admin();
    let (view, reports) = view_and_reports(service, deadline).await?;
    Ok(Json(status_of(service, &view, &reports, params.replicas, deadline).await))
}

/// Returns the newest view and the reports of its nodes.
pub async fn view_and_reports(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<(Arc<View>, Reports), ApiError> {
    let collect = || survey::reports(service, deadline);
    let local_view = service.view();
    // Run concurrently, because without a majority both wait for their timeouts.
    let (view, reports) = tokio::join!(service.newest_view(), collect());
    let view = view.ok_or_else(not_initialised)?;
    let was_queried =
        |node: &_| local_view.as_ref().is_some_and(|it| it.state.nodes.contains_key(node));
    let mut reports =
        if view.state.nodes.keys().all(was_queried) { reports } else { collect().await };
    for pause in RECHECKS {
        let survey = Survey {
            state: &view.state,
            reports: &reports,
            is_live: |it| reports.contains_key(&it),
        };
        if survey.partitions().electing == 0 {
            break;
        }
        tokio::time::sleep(pause).await;
        let later = service.reports(true, Instant::now() + RECHECK_TIMEOUT).await;
        add_later_leaders(&mut reports, &later);
    }
    Ok((view, reports))
}

/// Get the number of keys and the size of the data in the whole cluster.
#[utoipa::path(
    get,
    path = USAGE_PATH,
    responses((status = 200, description = "The totals", body = Usage))
)]
pub async fn usage(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<Usage>, ApiError> {
    let view = app.admin().view().ok_or_else(not_initialised)?;
    let reports = survey::reports(app.admin(), deadline).await;
    Ok(Json(status::usage(&view, &reports)))
}

/// Get warnings about likely mistakes and approaching deadlines.
#[utoipa::path(
    get,
    path = WARNINGS_PATH,
    responses((status = 200, description = "The warnings", body = Warnings))
)]
pub async fn warnings(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<Warnings>, ApiError> {
    let (view, reports) = view_and_reports(app.admin(), deadline).await?;
    Ok(Json(status::warnings::find(&view, &reports, app.admin().clock_ms()).into()))
}

/// Builds the cluster status from the nodes' reports. Below the newest feature level, also queries
/// the nodes for the levels that they support.
pub async fn status_of(
    service: &dyn AdminService,
    view: &Arc<View>,
    reports: &Reports,
    with_replicas: bool,
    deadline: Instant,
) -> ClusterStatus {
    let mut status = status::status(view, service.view_age(), reports, with_replicas);
    if !view.state.draft.is_empty()
        && let Ok(draft) = draft_in(Arc::clone(view), reports.clone()).await
        && let Some(Err(rejection)) = &draft.prepared
    {
        status::add_rejection(&mut status, view, rejection);
    }
    if view.state.level < Level::NEWEST {
        let levels = service.supported_levels(survey::deadline(service, deadline)).await;
        status::add_upgrade(&mut status, view, &not_upgraded(&view.state, &levels));
    }
    status
}

/// Get the history of published rings.
#[utoipa::path(
    get,
    path = RING_HISTORY_PATH,
    responses((status = 200, description = "The rings, oldest first", body = RingHistory))
)]
pub async fn ring_history(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
) -> Result<Json<RingHistory>, ApiError> {
    let view = app.admin().newest_view().await.ok_or_else(not_initialised)?;
    Ok(Json(status::ring_history(&view)))
}

/// Parameters of `GET /v1/admin/partitions`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PartitionsParams {
    /// Include followers.
    #[serde(default)]
    replicas: bool,
    /// Query all nodes, and include those that respond in time.
    #[serde(default)]
    cluster: bool,
}

/// Get the size and load of the partitions that this node leads.
#[utoipa::path(
    get,
    path = PARTITIONS_PATH,
    params(PartitionsParams),
    responses((status = 200, description = "One entry per replica", body = PartitionReport))
)]
pub async fn partitions(
    State(app): State<Arc<App>>,
    Params(PartitionsParams { replicas, cluster }): Params<PartitionsParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<PartitionReport>, ApiError> {
    let view = app.admin().view().ok_or_else(not_initialised)?;
    let reports = app.admin().reports(cluster, survey::deadline(app.admin(), deadline)).await;
    Ok(Json(describe_partitions(&view, &reports, replicas, cluster)))
}

/// Parameters of `POST /v1/admin/init`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct InitParams {
    /// Reject clients from the start, until a restore or a mirror has filled the cluster.
    #[serde(default)]
    filling: bool,
}

/// Bootstrap the cluster.
#[utoipa::path(
    post,
    path = INIT_PATH,
    params(InitParams),
    request_body = InitRequest,
    responses((status = 200, description = "The cluster is bootstrapped", body = InitAnswer))
)]
pub async fn init(
    State(app): State<Arc<App>>,
    Params(InitParams { filling }): Params<InitParams>,
    Json(request): Json<InitRequest>,
) -> Result<Json<InitAnswer>, ApiError> {
    let options = bootstrap_options(&request, filling)?;
    let bootstrapped = app.admin().init(request.founders, options).await.map_err(init_rejection)?;
    match bootstrapped.start {
        BootstrapStart::Fresh | BootstrapStart::Resumed => {
            Ok(Json(status::bootstrapped(&bootstrapped)))
        }
        BootstrapStart::Complete => {
            let detail = format!("cluster {} is already initialised", bootstrapped.cluster);
            let problem = Problem::new(ProblemCode::AlreadyInitialised, detail);
            Err(problem.with_hint("kvctl status").into())
        }
    }
}

/// Transfer the leadership of a partition.
#[utoipa::path(
    post,
    path = TRANSFER_PATH,
    request_body = TransferRequest,
    responses((status = 200, description = "The node is now the leader", body = TransferAnswer))
)]
pub async fn transfer(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(TransferRequest { partition, to }): Json<TransferRequest>,
) -> Result<Json<TransferAnswer>, ApiError> {
    let transferred = app.admin().transfer(partition, to.clone(), deadline).await;
    transferred.map_err(|error| transfer_rejection(error, app.admin().view().as_deref()))?;
    Ok(Json(TransferAnswer { partition, leader: to }))
}

fn bootstrap_options(
    request: &InitRequest,
    is_filling: bool,
) -> Result<BootstrapOptions, ApiError> {
    let malformed = |detail: String| reject(ProblemCode::MalformedRequest, detail);
    if request.founders.is_empty() || request.founders.len() > INITIAL_NODES_MAX {
        return Err(malformed(format!(
            "`founders` must list 1 to {INITIAL_NODES_MAX} peer addresses"
        )));
    }
    let partition_bits = PartitionBits::from_count(request.partitions)
        .map_err(|error| malformed(format!("`partitions`: {error}")))?;
    let replication_factor = ReplicationFactor::new(request.replication_factor)
        .map_err(|error| malformed(format!("`replication_factor`: {error}")))?;
    super::plans::check_election_timeout(request.election_timeout_ms)?;
    Ok(BootstrapOptions {
        partition_bits,
        replication_factor,
        vnodes_per_node: request.vnodes_per_node,
        policy: request.policy,
        election_timeout_ms: request.election_timeout_ms,
        is_filling,
    })
}
