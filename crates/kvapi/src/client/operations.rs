//! The API calls as methods, and ring refresh.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use placement::{HashSpec, PartitionId, SnapshotError, key_hash};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::call::{Call, Effect, Target, epoch_of, problem_of};
use super::exchange::exchange;
use super::timeouts::Timeouts;
use super::{AnswerMeta, Client, ClientError, GetAnswer, GetOptions, RouteTable, Shared, Value};
use crate::admin::{
    ClusterStatus, INIT_PATH, InitAnswer, InitRequest, NODE_PATH, NodeInfo, PARTITIONS_PATH,
    PartitionStatsList, RING_HISTORY_PATH, RingHistory, STATUS_PATH, TRANSFER_PATH, TransferAnswer,
    TransferRequest,
};
use crate::compaction::{COMPACTION_PATH, CompactionRequest, CompactionStatus};
use crate::headers::{
    CONTENT_TYPE_DEFAULT, Consistency, KV_CONSISTENCY, KV_EXPIRES_AT, KV_PARTITION, KV_SERVED_BY,
    KV_STALENESS_MS, ReadCondition, parse_etag,
};
use crate::history::ClusterPin;
use crate::kv::{LocateAnswer, RingDocument};
use crate::moment::{RemoteClock, now_ms};
use crate::paths::{KEY_BYTES_MAX, KeyPathError, kv_path, locate_path};
use crate::stamp::{KV_STAMP, STAMP_UNKNOWN};

/// The least time between two refreshes of the ring that failures cause.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// Timeout of the liveness probe that is sent to each endpoint before a command.
const LIVENESS_TIMEOUT: Duration = Duration::from_millis(500);

/// Path of [`RingDocument`].
pub const RING_PATH: &str = "/v1/ring";

impl Client {
    /// Reads a key.
    pub async fn get(&self, key: &[u8], options: GetOptions) -> Result<GetAnswer, ClientError> {
        let is_near = options.consistency == Consistency::Stale
            && options.condition == ReadCondition::None
            && self.versions.is_none();
        let near = self.shared.near.as_ref().filter(|_| is_near);
        if let Some(response) = near.and_then(|near| near.get(key, Instant::now())) {
            return Ok(response);
        }
        let sent_at = Instant::now();
        let response = self.get_from_node(key, options).await?;
        if let Some(near) = near {
            near.put(key, sent_at, &response);
        }
        Ok(response)
    }

    async fn get_from_node(
        &self,
        key: &[u8],
        options: GetOptions,
    ) -> Result<GetAnswer, ClientError> {
        let response = self.call(&self.read_call(Method::GET, key, options)?).await?;
        match response.status() {
            StatusCode::NOT_MODIFIED => Ok(GetAnswer::NotModified(meta_of(response.headers()))),
            StatusCode::NOT_FOUND => Ok(GetAnswer::Absent(meta_of(response.headers()))),
            _ => value_of(response).map(GetAnswer::Found),
        }
    }

    pub(super) fn read_call(
        &self,
        method: Method,
        key: &[u8],
        options: GetOptions,
    ) -> Result<Call, ClientError> {
        let mut call = key_call(method, key, Effect::Read)?;
        call.learns_leader = options.consistency == Consistency::Linearizable;
        if options.consistency != Consistency::Linearizable {
            let level = options.consistency.as_str();
            call.uri = uri(&format!("{}?consistency={level}", call.uri.path()))?;
        }
        let tag = match options.condition {
            ReadCondition::None => None,
            ReadCondition::NotExists => Some(HeaderValue::from_static("*")),
            ReadCondition::NotVersion(version) => Some(crate::headers::etag_value(version)),
        };
        call.headers.extend(tag.map(|tag| (header::IF_NONE_MATCH, tag)));
        self.add_versions(&mut call.headers)?;
        Ok(call)
    }

    /// Queries a node for a key's partition, owners and leader.
    pub async fn locate(&self, key: &[u8]) -> Result<LocateAnswer, ClientError> {
        check_key(key)?;
        let path = locate_path(key);
        self.json(Method::GET, &path, Target::Any, None::<&()>).await
    }

    /// Fetches the ring document from any node, without caching it.
    pub async fn ring(&self) -> Result<RingDocument, ClientError> {
        self.json(Method::GET, RING_PATH, Target::Any, None::<&()>).await
    }

