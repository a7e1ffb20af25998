//! Scripted mock nodes that serve real loopback connections.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use placement::{
    NodeId, NodeName, NodeSpec, NodeState, PartitionBits, ReplicationFactor, RingSnapshot,
    SnapshotParts, TokenPolicy, Topology, Weight, Zone,
};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::multiplex::MockStream;
use crate::client::{Client, ClientOptions, Endpoint};
use crate::headers::{KV_PARTITION, KV_RING_EPOCH, KV_ROUTE, KV_SERVED_BY, etag_value};
use crate::kv::{Directory, DirectoryNode, Health, RingDocument};
use crate::multiplex::MULTIPLEX_PATH;
use crate::problem::{Problem, ProblemCode};

/// A request that a mock node received.
#[derive(Clone, Debug)]
pub struct ReceivedRequest {
    pub method: Method,
    pub path: String,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl ReceivedRequest {
    pub fn is_direct(&self) -> bool {
        self.headers.get(KV_ROUTE).is_some_and(|route| route == "direct")
    }
}

/// How a mock node handles a request.
pub enum Reply {
    Respond(Response<Bytes>),
    /// Close the connection without a response.
    Reset,
    /// Never respond.
    Hang,
    /// Wait for the request's `KV-Timeout-Ms`, like a node that finds no leader, and then respond.
    AtDeadline(Response<Bytes>),
    /// Respond, and then close the connection instead of keeping it alive.
    RespondAndClose(Response<Bytes>),
}

/// How long a node waits for a leader if the request has no timeout. Longer than the deadlines in
/// these tests.
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);

type Script = Arc<dyn Fn(&ReceivedRequest, usize) -> Reply + Send + Sync>;

/// A mock node. It serves `/v1/ring` from its document, and passes all other requests to its
/// script.
pub struct MockNode {
    pub name: &'static str,
    pub address: String,
    requests: Arc<Mutex<Vec<ReceivedRequest>>>,
    connections: Arc<AtomicUsize>,
    script: Arc<Mutex<Script>>,
    document: Arc<Mutex<Option<Bytes>>>,
    streams: Arc<Mutex<Option<mpsc::UnboundedSender<MockStream>>>>,
    task: JoinHandle<()>,
}

impl MockNode {
    pub async fn start(name: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let script: Script = Arc::new(|_, _| Reply::Respond(problem(ProblemCode::Internal)));
        let mut node = Self {
            name,
            address,
            requests: Arc::default(),
            connections: Arc::default(),
            script: Arc::new(Mutex::new(script)),
            document: Arc::default(),
            streams: Arc::default(),
            task: tokio::spawn(async {}),
        };
        let seen = Arc::clone(&node.requests);
        let connections = Arc::clone(&node.connections);
        let script = Arc::clone(&node.script);
        let document = Arc::clone(&node.document);
        let streams = Arc::clone(&node.streams);
        node.task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::SeqCst);
                let seen = Arc::clone(&seen);
                let script = Arc::clone(&script);
                let document = Arc::clone(&document);
                let streams = Arc::clone(&streams);
                tokio::spawn(async move {
                    let service = service_fn(|request: Request<Incoming>| async {
                        if request.uri().path() == MULTIPLEX_PATH {
                            let accepted = streams.lock().unwrap().take();
                            return Ok(open_stream(request, accepted));
                        }
                        let (seen, script) = (Arc::clone(&seen), Arc::clone(&script));
                        handle_request(request, seen, script, &document).await
                    });
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .with_upgrades()
                        .await;
                });
            }
        });
        node
    }

    /// Replaces the script, which receives each request and the number of scripted requests before
    /// it.
    pub fn reply(&self, script: impl Fn(&ReceivedRequest, usize) -> Reply + Send + Sync + 'static) {
        *self.script.lock().unwrap() = Arc::new(script);
    }

    /// Stops responding, to requests for the ring too.
    pub fn hang(&self) {
        *self.document.lock().unwrap() = Some(Bytes::new());
        self.reply(|_, _| Reply::Hang);
    }

    pub fn publish(&self, document: &impl Serialize) {
        let json = serde_json::to_vec(document).expect("a document serialises");
        *self.document.lock().unwrap() = Some(Bytes::from(json));
    }

    pub fn requests(&self) -> Vec<ReceivedRequest> {
        self.requests.lock().unwrap().clone()
    }

    pub fn clear_requests(&self) {
        self.requests.lock().unwrap().clear();
    }

    /// Accepts the next multiplexed stream. Otherwise the node rejects it.
    pub fn accept_stream(&self) -> mpsc::UnboundedReceiver<MockStream> {
        let (sender, receiver) = mpsc::unbounded_channel();
        *self.streams.lock().unwrap() = Some(sender);
        receiver
    }

    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    /// Stops listening. Open connections stay open.
    pub async fn stop(&mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }
}

