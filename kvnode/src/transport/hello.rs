//! The greeting: both ends of a connection say who they are before anything else passes.
//!
//! The end that dials says whom it means to reach; the end that accepts refuses what does not
//! belong together. A disk that was wiped makes a new node, so whoever answers at a known address
//! under another identity is not the node that the directory means.

use std::time::Duration;

use kvapi::stream::Stream;
use kvcore::cluster::Health;
use kvcore::report::OTHER_NODE;
use kvcore::{ClusterId, codec};
use placement::{NodeId, NodeName};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::admission::{NotMet, Wire};
use super::frame::{Frame, FrameError, FrameKind, FrameReader, Sender, append_frame};
use super::halves::split;
use super::socket;
use crate::identity::admission::Pass;
use crate::identity::local::LocalNode;
use crate::view::View;

/// How long the other end may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the other end may take to greet, under the default election timeout.
pub(super) const GREETING_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of the host names that `kvnode new-cluster-id` puts in place of old addresses. They are never looked up.
pub const FORGOTTEN_DOMAIN: &str = ".forgotten.invalid";

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channel {
    /// Messages from the dialling core to the other.
    Messages,
    /// Requests of the dialling node and their answers.
    Requests,
    /// Another connection, which the accepting node relays to this one. Since feature level 9.
    Relay(NodeId),
}

/// Body of the first frame of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// What the connection is for.
    pub channel: Channel,
    /// The dialling node's name.
    pub name: NodeName,
    /// Where other nodes reach the dialling node.
    pub peer_address: String,
    /// The node meant; none while only an address is known.
    pub expected: Option<NodeId>,
}

/// Body of the answer to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelloAnswer {
    /// Go on.
    Welcome {
        /// The accepting node's name.
        name: NodeName,
    },
    /// The connection is closed.
    Refused(HelloRefusal),
}

/// Why a connection was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum HelloRefusal {
    /// The two nodes belong to different clusters.
    #[error("it belongs to cluster {theirs}")]
    OtherCluster {
        /// Cluster of the refusing node.
        theirs: ClusterId,
    },
    /// Messages pass only between nodes of a cluster, and one of these is in none yet.
    #[error("both nodes must belong to a cluster to exchange messages")]
    NoCluster,
    /// Another node than the one meant listens at the address.
    #[error("it is {OTHER_NODE}")]
    OtherNode {
        /// The node meant.
        expected: NodeId,
        /// The refusing node.
        found: NodeId,
    },
    /// The directory knows another node at the dialling node's address.
    #[error("it has a different node registered at {address}")]
    AddressOfAnother {
        /// The dialling node's address.
        address: String,
        /// The node that the directory knows there.
        known: NodeId,
    },
}

/// Why no connection came about. Nothing but a greeting was sent.
#[derive(Debug, Error)]
pub enum ConnectError {
    /// The address cannot be connected to.
    #[error("cannot connect to {address}: {source}")]
    Unreachable {
        /// The address.
        address: String,
        /// The system's word.
        source: std::io::Error,
    },
    /// Nobody answered in time.
    #[error("{address} is not responding")]
    Silent {
        /// The address.
        address: String,
    },
    /// The other end does not prove that it is the node meant, or does not take this node's certificate.
    #[error("{address} is not trusted: {reason}")]
    Untrusted {
        /// The address.
        address: String,
        /// What is missing.
        reason: String,
    },
    /// What answered does not speak the protocol.
    #[error("handshake with {address} failed: {source}")]
    Protocol {
        /// The address.
        address: String,
        /// What is wrong.
        source: FrameError,
    },
    /// The other end refused.
    #[error("{address} rejected the connection: {refusal}")]
    Refused {
        /// The address.
        address: String,
        /// Its reason.
        refusal: HelloRefusal,
    },
    /// Another node answers at the address, as after its disk was wiped.
    #[error("{OTHER_NODE}, is listening at {address}")]
    OtherNode {
        /// The address.
        address: String,
        /// The node meant.
        expected: NodeId,
        /// The node found.
        found: NodeId,
    },
    /// The node at the address belongs to another cluster.
    #[error("{address} belongs to cluster {theirs}, this node to {ours}")]
    OtherCluster {
        /// The address.
        address: String,
        /// This node's cluster.
        ours: ClusterId,
        /// The other node's cluster.
        theirs: ClusterId,
    },
    /// The two processes do not admit each other.
    #[error("{address} is not admitted: {source}")]
    NotMet {
        /// The address.
        address: String,
        /// Why.
        source: NotMet,
    },
    /// The node is not in the directory.
    #[error("node {node} is not registered in the cluster")]
    UnknownNode {
        /// The node.
        node: NodeId,
    },
}