    /// Returns information about the node at this address.
    pub async fn node_info(&self, address: &str) -> Result<NodeInfo, ClientError> {
        let target = Target::Node(Arc::from(address));
        self.json(Method::GET, NODE_PATH, target, None::<&()>).await
    }

    /// The partitions that the node at this address leads.
    pub async fn partition_stats(&self, address: &str) -> Result<PartitionStatsList, ClientError> {
        let target = Target::Node(Arc::from(address));
        self.json(Method::GET, PARTITIONS_PATH, target, None::<&()>).await
    }

    /// Returns the cluster status, preferably from a node that can reach a majority.
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        self.status_at(STATUS_PATH).await
    }

    /// Like [`Client::status`], but also lists each node's replicas.
    pub async fn status_with_replicas(&self) -> Result<ClusterStatus, ClientError> {
        self.status_at(&format!("{STATUS_PATH}?replicas=true")).await
    }

    async fn status_at(&self, path: &str) -> Result<ClusterStatus, ClientError> {
        // A partitioned node reports all other nodes as down.
        self.ask_preferring(path, |it: &ClusterStatus| it.availability.can_change_membership).await
    }

    /// Like [`Client::ask`]. If the response is not preferred, asks every endpoint for one that is.
    pub async fn ask_preferring<T: DeserializeOwned>(
        &self,
        path: &str,
        is_preferred: fn(&T) -> bool,
    ) -> Result<T, ClientError> {
        let first = self.ask(path).await?;
        if is_preferred(&first) || self.endpoints().len() == 1 {
            return Ok(first);
        }

        // Without retries, so that nodes that are down cause no wait.
        let options = &self.shared.options;
        let no_retries = super::ClientOptions {
            deadline: self.deadline,
            backoff_min: self.deadline * 2,
            ..options.clone()
        };
        let requests = self.endpoints().iter().map(|endpoint| {
            let client = Self::new(std::slice::from_ref(endpoint), no_retries.clone());
            let target = Target::Node(Arc::clone(endpoint.authority()));
            Box::pin(async move {
                let response = client.json(Method::GET, path, target, None::<&()>).await.ok();
                response.filter(is_preferred).ok_or(())
            })
        });
        let found = futures_util::future::select_ok(requests.collect::<Vec<_>>()).await;
        Ok(found.map_or(first, |(response, _)| response))
    }

    /// Sends one `GET` request to the node at this address, without retries, and returns the
    /// response whatever its status. The error describes why there was no response.
    pub async fn probe(&self, address: &str, path: &str) -> Result<Response<Bytes>, String> {
        let pool = self.shared.pools.get(address).map_err(|error| error.to_string())?;
        let request = Request::get(path).body(Bytes::new()).map_err(|error| error.to_string())?;
        exchange(&pool, &request, &Timeouts::until(Instant::now() + self.deadline))
            .await
            .into_result()
    }

    /// Sends a `GET` request to any node and parses the JSON response.
    pub async fn ask<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.json(Method::GET, path, Target::Any, None::<&()>).await
    }

    /// Sends an `/v1/admin` command to any node. Retries only if the command was certainly not
    /// executed.
    pub async fn order<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        self.json(Method::POST, path, Target::Any, Some(body)).await
    }

    /// Bootstraps the cluster.
    pub async fn init(&self, request: &InitRequest) -> Result<InitAnswer, ClientError> {
        self.json(Method::POST, INIT_PATH, Target::Any, Some(request)).await
    }

    /// Transfers the leadership of a partition.
    pub async fn transfer(&self, request: &TransferRequest) -> Result<TransferAnswer, ClientError> {
        self.json(Method::POST, TRANSFER_PATH, Target::Any, Some(request)).await
    }

    /// Starts compactions and returns immediately, with the state of the selected nodes.
    pub async fn start_compaction(
        &self,
        request: &CompactionRequest,
    ) -> Result<CompactionStatus, ClientError> {
        self.order(COMPACTION_PATH, request).await
    }

    /// The last requested compaction of every node.
    pub async fn compaction_status(&self) -> Result<CompactionStatus, ClientError> {
        self.ask(COMPACTION_PATH).await
    }

    /// The published epochs.
    pub async fn ring_history(&self) -> Result<RingHistory, ClientError> {
        self.json(Method::GET, RING_HISTORY_PATH, Target::Any, None::<&()>).await
    }

    /// Returns a handle that is [pinned](Client::pinned_to) to the cluster and history of the
    /// responding node.
    pub async fn pin(&self) -> Result<Self, ClientError> {
        Ok(Self { pinned: ClusterPin::of_response(&self.ring_headers().await?), ..self.clone() })
    }

    /// Reads the cluster's clock, by which keys expire.
    pub async fn clock(&self) -> Result<RemoteClock, ClientError> {
        Ok(RemoteClock::of_response(&self.ring_headers().await?, now_ms()))
    }

    pub(super) async fn ring_headers(&self) -> Result<HeaderMap, ClientError> {
        let call = Call {
            method: Method::GET,
            uri: Uri::from_static(RING_PATH),
            headers: HeaderMap::from_iter([(KV_STAMP, STAMP_UNKNOWN)]),
            body: Bytes::new(),
            effect: Effect::Read,
            target: Target::Any,
            learns_leader: false,
            avoided: Vec::new(),
        };
        Ok(self.call(&call).await?.into_parts().0.headers)
    }

    /// Fetches and verifies the ring, and uses it for routing. Each node is queried once. An older
    /// ring is ignored, and a conflicting ring is rejected.
    pub async fn refresh(&self) -> Result<Arc<RouteTable>, ClientError> {
        self.refresh_from(None).await
    }

    /// Refreshes the ring, because a node may have left or have a new address.
    pub(super) fn refresh_after_failure(&self) {
        let now = Instant::now();
        let last = &self.shared.refreshed_after_failure;
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|at| now - at >= REFRESH_PAUSE) {
            *last = Some(now);
            self.refresh_in_background(None);
        }
    }

    pub(super) fn refresh_in_background(&self, from: Option<Arc<str>>) {
        if self.shared.refreshing.swap(true, Ordering::AcqRel) {
            return;
        }
        let client = self.clone();
        tokio::spawn(async move {
            if let Err(error) = client.refresh_from(from).await {
                tracing::debug!(%error, "the ring could not be refreshed");
            }
            client.shared.refreshing.store(false, Ordering::Release);
        });
    }

    async fn refresh_from(&self, first: Option<Arc<str>>) -> Result<Arc<RouteTable>, ClientError> {
        let started = Instant::now();
        let mut failure = None;
        let mut successor = None;
        let mut addresses = self.shared.all_addresses(first);
        addresses
            .sort_by_cached_key(|it| self.shared.pools.get(it).ok().map(|it| it.health(started)));
        for authority in addresses {
            match self.fetch_ring(&authority, started + self.deadline).await {
                Ok(document) if self.shared.is_successor(&authority, &document) => {
                    successor = Some(document);
                }
                Ok(document) => match self.shared.install(document) {
                    Ok(routes) => return Ok(routes),
                    Err(error) => {
                        tracing::warn!(node = %authority, %error, "rejected a ring");
                        let reason = format!("rejected its ring: {error}");
                        let node = authority.as_ref().to_owned();
                        failure = Some(ClientError::Unexpected { node, reason });
                    }
                },
                // An error from a node takes precedence over another node being unreachable.
                Err(error @ ClientError::Unreachable { .. }) => {
                    failure = failure.or(Some(error));
                }
                Err(error) => failure = Some(error),
            }
        }

        // No node of the known cluster is left, as after a restore at the same addresses.
        if let Some(document) = successor {
            tracing::warn!("the endpoints belong to a new cluster");
            return Ok(self.shared.replace(document));
        }
        Err(failure.unwrap_or_else(|| ClientError::Unreachable {
            waited: started.elapsed(),
            last: "no node to query".to_owned(),
        }))
    }

    async fn fetch_ring(
        &self,
        authority: &Arc<str>,
        deadline: Instant,
    ) -> Result<RingDocument, ClientError> {
        let started = Instant::now();
        let pool = self.shared.pools.get(authority)?;
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_static(RING_PATH);
        self.add_handle_headers(request.headers_mut());
        // Asking for the time saves the first write a round trip.
        request.headers_mut().insert(KV_STAMP, STAMP_UNKNOWN);
        let silence = self.shared.options.read_attempt_timeout.min(self.deadline);
        let timeouts = Timeouts { silence, retry_by: deadline, ..Timeouts::until(deadline) };
        match exchange(&pool, &request, &timeouts).await.unless_gateway_error(&pool).into_result() {
            Ok(response) if response.status() == StatusCode::OK => {
                self.shared.timeline.record(response.headers());
                parse(&response)
            }
            Ok(response) => Err(match problem_of(&response) {
                Some(problem) => ClientError::Problem(Box::new(problem)),
                None => unexpected(&response, &format!("status {}", response.status())),
            }),
            Err(last) => Err(ClientError::Unreachable { waited: started.elapsed(), last }),
        }
    }

    /// Returns the endpoints that fail a liveness probe while others respond. A command that a node
    /// has received cannot be retried on another node, so it must not be sent to a hung node.
    async fn unresponsive_endpoints(&self) -> Vec<Arc<str>> {
        let endpoints = &self.shared.endpoints;
        if endpoints.len() < 2 {
            return Vec::new();
        }
        let deadline = Instant::now() + LIVENESS_TIMEOUT;
        let probes = endpoints.iter().map(async |endpoint| {
            let Ok(pool) = self.shared.pools.get(endpoint.authority()) else { return false };
            pool.check_liveness(deadline).await.is_ok()
        });
        let probes = join_all(probes).await;
        if !probes.contains(&true) {
            return Vec::new();
        }
        let unresponsive = endpoints.iter().zip(probes).filter(|(_, has_responded)| !has_responded);
        unresponsive.map(|(endpoint, _)| Arc::clone(endpoint.authority())).collect()
    }

    async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        target: Target,
        body: Option<&impl Serialize>,
    ) -> Result<T, ClientError> {
        let mut headers = HeaderMap::new();
        let effect = if method == Method::GET { Effect::Read } else { Effect::Write };
        let body = match body {
            None => Bytes::new(),
            Some(body) => {
                headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
                let json = serde_json::to_vec(body);
                json.map_err(|error| ClientError::Argument { reason: error.to_string() })?.into()
            }
        };

        let uri = uri(path)?;
        let avoided = match effect {
            Effect::Read => Vec::new(),
            Effect::Write | Effect::IdempotentWrite => self.unresponsive_endpoints().await,
        };
        let call =
            Call { method, uri, headers, body, effect, target, learns_leader: false, avoided };

        let response = self.call(&call).await?;
        match problem_of(&response) {
            Some(problem) => Err(ClientError::Problem(Box::new(problem))),
            None => parse(&response),
        }
    }
}