fn open_stream(
    request: Request<Incoming>,
    accepted: Option<mpsc::UnboundedSender<MockStream>>,
) -> Response<Full<Bytes>> {
    let Some(accepted) = accepted else {
        return problem(ProblemCode::MethodNotAllowed).map(Full::new);
    };
    tokio::spawn(async move {
        let _ = accepted.send(MockStream::new(hyper::upgrade::on(request).await.unwrap()));
    });
    Response::builder().status(101).body(Full::default()).unwrap()
}

async fn handle_request(
    request: Request<Incoming>,
    seen: Arc<Mutex<Vec<ReceivedRequest>>>,
    script: Arc<Mutex<Script>>,
    document: &Mutex<Option<Bytes>>,
) -> Result<Response<Full<Bytes>>, &'static str> {
    let (head, body) = request.into_parts();
    if head.uri.path() == "/v1/ring" {
        let document = document.lock().unwrap().clone();
        if document.as_ref().is_some_and(Bytes::is_empty) {
            std::future::pending::<()>().await;
        }
        let response = document.map(Response::new);
        let response = response.unwrap_or_else(|| problem(ProblemCode::ClusterNotInitialised));
        return Ok(response.map(Full::new));
    }
    let body = body.collect().await.expect("a whole body").to_bytes();
    let path = head.uri.to_string();
    let call = ReceivedRequest { method: head.method, path, headers: head.headers, body };
    let before = {
        let mut seen = seen.lock().unwrap();
        let before = seen.len();
        // Probes run in the background, so they are not counted.
        seen.extend((call.path != "/livez").then(|| call.clone()));
        before
    };
    let script = Arc::clone(&*script.lock().unwrap());
    match script(&call, before) {
        Reply::Respond(response) => Ok(response.map(Full::new)),
        Reply::RespondAndClose(mut response) => {
            response.headers_mut().insert("connection", "close".parse().unwrap());
            Ok(response.map(Full::new))
        }
        Reply::Reset => Err("reset"),
        Reply::AtDeadline(response) => {
            let timeout = crate::headers::timeout(&call.headers).expect("a number");
            tokio::time::sleep(timeout.unwrap_or(SERVER_TIMEOUT)).await;
            Ok(response.map(Full::new))
        }
        Reply::Hang => std::future::pending().await,
    }
}

/// Three nodes in three zones, with a ring of eight partitions.
pub struct MockCluster {
    pub nodes: Vec<MockNode>,
    pub document: RingDocument,
}

impl MockCluster {
    pub async fn start() -> Self {
        let mut nodes = Vec::new();
        for name in ["n1", "n2", "n3"] {
            nodes.push(MockNode::start(name).await);
        }
        let snapshot = RingSnapshot::publish(parts(7), None).expect("a legal ring");
        let document = RingDocument { snapshot, directory: directory(&nodes) };
        for node in &nodes {
            node.publish(&document);
        }
        Self { nodes, document }
    }

    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.nodes.iter().map(|node| node.address.parse().expect("an endpoint")).collect()
    }

    pub async fn client(&self) -> Client {
        Client::connect(&self.endpoints(), options()).await.expect("the mock cluster is up")
    }

    /// Returns the owners of a key, the primary first.
    pub fn owners_of(&self, key: &[u8]) -> [&MockNode; 3] {
        let ring = placement::Ring::new(Arc::new(self.document.snapshot.clone()));
        let owners: Vec<&MockNode> = ring
            .owner_ids(ring.partition_of(key))
            .map(|id| {
                let name = self.document.directory.by_id(id).expect("a member").name.clone();
                self.nodes.iter().find(|node| node.name == name.as_str()).expect("a mock")
            })
            .collect();
        owners.try_into().unwrap_or_else(|_| panic!("three nodes own every key"))
    }

    /// Makes every node acknowledge all requests.
    pub fn all_acknowledge(&self) {
        for node in &self.nodes {
            let name = node.name;
            node.reply(move |_, _| Reply::Respond(acknowledged(name, 1)));
        }
    }

    /// Returns the number of scripted requests that all nodes have received.
    pub fn calls(&self) -> usize {
        self.nodes.iter().map(|node| node.requests().len()).sum()
    }
}

