//! `/v1/admin/events`: the cluster's event journal.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use kvapi::events::{ClusterEvent, ClusterEvents, EVENTS_PATH};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::http::server::app::App;
use crate::http::server::extract::{Json, Params};
use crate::observability::journal::Entry;
use crate::service::AdminService;

/// Parameters of `GET /v1/admin/events`.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventsParams {
    /// Omit events before this time, in Unix milliseconds.
    pub since_ms: Option<u64>,
    /// Omit events after this time, in Unix milliseconds.
    pub until_ms: Option<u64>,
    /// Return only the events that involve this node.
    pub node: Option<String>,
    /// Return only this many of the newest events.
    pub limit: Option<u32>,
}

/// Get the event journal: changes of nodes, alarms, plans, settings, tokens, upgrades and backups.
///
/// Any node responds, even without a majority.
#[utoipa::path(
    get,
    path = EVENTS_PATH,
    params(EventsParams),
    responses((status = 200, description = "The events, oldest first", body = ClusterEvents))
)]
pub async fn events(
    State(app): State<Arc<App>>,
    Params(params): Params<EventsParams>,
) -> Json<ClusterEvents> {
    Json(find(app.admin(), params).await)
}

/// Returns the newest events for the page, oldest first. A flapping node gets only a few rows.
pub async fn timeline(service: &dyn AdminService, limit: usize) -> Vec<ClusterEvent> {
    const REPEATS_MAX: usize = 3;
    // The page reports unreachable nodes elsewhere.
    let _ = service.refresh_journal().await;
    let entries = service.journal().newest(usize::MAX, |_| true).0;
    let mut repeats = BTreeMap::new();
    let shown = entries.iter().rev().filter(|it| {
        let count = repeats.entry((&it.kind, &it.node, it.plan, &it.subject)).or_insert(0);
        *count += 1;
        it.node.is_none() || *count <= REPEATS_MAX
    });
    let mut events: Vec<ClusterEvent> = shown.take(limit).cloned().map(Into::into).collect();
    events.reverse();
    events
}

async fn find(service: &dyn AdminService, params: EventsParams) -> ClusterEvents {
    let mut found = ClusterEvents::default();
    found.now_ms = service.clock_ms();
    found.incomplete = service.refresh_journal().await.err();
    let times = params.since_ms.unwrap_or(0)..=params.until_ms.unwrap_or(u64::MAX);
    let matches = |it: &Entry| {
        times.contains(&it.at_ms) && params.node.as_ref().is_none_or(|node| it.involves(node))
    };
    let (entries, omitted) =
        service.journal().newest(params.limit.map_or(usize::MAX, |it| it as usize), matches);
    (found.events, found.omitted) = (entries.into_iter().map(Into::into).collect(), omitted as u64);
    found
}