impl Shared {
    pub(super) fn routes(&self) -> Option<Arc<RouteTable>> {
        self.routes.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Installs a verified ring document, unless the current routes are at least as new.
    fn install(&self, document: RingDocument) -> Result<Arc<RouteTable>, SnapshotError> {
        let mut routes = self.routes.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(current) = routes.as_ref() {
            match current.ring().snapshot().check_newer(&document.snapshot) {
                Err(SnapshotError::OlderEpoch { .. }) => return Ok(Arc::clone(current)),
                Err(error) => return Err(error),
                Ok(()) => {}
            }
            let is_same_ring = document.snapshot.epoch() == current.epoch();
            if is_same_ring && document.directory.revision <= current.directory_revision() {
                return Ok(Arc::clone(current));
            }
        }
        let table = Arc::new(RouteTable::new(document));
        if let Some(older) = routes.as_ref() {
            table.inherit(older);
        }
        *routes = Some(Arc::clone(&table));
        Ok(table)
    }

    /// Returns whether an endpoint has sent the ring of a cluster without any known node.
    fn is_successor(&self, authority: &Arc<str>, document: &RingDocument) -> bool {
        let is_endpoint = self.endpoints.iter().any(|endpoint| endpoint.authority() == authority);
        let is_foreign = |routes: Arc<RouteTable>| {
            let mut offered = document.directory.nodes.iter();
            offered.all(|node| routes.nodes().iter().all(|known| known.id != node.id))
        };
        is_endpoint && self.routes().is_some_and(is_foreign)
    }

    fn replace(&self, document: RingDocument) -> Arc<RouteTable> {
        let table = Arc::new(RouteTable::new(document));
        *self.routes.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(&table));
        table
    }