pub fn options() -> ClientOptions {
    ClientOptions {
        deadline: Duration::from_millis(1500),
        backoff_min: Duration::from_millis(2),
        backoff_max: Duration::from_millis(20),
        ..ClientOptions::default()
    }
}

pub fn parts(activated_at_ms: u64) -> SnapshotParts {
    let specs = (1..=3u128).map(|number| NodeSpec {
        id: NodeId::from_u128(number),
        name: NodeName::parse(&format!("n{number}")).expect("a name"),
        zone: Zone::parse(&format!("z{number}")).expect("a zone"),
        weight: Weight::ONE,
        state: NodeState::Active,
    });
    let topology = Topology::new(specs.collect()).expect("a legal topology");
    let partition_bits = PartitionBits::new(3).expect("few bits");
    let replication_factor = ReplicationFactor::DEFAULT;
    let tokens = placement::allocate(
        &topology,
        partition_bits,
        replication_factor,
        8,
        None,
        TokenPolicy::Random,
    );
    let tokens = tokens.expect("tokens for three nodes");
    SnapshotParts { partition_bits, replication_factor, topology, tokens, activated_at_ms }
}

fn directory(nodes: &[MockNode]) -> Directory {
    let node = |(number, node): (u128, &MockNode)| DirectoryNode {
        id: NodeId::from_u128(number),
        name: NodeName::parse(node.name).expect("a name"),
        zone: Zone::parse(&format!("z{number}")).expect("a zone"),
        weight: 1,
        client_address: node.address.clone(),
        peer_address: "127.0.0.1:1".to_owned(),
        health: Health::Up,
    };
    Directory { revision: 1, nodes: (1..).zip(nodes).map(node).collect() }
}

/// Builds a 204 with a version, as a leader acknowledges a write.
pub fn acknowledged(name: &str, version: u64) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = http::StatusCode::NO_CONTENT;
    response.headers_mut().insert("etag", etag_value(version));
    served_by(response, name)
}

/// Builds a 200 with a value.
pub fn value(name: &str, bytes: &'static [u8]) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(bytes));
    response.headers_mut().insert("etag", etag_value(5));
    response.headers_mut().insert("content-type", "text/plain".parse().unwrap());
    served_by(response, name)
}

pub fn problem(code: ProblemCode) -> Response<Bytes> {
    Problem::new(code, "as scripted").to_response(0)
}

/// Builds a 421 with an optional leader hint.
pub fn not_leader(leader: Option<&DirectoryNode>) -> Response<Bytes> {
    let leader = leader.map(DirectoryNode::leader_hint);
    let problem = Problem::new(ProblemCode::NotLeader, "as scripted");
    problem.with_leader(leader, Vec::new()).to_response(0)
}

fn served_by(mut response: Response<Bytes>, name: &str) -> Response<Bytes> {
    let headers = response.headers_mut();
    headers.insert(KV_SERVED_BY, name.parse().unwrap());
    headers.insert(KV_RING_EPOCH, "1".parse().unwrap());
    headers.insert(KV_PARTITION, "3".parse().unwrap());
    response
}

/// Waits for a condition. Panics with the last observed value after five seconds.
pub async fn wait_for<T: std::fmt::Debug>(what: impl Fn() -> T, holds: impl Fn(&T) -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(5);
    loop {
        let last = what();
        if holds(&last) {
            return;
        }
        assert!(std::time::Instant::now() < deadline, "last seen: {last:?}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
