//! Accepts connections from peers.
//!
//! A new connection has a limited time for its handshake, and occupies a [slot](super::slots). A
//! connection that violates the protocol is closed. The reason is logged once per address for as
//! long as it keeps recurring.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvapi::stream::Stream;
use kvcore::message::PeerMessage;
use kvcore::{Overload, Rejection};
use metrics::{Counter, counter};
use placement::{Epoch, NodeId, NodeName};
use rustix::process::{Resource, getrlimit};
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio::time::timeout;

use super::admission::{AdmissionError, FramedConnection};
use super::body::{BodyError, parse_messages, parse_requests};
use super::frame::{Frame, FrameError, FrameKind, FrameReader};
use super::halves::{ReadHalf, WriteHalf, descriptor_of, move_to_current_runtime, split};
use super::hello::{
    Channel, HANDSHAKE_TIMEOUT, Hello, HelloRejection, HelloResponse, check_hello, check_name,
    handshake_frame, parse_handshake,
};
use super::relay::Relays;
use super::responses::{Responder, ResponseQueue, write_responses};
use super::slots::Slots;
use super::socket;
use crate::identity::local::LocalNode;
use crate::observability::log_once::LogOnce;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::dated::DatedStream;
use crate::runtime::memory::Purpose;
use crate::runtime::{stall, wakes};

/// The same reason for the same address is logged again only after it has not occurred for this
/// long.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The most pairs of address and reason that are tracked.
const LOGGED_MAX: usize = 1024;
/// Pause after `accept` fails.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The handler for everything that peers send. No method may block.
pub trait PeerService: Send + Sync + 'static {
    /// Handles messages from a peer's core.
    fn messages(&self, from: NodeId, messages: Vec<PeerMessage>);

    /// Handles a request. Dropping the [`Responder`] without a response reports an unknown outcome.
    fn request(&self, from: NodeId, request: PeerRequest, deadline: Instant, responder: Responder);

    /// Reports that the peer at `peer_address` uses a newer epoch.
    fn epoch_seen(&self, peer_address: &str, epoch: Epoch);
}

/// Accepts connections until it is dropped.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    task: AbortHandle,
}

