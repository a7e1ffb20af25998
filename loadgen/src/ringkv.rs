//! The ringkv client of a worker. It routes by the ring and keeps one connection per node.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Uri, header};
use kvapi::headers::IDEMPOTENCY_KEY;
use kvapi::{Outcome, Problem, RouteTable, Security};
use placement::PartitionId;
use tokio::time::Instant;

use super::link::{Call, Link, LinkError, Reply, Watchdog};
use super::plan::{Kind, Operation, Plan};
use super::routing::Routes;
use super::tally::End;
use super::worker::{COOL_DOWN, Client};

/// Maximum number of consecutive redirects followed without a pause. During a leader change, two nodes may redirect to each other.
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
    links: Vec<Option<Link>>,
    table: Option<(u64, Arc<RouteTable>)>,
    watchdog: Watchdog,
    key: Vec<u8>,
}

impl RingkvClient {
    /// Creates a client that connects lazily. `number` spreads clients over addresses. Must be called within a Tokio runtime.
    pub fn new(target: Arc<Target>, plan: Arc<Plan>, number: usize) -> Self {
        let watchdog = Watchdog::new(target.timeout);
        let key = Vec::with_capacity(64);
        let write = Write::Put;
        Self { target, plan, number, write, links: Vec::new(), table: None, watchdog, key }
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
    ) -> (Result<Reply, LinkError>, u64) {
        let target = Arc::clone(&self.target);
        match &target.route {
            Route::Any(addresses) => {
                let slot = self.number % addresses.len();
                let reply = self.send(slot, &addresses[slot], false, index, operation).await;
                if matches!(reply, Err(LinkError::NotSent)) {
                    self.number += 1;
                }
                (reply, 0)
            }
            Route::Ring(routes) => {
                self.plan.write_key(operation.key, &mut self.key);
                let deadline = Instant::now() + target.timeout;
                let mut redirects = 0;
                loop {
                    // Reload the table on each attempt: a newer ring may arrive during a leader change.
                    let table = self.table(routes);
                    let partition = table.ring().partition_of(&self.key);
                    let (reply, followed) =
                        self.follow_leader(&table, partition, index, operation).await;
                    redirects += followed;
                    if let Ok(Reply { epoch: Some(epoch), .. }) = reply
                        && epoch > table.epoch().get()
                    {
                        routes.is_outdated.store(true, Ordering::Relaxed);
                    }
                    let is_led_elsewhere = matches!(&reply, Ok(reply) if reply.status == 421);
                    if !is_led_elsewhere || Instant::now() + COOL_DOWN >= deadline {
                        return (reply, redirects);
                    }
                    tokio::time::sleep(COOL_DOWN).await;
                }
            }
        }
    }

