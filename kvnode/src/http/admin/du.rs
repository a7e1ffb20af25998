//! The admin endpoint that shows what fills the disks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvadmin::status;
use kvadmin::view::View;
use kvapi::ProblemCode;
use kvapi::du::{DU_PATH, DU_TIMEOUT, DiskUsage, DiskUsageRequest, KeyGroup, LargeKey, NodeDisk};
use kvcore::Overload;
use kvcore::cluster::AccessTokenId;
use kvcore::report::{NodeReport, RaftRole};
use parking_lot::Mutex;
use placement::{NodeId, PartitionId};
use storage::{Amount, Breakdown, DiskUse, UsageQuery};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::cluster::view_and_reports;
use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, overloaded, reject, request_rejection};
use crate::http::kv::scan::parse_key;
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::http::server::values::text_or_base64;
use crate::rpc::diagnostics::{Diagnostic, DiagnosticQuery};
use crate::rpc::error::RequestError;

const GROUPS_DEFAULT: u16 = 20;
const SEPARATORS_MAX: usize = 16;
/// Every node runs one query at a time, so more would only delay those of other tokens.
const QUERIES_PER_TOKEN_MAX: usize = 2;

/// Limits the queries that each token has in progress.
#[derive(Debug, Default)]
pub(crate) struct QuerySlots(Mutex<BTreeMap<Option<AccessTokenId>, Arc<Semaphore>>>);

impl QuerySlots {
    fn try_acquire(&self, caller: &Caller) -> Option<OwnedSemaphorePermit> {
        let mut slots = self.0.lock();
        slots.retain(|_, slots| Arc::strong_count(slots) > 1);

        let new = || Arc::new(Semaphore::new(QUERIES_PER_TOKEN_MAX));
        Arc::clone(slots.entry(caller.token_id()).or_insert_with(new)).try_acquire_owned().ok()
    }
}

/// Add up keys and bytes by prefix or by tag.
///
/// Requires read access to the prefix. Changes no data, and can take up to two minutes.
#[utoipa::path(
    post,
    path = DU_PATH,
    request_body = DiskUsageRequest,
    responses((status = 200, description = "The largest groups and keys", body = DiskUsage))
)]
pub async fn disk_usage(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    caller: Caller,
    Deadline(deadline): Deadline,
    Json(request): Json<DiskUsageRequest>,
) -> Result<Json<DiskUsage>, ApiError> {
    let limit = request.limit.unwrap_or(GROUPS_DEFAULT).into();
    let query = parse(request)?;
    let hint = "name a prefix that the token may read; the whole cluster needs `--read ''`";
    caller
        .require(Permission::Read(&query.prefix))
        .map_err(|error| error.into_problem().with_hint(hint))?;
    super::closure::require_admin_if_closed(&app, &caller).await?;

    // The other nodes continue if the client disconnects, so the slot must outlast the request too.
    let slot = app.usage_queries.try_acquire(&caller);
    let slot = slot.ok_or_else(|| overloaded(Overload::DiskUsageQueries))?;
    let measured = tokio::spawn(async move {
        let _slot = slot;
        measure(&app, &caller, query, limit, deadline).await
    });
    measured.await.map_err(|_| request_rejection(RequestError::ShuttingDown, None))?.map(Json)
}