impl Listener {
    /// Starts accepting connections.
    ///
    /// # Errors
    /// Fails if the socket's local address cannot be read.
    pub fn start(
        socket: TcpListener,
        local: LocalNode,
        service: Arc<dyn PeerService>,
    ) -> std::io::Result<Self> {
        let address = socket.local_addr()?;
        let task = tokio::spawn(accept(socket, local, service)).abort_handle();
        Ok(Self { address, task })
    }

    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The reason why a connection was closed.
#[derive(Debug, Error)]
enum Closed {
    #[error("timed out waiting for the handshake")]
    HandshakeTimeout,
    #[error("the peer did not authenticate as a node of this cluster: {0}")]
    Untrusted(String),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Body(#[from] BodyError),
    #[error("{0}")]
    NotAdmitted(#[from] AdmissionError),
    #[error("rejected: {0}")]
    Rejected(HelloRejection),
    #[error("a frame's sender does not match the handshake")]
    OtherSender,
    #[error("a frame came from another cluster")]
    OtherCluster,
    #[error("unexpected frame of kind {0:?} on this connection")]
    UnexpectedKind(FrameKind),
    #[error("node {0}: {1}")]
    FromNode(NodeName, Box<Closed>),
}

impl Closed {
    /// Returns whether this close is expected, and not worth logging. During a bootstrap, nodes
    /// that have accepted the cluster dial nodes that have not. If a data directory was replaced,
    /// the dialing node reports it.
    fn is_ordinary(&self) -> bool {
        if let Self::FromNode(_, closed) = self {
            return closed.is_ordinary();
        }
        matches!(
            self,
            Self::Frame(FrameError::Io(_) | FrameError::Truncated)
                // A probe closes early, and a rejection raises its own alarm.
                | Self::NotAdmitted(AdmissionError::Frame(FrameError::Io(_) | FrameError::Truncated) | AdmissionError::Rejected | AdmissionError::Superseded)
                | Self::Rejected(
                    HelloRejection::NoCluster
                        | HelloRejection::OtherNode { .. }
                        | HelloRejection::AddressTaken { .. }
                )
        )
    }
}

async fn accept(socket: TcpListener, local: LocalNode, service: Arc<dyn PeerService>) {
    let mut connections = JoinSet::new();
    let mut addresses = HashMap::new();
    let descriptors = getrlimit(Resource::Nofile).current;
    let mut slots = Slots::new(descriptors);
    let relays = Relays::new(descriptors);
    let mut rejections = RejectionLog::default();
    let accepts = LogOnce::default();
    let (handshakes, mut completed) = mpsc::unbounded_channel();

    loop {
        tokio::select! {
            biased;
            Some((connection, node)) = completed.recv() => {
                if !slots.established(connection, node)
                    && let Some(from) = addresses.get(&connection)
                {
                    rejections.log(*from, "too many connections are open");
                }
            }
            Some(ended) = connections.join_next_with_id() => {
                let (connection, ended) = id_and_result(ended);
                slots.remove(connection);
                if let Some(from) = addresses.remove(&connection)
                    && let Some(Err(closed)) = ended
                    && !closed.is_ordinary()
                {
                    rejections.log(from, &closed.to_string());
                }
            }
            accepted = socket.accept(), if slots.can_accept() => match accepted {
                Ok((stream, from)) => {
                    accepts.succeeded(&());
                    let connection = Connection {
                        local: local.clone(),
                        service: service.clone(),
                        handshakes: handshakes.clone(),
                        relays: relays.clone(),
                    };
                    let connection = connections.spawn(connection.serve(stream));
                    addresses.insert(connection.id(), from);
                    slots.insert(connection);
                }
                Err(error) => {
                    if accepts.failed((), &error.to_string()) {
                        tracing::warn!("cannot accept peer connections: {error}");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
}

/// Returns the ID of a finished connection, and its result. The result is `None` if the connection
/// was evicted.
fn id_and_result(
    ended: Result<(Id, Result<(), Closed>), JoinError>,
) -> (Id, Option<Result<(), Closed>>) {
    match ended {
        Ok((connection, ended)) => (connection, Some(ended)),
        Err(aborted) => (aborted.id(), None),
    }
}

/// Deduplicates log lines about closed connections, so that no address floods the log.
#[derive(Default)]
struct RejectionLog {
    last: HashMap<(IpAddr, String), Instant>,
}

impl RejectionLog {
    fn log(&mut self, from: SocketAddr, reason: &str) {
        counter!("ringkv_peer_connections_refused_total").increment(1);
        let now = Instant::now();
        if self.last.len() >= LOGGED_MAX {
            self.last.clear();
        }
        let last = self.last.insert((from.ip(), reason.to_owned()), now);
        if last.is_none_or(|at| now.duration_since(at) >= LOG_INTERVAL) {
            tracing::warn!(%from, "closed a connection on the peer port: {reason}");
        }
    }
}

struct Connection {
    local: LocalNode,
    service: Arc<dyn PeerService>,
    /// Reports completed handshakes to the accept loop.
    handshakes: mpsc::UnboundedSender<(Id, NodeId)>,
    relays: Relays,
}

/// The peer of a connection, as identified in its handshake.
struct Remote {
    node: NodeId,
    name: NodeName,
    peer_address: String,
    /// The connection's actual source address.
    address: Option<IpAddr>,
}

impl Remote {
    /// Returns the address at which to call back an unregistered node. It uses the source IP, so
    /// that a peer cannot make this node dial a third host.
    fn callback_address(&self) -> Option<String> {
        let (_, port) = self.peer_address.rsplit_once(':')?;
        Some(SocketAddr::new(self.address?, port.parse().ok()?).to_string())
    }

    /// Returns whether the peer may send this request. A node may register only itself.
    fn may_request(&self, request: &PeerRequest) -> bool {
        match request {
            PeerRequest::Register(it) => it.id == self.node && it.name == self.name,
            _ => true,
        }
    }
}

impl Connection {
    async fn serve(self, stream: TcpStream) -> Result<(), Closed> {
        // A peer sends no request before the handshake, so the accept queue does not matter.
        let arrival = stall::current();
        socket::configure(&stream).map_err(FrameError::Io)?;
        let address = stream.peer_addr().ok().map(|address| address.ip().to_canonical());
        let (stream, cert_name) = self.authenticate(stream).await?;
        let descriptor = descriptor_of(&stream);
        let (read_half, mut writer) = split(stream);
        let mut reader = FrameReader::new(read_half);
        let Ok(first) = timeout(self.local.view().scaled(HANDSHAKE_TIMEOUT), reader.next()).await
        else {
            return Err(Closed::HandshakeTimeout);
        };
        // A port check, which closes without sending anything.
        let Some(first) = first? else { return Ok(()) };
        if self.local.admissions().is_fenced() {
            return Ok(());
        }
        let hello: Hello = parse_handshake(&first, FrameKind::Hello)?;
        let checked = check_name(&self.local, cert_name.as_ref(), &hello.name, first.sender.node);
        checked.map_err(Closed::Untrusted)?;
        let verdict = check_hello(&self.local, &first, &hello);
        if verdict == Err(HelloRejection::BelowFloor) {
            // The member cannot register a new address, and `status` names only nodes that are dialed.
            self.local.note_address(first.sender.node, &hello.peer_address);
            self.local.note_handshake(first.sender.node);
        }
        let response = match &verdict {
            Ok(()) => HelloResponse::Accepted { name: self.local.registration().name.clone() },
            Err(rejection) => HelloResponse::Rejected(rejection.clone()),
        };
        let response = handshake_frame(&self.local, FrameKind::HelloResponse, &response);
        writer.write_all(&response).await.map_err(FrameError::Io)?;
        writer.flush().await.map_err(FrameError::Io)?;
        verdict.map_err(Closed::Rejected)?;

        let Hello { name, peer_address, .. } = hello;
        let mut framed =
            FramedConnection { descriptor, node: first.sender.node, name, reader, writer };
        let mut permit = framed.admit(&self.local, false).await?;
        if let Channel::Relay(target) = hello.channel {
            // A separate task, so that the tunnel uses none of the peer's slots. It ends with the
            // listener.
            tokio::spawn(async move {
                tokio::select! {
                    () = self.handshakes.closed() => {}
                    () = self.relays.serve(self.local, framed, permit, target) => {}
                }
            });
            return Ok(());
        }
        let FramedConnection { name, reader, mut writer, .. } = framed;
        self.local.note_address(first.sender.node, &peer_address);
        self.local.note_handshake(first.sender.node);
        let remote = Remote { node: first.sender.node, name, peer_address, address };
        // The receiver lives as long as this task.
        let _ = self.handshakes.send((tokio::task::id(), remote.node));

        let runtime = match hello.channel {
            Channel::Messages => self.local.message_runtime(),
            Channel::Requests | Channel::Relay(_) => Handle::current(),
        };

        let until_revoked = async move {
            let served = async {
                match hello.channel {
                    Channel::Messages => self.receive_messages(reader, writer, &remote).await,
                    Channel::Requests => {
                        let date = |half| Ok(DatedStream::new(half, descriptor, arrival));
                        let mut reader = reader.map_source(date)?;
                        wakes::absorb(self.serve_requests(&mut reader, &mut writer, &remote)).await
                    }
                    Channel::Relay(_) => unreachable!("it was handed to a relay above"),
                }
            };
            let ended = tokio::select! {
                biased;
                () = permit.revoked() => Ok(()),
                ended = served => ended,
            };
            ended.map_err(|closed| Closed::FromNode(remote.name, Box::new(closed)))
        };

        // Dropping the set aborts the task.
        let mut task = JoinSet::new();
        task.spawn_on(until_revoked, &runtime);
        task.join_next().await.and_then(Result::ok).unwrap_or(Ok(()))
    }

    /// Authenticates the peer with TLS, if this node has credentials.
    async fn authenticate(&self, stream: TcpStream) -> Result<(Stream, Option<NodeName>), Closed> {
        let Some(credentials) = self.local.credentials() else {
            return Ok((Stream::Plain(stream), None));
        };
        match timeout(self.local.view().scaled(HANDSHAKE_TIMEOUT), credentials.accept_node(stream))
            .await
        {
            Ok(Ok(authenticated)) => Ok(authenticated),
            // A health check, or a peer that has abandoned its attempt.
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                Err(FrameError::Io(error).into())
            }
            Ok(Err(error)) => Err(Closed::Untrusted(error.to_string())),
            Err(_elapsed) => Err(Closed::HandshakeTimeout),
        }
    }

    async fn receive_messages(
        &self,
        reader: FrameReader<ReadHalf>,
        writer: WriteHalf,
        remote: &Remote,
    ) -> Result<(), Closed> {
        let mut reader = reader.map_source(|half| move_to_current_runtime(half, writer))?;

        let frames = counter!("ringkv_peer_frames_received_total", "kind" => "messages");
        while let Some(frame) = reader.next().await? {
            self.check(&frame, FrameKind::Messages, remote)?;
            frames.increment(1);
            self.service.messages(remote.node, parse_messages(&frame.body)?);
        }
        Ok(())
    }

    async fn serve_requests(
        &self,
        reader: &mut FrameReader<DatedStream<ReadHalf>>,
        writer: &mut WriteHalf,
        remote: &Remote,
    ) -> Result<(), Closed> {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let pool = self.local.memory().pool(Purpose::PeerOutput).clone();
        let queue = Arc::new(ResponseQueue::new(sender, pool));
        tokio::select! {
            ended = self.read_requests(reader, &queue, remote) => ended,
            ended = write_responses(&self.local, writer, &mut receiver, &queue) => Ok(ended?),
        }
    }

    async fn read_requests(
        &self,
        reader: &mut FrameReader<DatedStream<ReadHalf>>,
        queue: &Arc<ResponseQueue>,
        remote: &Remote,
    ) -> Result<(), Closed> {
        let frames: Counter = counter!("ringkv_peer_frames_received_total", "kind" => "requests");
        loop {
            queue.wait_for_capacity().await;
            let Some(frame) = reader.next().await? else { return Ok(()) };
            self.check(&frame, FrameKind::Requests, remote)?;
            frames.increment(1);

            let now = Instant::now();
            let arrival = reader.source().last_arrival();
            for parsed in parse_requests(&frame.body)? {
                // One frame can request thousands of large values.
                queue.wait_for_capacity().await;
                let responder = queue.admit(parsed.id);

                let request = match parsed.request {
                    Ok(request) => request,
                    Err(_undecodable) => {
                        responder.reject(Rejection::Malformed);
                        continue;
                    }
                };
                if !remote.may_request(&request) {
                    responder.reject(Rejection::Malformed);
                    continue;
                }
                if queue.is_overloaded() {
                    responder.reject(Rejection::Overloaded(Overload::PeerQueue));
                    continue;
                }
                // The sender retries if its client is still waiting.
                if request.is_client_write() && stall::is_stale(arrival) {
                    responder.reject(Rejection::DeadlineExceeded);
                    continue;
                }

                let deadline = now + parsed.remaining;
                stall::sync_scope(arrival, || {
                    self.service.request(remote.node, request, deadline, responder);
                });
            }
        }
    }

    /// Checks that a frame's kind, sender and cluster match the connection, and reports a newer
    /// epoch.
    fn check(&self, frame: &Frame, kind: FrameKind, remote: &Remote) -> Result<(), Closed> {
        if frame.kind != kind {
            return Err(Closed::UnexpectedKind(frame.kind));
        }
        if frame.sender.node != remote.node {
            return Err(Closed::OtherSender);
        }
        match (self.local.cluster(), frame.sender.cluster) {
            (Some(local_cluster), Some(peer_cluster)) if local_cluster != peer_cluster => {
                return Err(Closed::OtherCluster);
            }
            (Some(_), Some(_)) => {}
            (None, _) | (_, None) if kind == FrameKind::Requests => {}
            (None, _) | (_, None) => return Err(Closed::OtherCluster),
        }
        if frame.sender.epoch > self.local.view().epoch() {
            let known = self.local.view().with(|view| match view {
                Some(view) => match view.node(remote.node) {
                    Some(record) => Some(record.registration.peer_address.clone()),
                    None => remote.callback_address(),
                },
                None => Some(remote.peer_address.clone()),
            });
            if let Some(address) = known {
                self.service.epoch_seen(&address, frame.sender.epoch);
            }
        }
        Ok(())
    }
}

impl Responder {
    pub fn reject(self, rejection: Rejection) {
        self.respond(PeerResponse::Rejected(rejection));
    }
}