    /// Sends the request to the leader and follows up to `IMMEDIATE_REDIRECTS_MAX` leader hints. Falls back to another owner only if the request was never sent.
    async fn follow_leader(
        &mut self,
        table: &RouteTable,
        partition: PartitionId,
        index: u64,
        operation: Operation,
    ) -> (Result<Reply, LinkError>, u64) {
        let mut redirects = 0;
        let mut passed_over = 0;
        let mut slot = table.first(partition);
        loop {
            let Some(node) = slot else {
                return (Err(LinkError::NotSent), redirects);
            };
            let address = &table.nodes()[node].client_address;
            let reply = self.send(node, address, true, index, operation).await;
            let next = match &reply {
                Err(LinkError::NotSent) => {
                    table.forget(partition, node);
                    passed_over += 1;
                    table.owners(partition).filter(|owner| *owner != node).nth(passed_over - 1)
                }
                Err(LinkError::Broken | LinkError::Timeout) => {
                    table.forget(partition, node);
                    None
                }
                Ok(reply) if reply.status == 421 => {
                    redirects += 1;
                    let leader =
                        leader_of(table, &reply.rejection).filter(|leader| *leader != node);
                    match leader {
                        Some(leader) => table.learn(partition, leader),
                        None => table.forget(partition, node),
                    }
                    leader.filter(|_| redirects <= IMMEDIATE_REDIRECTS_MAX)
                }
                Ok(reply) if reply.status == 503 => {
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
                None => return (reply, redirects),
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
    ) -> Result<Reply, LinkError> {
        let call = self.call(index, operation)?;
        let target = &self.target;
        if self.links.len() <= slot {
            self.links.resize_with(slot + 1, || None);
        }
        let started = Instant::now();
        let mut reply = Err(LinkError::NotSent);
        // Retry once, in case the node has closed the cached connection.
        for _ in 0..2 {
            let mut link = match self.links[slot].take() {
                Some(link) => link,
                None => {
                    let opening = Link::open(address, is_direct, target.security.as_ref());
                    match tokio::time::timeout(target.timeout, opening).await {
                        Ok(Ok(link)) => link,
                        Ok(Err(_)) | Err(_) => return Err(LinkError::NotSent),
                    }
                }
            };
            reply = link.exchange(call.clone(), started, &mut self.watchdog).await;
            match &reply {
                Ok(_) => self.links[slot] = Some(link),
                Err(LinkError::NotSent) => continue,
                Err(LinkError::Broken | LinkError::Timeout) => {}
            }
            break;
        }
        reply
    }

    fn call(&self, index: u64, operation: Operation) -> Result<Call, LinkError> {
        let Self { target, plan, .. } = self;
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
        let uri = Uri::from_maybe_shared(path).map_err(|_| LinkError::NotSent)?;
        Ok(Call { method, uri, header, body })
    }

    fn table(&mut self, routes: &Routes) -> Arc<RouteTable> {
        routes.note_use();
        let generation = routes.generation.load(Ordering::Acquire);
        match &self.table {
            Some((known, table)) if *known == generation => Arc::clone(table),
            Some(_) | None => {
                let table = routes.table.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let earlier = self.table.replace((generation, Arc::clone(&table)));
                self.links = match earlier {
                    Some((_, earlier)) => moved(std::mem::take(&mut self.links), &earlier, &table),
                    None => Vec::new(),
                };
                table
            }
        }
    }
}

impl Client for RingkvClient {
    async fn perform(&mut self, index: u64, operation: Operation) -> (End, u64) {
        let (reply, redirects) = self.request(index, operation).await;
        (end_of(operation.kind, &reply), redirects)
    }
}

/// Reorders `connections` to match the node indexes of the table `to`.
fn moved(mut links: Vec<Option<Link>>, from: &RouteTable, to: &RouteTable) -> Vec<Option<Link>> {
    let mut link_to = |address: &str| links.get_mut(from.node_by_address(address)?)?.take();
    to.nodes().iter().map(|node| link_to(&node.client_address)).collect()
}

fn leader_of(table: &RouteTable, rejection: &[u8]) -> Option<usize> {
    let problem: Problem = serde_json::from_slice(rejection).ok()?;
    let leader = problem.leader?;
    table
        .node_by_name(leader.name.as_str())
        .or_else(|| table.node_by_address(&leader.client_address))
}

/// Classifies a response for the statistics.
pub fn end_of(kind: Kind, reply: &Result<Reply, LinkError>) -> End {
    match reply {
        Err(LinkError::NotSent) => End::Connect,
        Err(LinkError::Broken) => End::Broken,
        Err(LinkError::Timeout) => End::Timeout,
        Ok(reply) => match (reply.status, kind) {
            (200..=299, _) => End::Done,
            (404, Kind::Get) => End::Miss,
            (429 | 503, _) if is_not_applied(&reply.rejection) => End::Retryable(reply.status),
            (421, _) => End::Redirects,
            (504, _) => End::Unknown,
            (status, _) => End::Status(status),
        },
    }
}

fn is_not_applied(rejection: &[u8]) -> bool {
    serde_json::from_slice::<Problem>(rejection)
        .is_ok_and(|problem| problem.outcome == Outcome::NotApplied)
}

#[cfg(test)]
mod tests;
