//! The ringkv client of a worker. It routes by the ring and keeps one connection per node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Uri, header};
use kvapi::batch::{BatchOp, OpKind};
use kvapi::headers::IDEMPOTENCY_KEY;
use kvapi::paths::encode_key64;
use kvapi::txn::{TXN_PATH, TxnRequest};
use kvapi::{Outcome, Problem, ProblemCode, RouteTable, Security};
use placement::PartitionId;
use tokio::time::Instant;

use super::connection::{Connection, ConnectionError, HttpRequest, HttpResponse, Watchdog};
use super::plan::{Kind, Operation, Plan};
use super::routing::Routes;
use super::stats::Completion;
use super::worker::{Client, RETRY_DELAY};

/// Maximum number of consecutive redirects followed without a pause. During a leader change, two
/// nodes may redirect to each other.
const IMMEDIATE_REDIRECTS_MAX: u64 = 2;

/// How a client picks the node for an operation.
#[derive(Clone, Debug)]
pub enum Route {
    /// Send directly to the partition's leader.
    Ring(Arc<Routes>),
    /// Send to one of these addresses, selected by the client's number.
    Any(Arc<[String]>),
}

/// The connection settings for a cluster.
#[derive(Clone, Debug)]
pub struct Target {
    pub route: Route,
    /// Request timeout.
    pub timeout: Duration,
    /// TLS settings and credentials, if the cluster is secure.
    pub security: Option<Security>,
    /// Query string appended to the path of each read.
    pub read_query: &'static str,
}

/// The kind of request used for writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// A plain put.
    Put,
    /// A put with `If-Match: *`.
    IfMatch,
    /// A put whose `Idempotency-Key` is the index of the operation.
    Idempotent,
    /// An `incr`.
    Increment,
}

/// The load generator's client for ringkv.
pub struct RingkvClient {
    target: Arc<Target>,
    plan: Arc<Plan>,
    /// Selects the address for `Route::Any`. Incremented when that address is unreachable.
    number: usize,
    write: Write,
    connections: Vec<Option<Connection>>,
    table: Option<(u64, Arc<RouteTable>)>,
    watchdog: Watchdog,
    key: Vec<u8>,
}

impl RingkvClient {
    /// Creates a client that connects lazily. `number` spreads clients over addresses. Must be
    /// called within a Tokio runtime.
    pub fn new(target: Arc<Target>, plan: Arc<Plan>, number: usize) -> Self {
        let watchdog = Watchdog::new(target.timeout);
        let key = Vec::with_capacity(64);
        let write = Write::Put;
        Self { target, plan, number, write, connections: Vec::new(), table: None, watchdog, key }
    }

    /// Sends all writes as this kind of request.
    #[must_use]
    pub fn with_write(self, write: Write) -> Self {
        Self { write, ..self }
    }