    fn all_addresses(&self, first: Option<Arc<str>>) -> Vec<Arc<str>> {
        let endpoints = self.endpoints.iter().map(|endpoint| Arc::clone(endpoint.authority()));
        let mut all: Vec<Arc<str>> = first.into_iter().chain(endpoints).collect();
        if let Some(routes) = self.routes() {
            all.extend(routes.nodes().iter().map(|node| Arc::from(node.client_address.as_str())));
        }
        let mut unique: Vec<Arc<str>> = Vec::with_capacity(all.len());
        for address in all {
            if !unique.contains(&address) {
                unique.push(address);
            }
        }
        unique
    }
}

fn check_key(key: &[u8]) -> Result<(), KeyPathError> {
    match key.len() {
        0 => Err(KeyPathError::Empty),
        bytes if bytes > KEY_BYTES_MAX => Err(KeyPathError::TooLong { bytes }),
        _ => Ok(()),
    }
}

pub(super) fn key_call(method: Method, key: &[u8], effect: Effect) -> Result<Call, ClientError> {
    check_key(key)?;
    Ok(Call {
        method,
        uri: uri(&kv_path(key))?,
        headers: HeaderMap::new(),
        body: Bytes::new(),
        effect,
        target: Target::Key(key_hash(key)),
        learns_leader: true,
        avoided: Vec::new(),
    })
}