impl ConnectError {
    /// A short name for metrics.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "unreachable",
            Self::Silent { .. } => "silent",
            Self::Untrusted { .. } => "untrusted",
            Self::Protocol { .. } => "protocol",
            Self::Refused { .. } => "refused",
            Self::OtherNode { .. } => "other_node",
            Self::OtherCluster { .. } => "other_cluster",
            Self::NotMet { .. } => "not_admitted",
            Self::UnknownNode { .. } => "unknown_node",
        }
    }
}

/// A connection that may be used until its pass is revoked.
#[derive(Debug)]
pub(super) struct Greeted {
    pub wire: Wire,
    pub pass: Pass,
    /// The node that relays it; none if it is direct.
    pub relay: Option<NodeId>,
}

/// Dials an address, greets, and meets whoever answers.
pub(super) async fn dial(
    local: &LocalNode,
    address: &str,
    expected: Option<NodeId>,
    channel: Channel,
) -> Result<Greeted, ConnectError> {
    meet(local, address, greet(local, address, expected, channel).await?).await
}

/// Meets the node at an address, which has greeted.
pub(super) async fn meet(
    local: &LocalNode,
    address: &str,
    mut wire: Wire,
) -> Result<Greeted, ConnectError> {
    let address = address.to_owned();
    match wire.meet(local, true).await {
        Ok(pass) => Ok(Greeted { wire, pass, relay: None }),
        Err(NotMet::Frame(source)) => Err(ConnectError::Protocol { address, source }),
        Err(source) => Err(ConnectError::NotMet { address, source }),
    }
}

/// Dials an address and greets.
pub(super) async fn greet(
    local: &LocalNode,
    address: &str,
    expected: Option<NodeId>,
    channel: Channel,
) -> Result<Wire, ConnectError> {
    greet_over(local, address, (expected, channel), || connect(address)).await
}

/// Greets the node at an address over a socket that `connect` opens.
pub(super) async fn greet_over<F: Future<Output = Result<TcpStream, ConnectError>>>(
    local: &LocalNode,
    address: &str,
    (expected, channel): (Option<NodeId>, Channel),
    connect: impl Fn() -> F,
) -> Result<Wire, ConnectError> {
    let silent = || ConnectError::Silent { address: address.to_owned() };
    let protocol = |source| ConnectError::Protocol { address: address.to_owned(), source };
    let untrusted = |reason| ConnectError::Untrusted { address: address.to_owned(), reason };

    let (stream, certified) = open(local, address, connect).await?;
    let (read_half, mut writer) = split(stream);
    let mut reader = FrameReader::new(read_half);

    let hello = Hello {
        channel,
        name: local.registration().name.clone(),
        peer_address: local.registration().peer_address.clone(),
        expected,
    };
    let sender = Sender::of(local);
    let greeting = greeting_of(&sender, FrameKind::Hello, &hello);
    let exchange = async {
        writer.write_all(&greeting).await?;
        writer.flush().await?;
        reader.next().await?.ok_or(FrameError::Truncated)
    };
    let frame = timeout(local.view().scaled(GREETING_TIMEOUT), exchange)
        .await
        .map_err(|_elapsed| silent())?;
    let frame = frame.map_err(protocol)?;
    let answer = parse_greeting(&frame, FrameKind::HelloAnswer).map_err(protocol)?;

    let found = frame.sender.node;
    if let Some(expected) = expected
        && found != expected
    {
        return Err(ConnectError::OtherNode { address: address.to_owned(), expected, found });
    }
    let name = match answer {
        HelloAnswer::Welcome { name } => name,
        HelloAnswer::Refused(refusal) => {
            return Err(ConnectError::Refused { address: address.to_owned(), refusal });
        }
    };
    check_name(local, certified.as_ref(), &name, found).map_err(untrusted)?;
    if let (Some(ours), Some(theirs)) = (local.cluster(), frame.sender.cluster)
        && ours != theirs
    {
        return Err(ConnectError::OtherCluster { address: address.to_owned(), ours, theirs });
    }
    Ok(Wire { node: found, name, level: sender.level.max(frame.sender.level), reader, writer })
}