    /// Performs an operation. Returns the last response and the number of redirects.
    pub async fn request(
        &mut self,
        index: u64,
        operation: Operation,
    ) -> (Result<HttpResponse, ConnectionError>, u64) {
        let target = Arc::clone(&self.target);
        match &target.route {
            Route::Any(addresses) => {
                let slot = self.number % addresses.len();
                let response = self.send(slot, &addresses[slot], false, index, operation).await;
                if matches!(response, Err(ConnectionError::NotSent)) {
                    self.number += 1;
                }
                (response, 0)
            }
            Route::Ring(routes) => {
                self.plan.write_key(operation.key, &mut self.key);
                let deadline = Instant::now() + target.timeout;
                let mut redirects = 0;
                loop {
                    // Reload the table on each attempt: a newer ring may arrive during a leader
                    // change.
                    let table = self.table(routes);
                    let partition = table.ring().partition_of(&self.key);
                    let (response, followed) =
                        self.follow_leader(&table, partition, index, operation).await;
                    redirects += followed;
                    if let Ok(HttpResponse { epoch: Some(epoch), .. }) = response
                        && epoch > table.epoch().get()
                    {
                        routes.is_outdated.store(true, Ordering::Relaxed);
                    }
                    let is_redirect = matches!(&response, Ok(response) if response.status == 421);
                    if !is_redirect || Instant::now() + RETRY_DELAY >= deadline {
                        return (response, redirects);
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Sends the request to the leader and follows up to `IMMEDIATE_REDIRECTS_MAX` leader hints.
    /// Falls back to another owner only if the request was never sent.
    async fn follow_leader(
        &mut self,
        table: &RouteTable,
        partition: PartitionId,
        index: u64,
        operation: Operation,
    ) -> (Result<HttpResponse, ConnectionError>, u64) {
        let mut redirects = 0;
        let mut skipped = 0;
        let mut slot = table.first(partition);
        loop {
            let Some(node) = slot else {
                return (Err(ConnectionError::NotSent), redirects);
            };
            let address = &table.nodes()[node].client_address;
            let response = self.send(node, address, true, index, operation).await;
            let next = match &response {
                Err(ConnectionError::NotSent) => {
                    table.forget(partition, node);
                    skipped += 1;
                    table.owners(partition).filter(|owner| *owner != node).nth(skipped - 1)
                }
                Err(ConnectionError::Broken | ConnectionError::Timeout) => {
                    table.forget(partition, node);
                    None
                }
                Ok(response) if response.status == 421 => {
                    redirects += 1;
                    let leader =
                        leader_of(table, &response.error_body).filter(|leader| *leader != node);
                    match leader {
                        Some(leader) => table.learn(partition, leader),
                        None => table.forget(partition, node),
                    }
                    leader.filter(|_| redirects <= IMMEDIATE_REDIRECTS_MAX)
                }
                Ok(response) if response.status == 503 && !is_overloaded(&response.error_body) => {
                    table.forget(partition, node);
                    None
                }
                Ok(_) => {
                    if table.leader(partition) != Some(node) {
                        table.learn(partition, node);
                    }
                    None
                }
            };
            match next {
                Some(_) => slot = next,
                None => return (response, redirects),
            }
        }
    }

    async fn send(
        &mut self,
        slot: usize,
        address: &str,
        is_direct: bool,
        index: u64,
        operation: Operation,
    ) -> Result<HttpResponse, ConnectionError> {
        let request = self.build_request(index, operation)?;
        let target = &self.target;
        if self.connections.len() <= slot {
            self.connections.resize_with(slot + 1, || None);
        }
        let started = Instant::now();
        let mut response = Err(ConnectionError::NotSent);
        // Retry once, in case the node has closed the cached connection.
        for _ in 0..2 {
            let mut connection = match self.connections[slot].take() {
                Some(connection) => connection,
                None => {
                    let opening = Connection::open(
                        address,
                        is_direct,
                        target.security.as_ref(),
                        target.timeout,
                    );
                    match tokio::time::timeout(target.timeout, opening).await {
                        Ok(Ok(connection)) => connection,
                        Ok(Err(_)) | Err(_) => return Err(ConnectionError::NotSent),
                    }
                }
            };
            response = connection.exchange(request.clone(), started, &mut self.watchdog).await;
            match &response {
                Ok(_) => self.connections[slot] = Some(connection),
                Err(ConnectionError::NotSent) => continue,
                Err(ConnectionError::Broken | ConnectionError::Timeout) => {}
            }
            break;
        }
        response
    }

    fn build_request(
        &self,
        index: u64,
        operation: Operation,
    ) -> Result<HttpRequest, ConnectionError> {
        let Self { target, plan, .. } = self;
        if let Some(entries) = plan.transaction(index) {
            return Ok(transaction_request(operation.kind, entries));
        }
        let path = plan.path(operation.key);
        let with_query = |query: &str| Bytes::from([path.as_ref(), query.as_bytes()].concat());
        let (method, path, header) = match (operation.kind, self.write) {
            (Kind::Get, _) if target.read_query.is_empty() => (Method::GET, path, None),
            (Kind::Get, _) => (Method::GET, with_query(target.read_query), None),
            (Kind::Put, Write::Put) => (Method::PUT, path, None),
            (Kind::Put, Write::IfMatch) => {
                (Method::PUT, path, Some((header::IF_MATCH, HeaderValue::from_static("*"))))
            }
            (Kind::Put, Write::Idempotent) => {
                (Method::PUT, path, Some((IDEMPOTENCY_KEY, HeaderValue::from(index))))
            }
            (Kind::Put, Write::Increment) => (Method::POST, with_query("?op=incr"), None),
        };
        let body = if method == Method::PUT { plan.value(index) } else { Bytes::new() };
        let uri = Uri::from_maybe_shared(path).map_err(|_| ConnectionError::NotSent)?;
        Ok(HttpRequest { method, uri, header, body })
    }

    fn table(&mut self, routes: &Routes) -> Arc<RouteTable> {
        routes.mark_used();
        let generation = routes.generation.load(Ordering::Acquire);
        match &self.table {
            Some((cached, table)) if *cached == generation => Arc::clone(table),
            Some(_) | None => {
                let table = routes.table.lock().clone();
                let previous = self.table.replace((generation, Arc::clone(&table)));
                self.connections = match previous {
                    Some((_, previous)) => {
                        reindex(std::mem::take(&mut self.connections), &previous, &table)
                    }
                    None => Vec::new(),
                };
                table
            }
        }
    }
}

impl Client for RingkvClient {
    async fn perform(&mut self, index: u64, operation: Operation) -> (Completion, u64) {
        let (response, redirects) = self.request(index, operation).await;
        (classify(operation.kind, &response), redirects)
    }
}

/// Builds a transaction that reads all of the keys, or writes all of them.
fn transaction_request(kind: Kind, entries: impl Iterator<Item = (Vec<u8>, Bytes)>) -> HttpRequest {
    let op = |(key, value): (Vec<u8>, Bytes)| {
        let key = Some(String::from_utf8_lossy(&key).into_owned());
        match kind {
            Kind::Get => BatchOp { key, ..BatchOp::new(OpKind::Get) },
            Kind::Put => {
                BatchOp { key, value_b64: Some(encode_key64(&value)), ..BatchOp::new(OpKind::Put) }
            }
        }
    };
    let request = TxnRequest::new(entries.map(op).collect());
    HttpRequest {
        method: Method::POST,
        uri: Uri::from_static(TXN_PATH),
        header: Some((header::CONTENT_TYPE, HeaderValue::from_static("application/json"))),
        body: serde_json::to_vec(&request).expect("a request is serializable").into(),
    }
}

/// Reorders `connections` to match the node indexes of the table `to`.
fn reindex(
    mut connections: Vec<Option<Connection>>,
    from: &RouteTable,
    to: &RouteTable,
) -> Vec<Option<Connection>> {
    let mut connection_to =
        |address: &str| connections.get_mut(from.node_by_address(address)?)?.take();
    to.nodes().iter().map(|node| connection_to(&node.client_address)).collect()
}

fn leader_of(table: &RouteTable, error_body: &[u8]) -> Option<usize> {
    let problem: Problem = serde_json::from_slice(error_body).ok()?;
    let leader = problem.leader?;
    table
        .node_by_name(leader.name.as_str())
        .or_else(|| table.node_by_address(&leader.client_address))
}

/// Classifies a response for the statistics.
pub fn classify(kind: Kind, response: &Result<HttpResponse, ConnectionError>) -> Completion {
    match response {
        Err(ConnectionError::NotSent) => Completion::Connect,
        Err(ConnectionError::Broken) => Completion::Broken,
        Err(ConnectionError::Timeout) => Completion::Timeout,
        Ok(response) => match (response.status, kind) {
            (200..=299, _) => Completion::Done,
            (404, Kind::Get) => Completion::Miss,
            (429 | 503, _) if is_not_applied(&response.error_body) => {
                Completion::Retryable(response.status)
            }
            (421, _) => Completion::Redirects,
            (504, _) => Completion::Unknown,
            (status, _) => Completion::Status(status),
        },
    }
}

fn is_overloaded(error_body: &[u8]) -> bool {
    serde_json::from_slice::<Problem>(error_body).is_ok_and(|it| it.code == ProblemCode::Overloaded)
}

fn is_not_applied(error_body: &[u8]) -> bool {
    serde_json::from_slice::<Problem>(error_body)
        .is_ok_and(|problem| problem.outcome == Outcome::NotApplied)
}

#[cfg(test)]
mod tests;