pub(super) fn uri(path: &str) -> Result<Uri, ClientError> {
    path.parse().map_err(|error| ClientError::Argument { reason: format!("`{path}`: {error}") })
}

pub(super) fn parse<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, ClientError> {
    serde_json::from_slice(response.body()).map_err(|error| {
        match unsupported_hash_error(response) {
            Some(rejection) => {
                ClientError::OtherHash { node: server_of(response), refusal: rejection }
            }
            None => unexpected(response, &error.to_string()),
        }
    })
}

/// Returns the typed error if the ring in a response uses an unsupported hash. Parses the body
/// again, because serde keeps only the error's text.
fn unsupported_hash_error(response: &Response<Bytes>) -> Option<SnapshotError> {
    let document: serde_json::Value = serde_json::from_slice(response.body()).ok()?;
    let hash = HashSpec::deserialize(document.pointer("/snapshot/hash")?).ok()?;
    hash.ensure_supported().err()
}

pub(super) fn unexpected(response: &Response<Bytes>, reason: &str) -> ClientError {
    ClientError::Unexpected { node: server_of(response), reason: reason.to_owned() }
}

fn server_of(response: &Response<Bytes>) -> String {
    text_of(response.headers(), &KV_SERVED_BY).unwrap_or("a node").to_owned()
}

pub(super) fn value_of(response: Response<Bytes>) -> Result<Value, ClientError> {
    let Some(version) = version_of(response.headers()) else {
        return Err(unexpected(&response, "the response has a value but no ETag"));
    };
    let content_type = text_of(response.headers(), &header::CONTENT_TYPE);
    let content_type = content_type.unwrap_or(CONTENT_TYPE_DEFAULT).to_owned();
    let meta = meta_of(response.headers());
    let expires_at_ms = text_of(response.headers(), &KV_EXPIRES_AT).and_then(|it| it.parse().ok());
    Ok(Value { bytes: response.into_body(), version, content_type, expires_at_ms, meta })
}

pub(super) fn version_of(headers: &HeaderMap) -> Option<u64> {
    parse_etag(text_of(headers, &header::ETAG)?)
}

pub(super) fn meta_of(headers: &HeaderMap) -> AnswerMeta {
    let number = |name: header::HeaderName| {
        text_of(headers, &name).and_then(|text| text.parse::<u64>().ok())
    };
    let partition = number(KV_PARTITION).and_then(|number| u32::try_from(number).ok());
    AnswerMeta {
        epoch: epoch_of(headers).unwrap_or_default(),
        partition: partition.map(PartitionId::new),
        served_by: text_of(headers, &KV_SERVED_BY).map(str::to_owned),
        consistency: text_of(headers, &KV_CONSISTENCY)
            .and_then(Consistency::parse)
            .unwrap_or_default(),
        staleness: number(KV_STALENESS_MS).map(Duration::from_millis),
    }
}

pub(super) fn text_of<'a>(headers: &'a HeaderMap, name: &header::HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
