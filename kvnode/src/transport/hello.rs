//! The handshake: both ends of a connection identify themselves before anything else is sent.
//!
//! The dialing node names the node that it expects, and the accepting node rejects a mismatch. A
//! wiped disk is a new node, so a process with another ID at a known address is not the registered
//! node.

use std::time::Duration;

use kvadmin::view::View;
use kvapi::stream::Stream;
use kvcore::cluster::Health;
use kvcore::decisions::floor::{self, RunningNode};
use kvcore::report::{OTHER_NODE, RELEASE_TOO_OLD};
use kvcore::{ClusterId, Level, codec};
use placement::{NodeId, NodeName};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::admission::{AdmissionError, FramedConnection};
use super::frame::{Frame, FrameError, FrameKind, FrameReader, Sender, append_frame};
use super::halves::{descriptor_of, split};
use super::socket;
use crate::identity::admission::AdmissionPermit;
use crate::identity::local::LocalNode;

/// Timeout for the TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the handshake, under the default election timeout.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The suffix of the host names with which `kvnode new-cluster-id` replaces old addresses. They are
/// never resolved.
pub const FORGOTTEN_DOMAIN: &str = ".forgotten.invalid";

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channel {
    /// Messages from the dialing node's core to the accepting node's core.
    Messages,
    /// The dialing node's requests, and their responses.
    Requests,
    /// A tunnel that the accepting node relays to the given node.
    Relay(NodeId),
}

/// Body of the first frame of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub channel: Channel,
    /// The dialing node's name.
    pub name: NodeName,
    /// The dialing node's advertised address.
    pub peer_address: String,
    /// The node that the dialer expects, or `None` if it has only an address.
    pub expected: Option<NodeId>,
}

impl Hello {
    fn of(local: &LocalNode, expected: Option<NodeId>, channel: Channel) -> Self {
        let name = local.registration().name.clone();
        let peer_address = local.registration().peer_address.clone();
        Self { channel, name, peer_address, expected }
    }
}

/// Body of the response to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelloResponse {
    Accepted {
        /// The accepting node's name.
        name: NodeName,
    },
    /// The accepting node closes the connection after this response.
    Rejected(HelloRejection),
}

/// The reason why a handshake was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum HelloRejection {
    /// The two nodes belong to different clusters.
    #[error("it belongs to cluster {peer_cluster}")]
    OtherCluster {
        /// The rejecting node's cluster.
        peer_cluster: ClusterId,
    },
    /// Messages pass only within a cluster, and one of the two nodes has no cluster yet.
    #[error("both nodes must belong to a cluster to exchange messages")]
    NoCluster,
    /// The node at the address is not the expected node.
    #[error("it is {OTHER_NODE}")]
    OtherNode {
        expected: NodeId,
        /// The rejecting node.
        found: NodeId,
    },
    /// Another node is registered at the dialing node's address.
    #[error("it has a different node registered at {address}")]
    AddressTaken {
        address: String,
        /// The node that is registered there.
        known: NodeId,
    },
    /// The dialing node is a member below the floor. Its release cannot decode this reason.
    #[error("the dialing node {RELEASE_TOO_OLD}, or is below feature level {}", Level::FLOOR)]
    BelowFloor,
}