async fn measure(
    app: &App,
    caller: &Caller,
    query: UsageQuery,
    limit: usize,
    deadline: Instant,
) -> Result<DiskUsage, ApiError> {
    let (view, reports) = view_and_reports(app.admin(), deadline).await?;
    let mut usage = DiskUsage::default();
    let mut assigned: BTreeMap<NodeId, Vec<PartitionId>> =
        reports.keys().map(|node| (*node, Vec::new())).collect();
    for (node, replica) in status::newest_replicas(&reports) {
        assigned.entry(node).or_default().push(replica.partition);
    }
    for (_, replica) in status::most_advanced_replicas(&reports) {
        usage.partitions_stale += u32::from(replica.raft.role != RaftRole::Leader);
    }

    let deadline = Instant::now() + DU_TIMEOUT;
    let mut calls = FuturesUnordered::new();
    for (node, partitions) in assigned {
        let query = DiagnosticQuery::Usage { query: query.clone(), partitions };
        let call = app.admin().diagnose(node, query, deadline);
        calls.push(async move { (node, call.await) });
    }

    let mut silent: Vec<_> =
        view.state.nodes.keys().filter(|node| !view.state.is_evicted(**node)).collect();
    let mut keys = Breakdown::default();
    usage.partitions_missing = view.ring.partition_bits().count();
    while let Some((node, response)) = calls.next().await {
        let Some(Diagnostic::Usage(of_node)) = response else { continue };

        usage.partitions_missing = usage.partitions_missing.saturating_sub(of_node.partitions);
        silent.retain(|other| **other != node);
        keys.merge(of_node.keys);
        if caller.require(Permission::View).is_ok() {
            usage.nodes.push(node_disk(&view, node, &reports[&node], of_node.disk));
        }
    }

    let groups = keys.take_groups().into_iter().filter(|(_, amount)| amount.keys > 0).take(limit);
    usage.groups = groups.map(|(name, amount)| group(&name, amount)).collect();
    usage.total = group(&query.prefix, keys.total);
    usage.largest_keys =
        keys.largest_keys.iter().rev().map(|(bytes, key)| large_key(key, *bytes)).collect();
    usage.estimated = keys.is_estimate;
    usage.silent =
        status::words::sorted(silent.into_iter().map(|node| status::plans::name_of(&view, *node)));
    usage.nodes.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(usage)
}

fn parse(request: DiskUsageRequest) -> Result<UsageQuery, ApiError> {
    let prefix = parse_key(request.prefix, request.prefix_b64, "prefix")?.unwrap_or_default();

    let separators = request.separators.unwrap_or_else(|| "/:".to_owned());
    if !separators.is_ascii() || !(1..=SEPARATORS_MAX).contains(&separators.len()) {
        let detail = format!("the separators must be 1 to {SEPARATORS_MAX} ASCII characters");
        return Err(reject(ProblemCode::MalformedRequest, detail));
    }
    Ok(UsageQuery { prefix, separators: separators.into(), by_tag: request.by_tag })
}

fn group(name: &[u8], amount: Amount) -> KeyGroup {
    let mut group = KeyGroup::default();
    (group.name, group.name_b64) = text_or_base64(name);
    group.keys = amount.keys;
    group.bytes = amount.bytes;
    group.bytes_without_ttl = amount.bytes_without_ttl;
    group
}

fn large_key(key: &[u8], bytes: u64) -> LargeKey {
    let mut large = LargeKey::default();
    (large.key, large.key_b64) = text_or_base64(key);
    large.bytes = bytes;
    large
}

fn node_disk(view: &View, node: NodeId, report: &NodeReport, used: DiskUse) -> NodeDisk {
    let mut disk = NodeDisk::default();
    disk.node = status::plans::name_of(view, node);
    disk.total = used.total;
    disk.log = used.logs;
    disk.events = used.events;
    disk.idempotency = used.idempotency;
    disk.expiry_index = used.expiry_index;

    for partition in view.ring.partition_bits().partitions() {
        let is_owner = view.owners(partition).any(|owner| owner == node);
        let sum = if is_owner { &mut disk.data } else { &mut disk.extra_replicas };
        *sum = sum.saturating_add(report.live_bytes.get(&partition).copied().unwrap_or(0));
    }

    let live = [disk.data, disk.extra_replicas, disk.events, disk.idempotency, disk.expiry_index];
    disk.garbage = live.into_iter().fold(used.replicas, u64::saturating_sub);
    disk
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_a_third_slot_only_after_a_query_has_ended() {
        let slots = QuerySlots::default();
        let acquire = || slots.try_acquire(&Caller::Unrestricted);
        let [first, second, third] = [(); 3].map(|()| acquire());
        assert!(first.is_some() && second.is_some() && third.is_none());

        drop(first);
        assert!(acquire().is_some());
    }
}