/// Connects to an address; encrypted, and with the name in the other's certificate, where this node has credentials.
async fn open<F: Future<Output = Result<TcpStream, ConnectError>>>(
    local: &LocalNode,
    address: &str,
    connect: impl Fn() -> F,
) -> Result<(Stream, Option<NodeName>), ConnectError> {
    let stream = connect().await?;
    let Some(credentials) = local.credentials() else { return Ok((Stream::Plain(stream), None)) };
    match timeout(local.view().scaled(GREETING_TIMEOUT), credentials.connect_node(stream)).await {
        Ok(Ok(opened)) => Ok(opened),
        // It may have no credentials yet.
        Ok(Err(_)) | Err(_) if credentials.is_optional() => {
            Ok((Stream::Plain(connect().await?), None))
        }
        Ok(Err(error)) => {
            let (address, reason) = (address.to_owned(), error.to_string());
            Err(ConnectError::Untrusted { address, reason })
        }
        Err(_elapsed) => Err(ConnectError::Silent { address: address.to_owned() }),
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
        .map_err(|_elapsed| ConnectError::Silent { address: address.to_owned() })?
        .map_err(unreachable)?;
    socket::configure(&stream).map_err(unreachable)?;
    Ok(stream)
}

/// Whether a node may call itself so: its certificate has the name, and the directory knows its identity by that.
pub(super) fn check_name(
    local: &LocalNode,
    certified: Option<&NodeName>,
    name: &NodeName,
    node: NodeId,
) -> Result<(), String> {
    let Some(certified) = certified else { return Ok(()) };
    if certified != name {
        return Err(format!("the certificate of {certified} was presented by a node named {name}"));
    }
    let known = |view: Option<&View>| Some(view?.node(node)?.registration.name.clone());
    match local.view().with(known) {
        Some(known) if known != *certified => {
            Err(format!("the certificate of {certified} was presented by {known}"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Whether the accepting node lets this greeting pass.
pub(super) fn judge(local: &LocalNode, frame: &Frame, hello: &Hello) -> Result<(), HelloRefusal> {
    if let Some(expected) = hello.expected
        && expected != local.id()
    {
        return Err(HelloRefusal::OtherNode { expected, found: local.id() });
    }
    match (local.cluster(), frame.sender.cluster) {
        (Some(ours), Some(theirs)) if ours != theirs => {
            return Err(HelloRefusal::OtherCluster { theirs: ours });
        }
        (Some(_), Some(_)) => {}
        (None, _) | (_, None) if hello.channel == Channel::Requests => {}
        (None, _) | (_, None) => return Err(HelloRefusal::NoCluster),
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
        // One that is down may have been succeeded: this view is then about to show by whom.
        let at_address = |record: &&kvcore::cluster::NodeRecord| {
            record.registration.peer_address == hello.peer_address && record.health != Health::Down
        };
        nodes.values().find(at_address).map(|record| record.registration.id)
    });
    match known {
        Some(known) => {
            Err(HelloRefusal::AddressOfAnother { address: hello.peer_address.clone(), known })
        }
        None => Ok(()),
    }
}

/// A greeting's bytes.
pub(super) fn greeting<T: Serialize>(local: &LocalNode, kind: FrameKind, body: &T) -> Vec<u8> {
    greeting_of(&Sender::of(local), kind, body)
}

/// The same, for whoever has to know the feature level in it.
pub(super) fn greeting_of<T: Serialize>(sender: &Sender, kind: FrameKind, body: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_frame(&mut bytes, kind, sender, |buffer| {
        buffer.extend_from_slice(&codec::encode(body));
    })
    .expect("names, addresses and recoveries are shorter than a greeting may be");
    bytes
}

/// Reads a greeting's body.
pub(super) fn parse_greeting<T: serde::de::DeserializeOwned>(
    frame: &Frame,
    kind: FrameKind,
) -> Result<T, FrameError> {
    if frame.kind != kind {
        return Err(FrameError::NotAFrame);
    }
    codec::decode(&frame.body).map_err(|_malformed| FrameError::NotAFrame)
}