/// The reason why a connection attempt failed. At most the handshake was sent.
#[derive(Debug, Error)]
pub enum ConnectError {
    #[error("cannot connect to {address}: {source}")]
    Unreachable { address: String, source: std::io::Error },
    /// The connection attempt or the handshake timed out.
    #[error("{address} is not responding")]
    TimedOut { address: String },
    /// The other end failed to authenticate as the expected node, or rejected this node's
    /// certificate.
    #[error("{address} is not trusted: {reason}")]
    Untrusted { address: String, reason: String },
    /// The other end closed the connection, or did not follow the peer protocol.
    #[error("handshake with {address} failed: {source}")]
    Protocol { address: String, source: FrameError },
    #[error("{address} rejected the connection: {rejection}")]
    Rejected { address: String, rejection: HelloRejection },
    /// Another node listens at the address, for example after a disk was wiped.
    #[error("{OTHER_NODE}, is listening at {address}")]
    OtherNode { address: String, expected: NodeId, found: NodeId },
    /// The node at the address belongs to another cluster.
    #[error("{address} belongs to cluster {peer_cluster}, this node to {local_cluster}")]
    OtherCluster { address: String, local_cluster: ClusterId, peer_cluster: ClusterId },
    /// The node at the address does not support the cluster's feature level.
    #[error("the node at {address} {RELEASE_TOO_OLD} for feature level {level}")]
    ReleaseTooOld { address: String, level: Level },
    /// The node at the address is a member of a cluster, and below the floor.
    #[error(
        "the node at {} {RELEASE_TOO_OLD}: it is at feature level {}, and this release needs level {}",
        .0.address,
        .0.level,
        Level::FLOOR
    )]
    BelowFloor(RunningNode),
    /// The admission exchange failed.
    #[error("{address} is not admitted: {source}")]
    NotAdmitted { address: String, source: AdmissionError },
    #[error("node {node} is not registered in the cluster")]
    UnknownNode { node: NodeId },
}

impl ConnectError {
    /// Returns the label for metrics.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "unreachable",
            Self::TimedOut { .. } => "silent",
            Self::Untrusted { .. } => "untrusted",
            Self::Protocol { .. } | Self::ReleaseTooOld { .. } | Self::BelowFloor(_) => "protocol",
            Self::Rejected { .. } => "refused",
            Self::OtherNode { .. } => "other_node",
            Self::OtherCluster { .. } => "other_cluster",
            Self::NotAdmitted { .. } => "not_admitted",
            Self::UnknownNode { .. } => "unknown_node",
        }
    }
}

/// An admitted connection, which may be used until its permit is revoked.
#[derive(Debug)]
pub(super) struct AdmittedConnection {
    pub framed: FramedConnection,
    pub permit: AdmissionPermit,
    /// The relay, or `None` for a direct connection.
    pub relay: Option<NodeId>,
}

/// Dials an address, and runs the handshake and the admission exchange.
pub(super) async fn dial(
    local: &LocalNode,
    address: &str,
    expected: Option<NodeId>,
    channel: Channel,
) -> Result<AdmittedConnection, ConnectError> {
    let error = match handshake(local, address, expected, channel).await {
        Ok(framed) => return admit(local, address, framed).await,
        Err(error) => error,
    };

    let level = Sender::of(local).level;
    let was_closed = matches!(
        error,
        ConnectError::Protocol { source: FrameError::Truncated | FrameError::Io(_), .. }
    );
    if was_closed && let Some(found) = Box::pin(probe(local, address)).await {
        check_floor(address, &found)?;
        if found.level < level {
            return Err(ConnectError::ReleaseTooOld { address: address.to_owned(), level });
        }
    }
    Err(error)
}

fn check_floor(address: &str, sender: &Sender) -> Result<(), ConnectError> {
    let Sender { cluster, level, .. } = *sender;
    if floor::is_below_floor(cluster, level) {
        let address = address.to_owned();
        return Err(ConnectError::BelowFloor(RunningNode { address, cluster, level }));
    }
    Ok(())
}

/// Sends a handshake that every release accepts, and returns the header of the response. A release
/// silently closes a connection whose level it does not support.
async fn probe(local: &LocalNode, address: &str) -> Option<Sender> {
    let (stream, _) = open(local, address, || connect(address)).await.ok()?;
    let (read_half, mut writer) = split(stream);
    let sender = Sender { level: Level::INITIAL, ..Sender::of(local) };
    let hello = Hello::of(local, None, Channel::Requests);

    let exchange = async {
        writer.write_all(&handshake_frame_from(&sender, FrameKind::Hello, &hello)).await.ok()?;
        writer.flush().await.ok()?;
        FrameReader::new(read_half).next().await.ok()?
    };
    let response = timeout(local.view().scaled(HANDSHAKE_TIMEOUT), exchange).await.ok()??;
    Some(response.sender)
}

/// Runs the admission exchange on a connection that this node has dialed.
pub(super) async fn admit(
    local: &LocalNode,
    address: &str,
    mut framed: FramedConnection,
) -> Result<AdmittedConnection, ConnectError> {
    let address = address.to_owned();
    match framed.admit(local, true).await {
        Ok(permit) => Ok(AdmittedConnection { framed, permit, relay: None }),
        Err(AdmissionError::Frame(source)) => Err(ConnectError::Protocol { address, source }),
        Err(source) => Err(ConnectError::NotAdmitted { address, source }),
    }
}

/// Dials an address and runs the handshake.
pub(super) async fn handshake(
    local: &LocalNode,
    address: &str,
    expected: Option<NodeId>,
    channel: Channel,
) -> Result<FramedConnection, ConnectError> {
    handshake_over(local, address, (expected, channel), || connect(address)).await
}

/// Runs the handshake with the node at `address`, over a socket that `connect` opens.
pub(super) async fn handshake_over<F: Future<Output = Result<TcpStream, ConnectError>>>(
    local: &LocalNode,
    address: &str,
    (expected, channel): (Option<NodeId>, Channel),
    connect: impl Fn() -> F,
) -> Result<FramedConnection, ConnectError> {
    let timed_out = || ConnectError::TimedOut { address: address.to_owned() };
    let protocol = |source| ConnectError::Protocol { address: address.to_owned(), source };
    let untrusted = |reason| ConnectError::Untrusted { address: address.to_owned(), reason };

    let (stream, cert_name) = open(local, address, connect).await?;
    let descriptor = descriptor_of(&stream);
    let (read_half, mut writer) = split(stream);
    let mut reader = FrameReader::new(read_half);

    let hello = Hello::of(local, expected, channel);
    let handshake_frame = handshake_frame(local, FrameKind::Hello, &hello);
    let exchange = async {
        writer.write_all(&handshake_frame).await?;
        writer.flush().await?;
        reader.next().await?.ok_or(FrameError::Truncated)
    };
    let frame = timeout(local.view().scaled(HANDSHAKE_TIMEOUT), exchange)
        .await
        .map_err(|_elapsed| timed_out())?;
    let frame = frame.map_err(protocol)?;
    let response = parse_handshake(&frame, FrameKind::HelloResponse).map_err(protocol)?;

    let found = frame.sender.node;
    if let Some(expected) = expected
        && found != expected
    {
        return Err(ConnectError::OtherNode { address: address.to_owned(), expected, found });
    }
    check_floor(address, &frame.sender)?;
    let name = match response {
        HelloResponse::Accepted { name } => name,
        HelloResponse::Rejected(rejection) => {
            return Err(ConnectError::Rejected { address: address.to_owned(), rejection });
        }
    };
    check_name(local, cert_name.as_ref(), &name, found).map_err(untrusted)?;
    if let (Some(local_cluster), Some(peer_cluster)) = (local.cluster(), frame.sender.cluster)
        && local_cluster != peer_cluster
    {
        return Err(ConnectError::OtherCluster {
            address: address.to_owned(),
            local_cluster,
            peer_cluster,
        });
    }
    Ok(FramedConnection { descriptor, node: found, name, reader, writer })
}

/// Connects to an address. If this node has credentials, sets up TLS and also returns the name in
/// the peer's certificate.
async fn open<F: Future<Output = Result<TcpStream, ConnectError>>>(
    local: &LocalNode,
    address: &str,
    connect: impl Fn() -> F,
) -> Result<(Stream, Option<NodeName>), ConnectError> {
    let stream = connect().await?;
    let Some(credentials) = local.credentials() else { return Ok((Stream::Plain(stream), None)) };
    match timeout(local.view().scaled(HANDSHAKE_TIMEOUT), credentials.connect_node(stream)).await {
        Ok(Ok(opened)) => Ok(opened),
        // The peer may have no credentials yet.
        Ok(Err(_)) | Err(_) if credentials.is_optional() => {
            Ok((Stream::Plain(connect().await?), None))
        }
        Ok(Err(error)) => {
            let address = address.to_owned();
            let reason = error.to_string();
            Err(ConnectError::Untrusted { address, reason })
        }
        Err(_elapsed) => Err(ConnectError::TimedOut { address: address.to_owned() }),
    }
}

/// Opens a socket to an address.
pub(super) async fn connect(address: &str) -> Result<TcpStream, ConnectError> {
    let unreachable = |source| ConnectError::Unreachable { address: address.to_owned(), source };
    if address.contains(FORGOTTEN_DOMAIN) {
        return Err(unreachable(std::io::Error::other(
            "the node's new address is unknown: add it to --seeds, and check that it has this cluster's ID",
        )));
    }
    let stream = timeout(CONNECT_TIMEOUT, kvapi::dial::connect(address))
        .await
        .map_err(|_elapsed| ConnectError::TimedOut { address: address.to_owned() })?
        .map_err(unreachable)?;
    socket::configure(&stream).map_err(unreachable)?;
    Ok(stream)
}

/// Checks that the name that a node claims matches its certificate, and the name under which its ID
/// is registered.
pub(super) fn check_name(
    local: &LocalNode,
    cert_name: Option<&NodeName>,
    name: &NodeName,
    node: NodeId,
) -> Result<(), String> {
    let Some(cert_name) = cert_name else { return Ok(()) };
    if cert_name != name {
        return Err(format!("the certificate of {cert_name} was presented by a node named {name}"));
    }
    let known = |view: Option<&View>| Some(view?.node(node)?.registration.name.clone());
    match local.view().with(known) {
        Some(known) if known != *cert_name => {
            Err(format!("the certificate of {cert_name} was presented by {known}"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Validates a `Hello` on the accepting node.
pub(super) fn check_hello(
    local: &LocalNode,
    frame: &Frame,
    hello: &Hello,
) -> Result<(), HelloRejection> {
    if let Some(expected) = hello.expected
        && expected != local.id()
    {
        return Err(HelloRejection::OtherNode { expected, found: local.id() });
    }

    match (local.cluster(), frame.sender.cluster) {
        (Some(local_cluster), Some(peer_cluster)) if local_cluster != peer_cluster => {
            return Err(HelloRejection::OtherCluster { peer_cluster: local_cluster });
        }
        (Some(_), Some(_)) => {}
        (None, _) | (_, None) if hello.channel == Channel::Requests => {}
        (None, _) | (_, None) => return Err(HelloRejection::NoCluster),
    }
    if floor::is_below_floor(frame.sender.cluster, frame.sender.level) {
        return Err(HelloRejection::BelowFloor);
    }
    if hello.channel == Channel::Requests {
        return Ok(());
    }

    let sender = frame.sender.node;
    let known = local.view().with(|view| {
        let nodes = view.map(|view| &view.state.nodes)?;
        if nodes.contains_key(&sender) {
            return None;
        }
        // A node that is down may have a successor that the local view does not show yet.
        let at_address = |record: &&kvcore::cluster::NodeRecord| {
            record.registration.peer_address == hello.peer_address && record.health != Health::Down
        };
        nodes.values().find(at_address).map(|record| record.registration.id)
    });
    match known {
        Some(known) => {
            Err(HelloRejection::AddressTaken { address: hello.peer_address.clone(), known })
        }
        None => Ok(()),
    }
}

/// Encodes a handshake or admission frame.
pub(super) fn handshake_frame<T: Serialize>(
    local: &LocalNode,
    kind: FrameKind,
    body: &T,
) -> Vec<u8> {
    handshake_frame_from(&Sender::of(local), kind, body)
}

/// Like `handshake_frame`, with another header.
fn handshake_frame_from<T: Serialize>(sender: &Sender, kind: FrameKind, body: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_frame(&mut bytes, kind, sender, |buffer| {
        buffer.extend_from_slice(&codec::encode(body));
    })
    .expect("names, addresses and recoveries fit in a handshake frame");
    bytes
}

/// Decodes the body of a handshake or admission frame.
pub(super) fn parse_handshake<T: serde::de::DeserializeOwned>(
    frame: &Frame,
    kind: FrameKind,
) -> Result<T, FrameError> {
    if frame.kind != kind {
        return Err(FrameError::NotAFrame);
    }
    codec::decode(&frame.body).map_err(|_malformed| FrameError::NotAFrame)
}
