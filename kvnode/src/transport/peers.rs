//! Outgoing connections to all peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use foldhash::HashMap;
use kvcore::codec::DecodeError;
use kvcore::health::Segments;
use kvcore::message::PeerMessage;
use metrics::counter;
use parking_lot::Mutex;
use placement::NodeId;
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::timeout_at;

use super::admission::FramedConnection;
use super::body::{append_request, parse_responses};
use super::calls::{CallError, Calls, NotSent, calls};
use super::frame::{FrameError, FrameKind, Sender, append_frame};
use super::hello::{AdmittedConnection, Channel, ConnectError, dial};
use super::link::Link;
use super::outbox::{Outbox, outbox};
use super::reachability::Reachability;
use crate::identity::local::LocalNode;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::memory::Purpose;

/// Sends messages and requests to other nodes. Cheap to clone. The connections close when the last
/// clone is dropped.
#[derive(Clone, Debug)]
pub struct Peers {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    local: LocalNode,
    runtime: Handle,
    message_runtime: Handle,
    peers: ArcSwap<HashMap<NodeId, Arc<Peer>>>,
    changing: Mutex<()>,
    reachability: Reachability,
}

/// The connections to one peer: one for messages, one for requests, and one for snapshot chunks
/// that is opened on first use.
#[derive(Debug)]
struct Peer {
    outbox: Outbox,
    calls: Calls,
    bulk: Calls,
    bulk_wanted: Arc<Notify>,
    tasks: [AbortHandle; 3],
}

impl Drop for Peer {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// The reason why a request to an address got no response.
#[derive(Debug, Error)]
pub enum AddressCallError {
    /// The request was not sent.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The connection ended after the request was sent.
    #[error("{address} closed the connection: {source}")]
    Lost { address: String, source: FrameError },
    /// This version cannot decode the response.
    #[error("invalid response from {address}: {source}")]
    Unreadable { address: String, source: DecodeError },
    #[error("{address} did not respond in time")]
    Deadline { address: String },
}

impl Peers {
    /// Must be called within the tokio runtime on which the connections for requests run.
    #[must_use]
    pub fn new(local: LocalNode) -> Self {
        let shared = Shared {
            message_runtime: local.message_runtime(),
            local,
            runtime: Handle::current(),
            peers: ArcSwap::default(),
            changing: Mutex::new(()),
            reachability: Reachability::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Sends messages to a node, from any thread and without blocking. Messages that do not fit in
    /// the outbox are dropped.
    pub fn send(&self, to: NodeId, messages: Vec<PeerMessage>) {
        match self.peer(to) {
            Some(peer) => peer.outbox.send(messages),
            None => {
                counter!("ringkv_peer_messages_dropped_total").increment(messages.len() as u64);
            }
        }
    }

    /// Like [`Peers::send`], but may spend a system call to save the hand-over to another thread.
    pub fn send_directly(&self, to: NodeId, messages: Vec<PeerMessage>) {
        match self.peer(to) {
            Some(peer) => peer.outbox.send_directly(messages),
            None => self.send(to, messages),
        }
    }

    /// Sends a request to a registered node, and waits for the response.
    ///
    /// # Errors
    /// [`CallError`] indicates whether the request may have been executed.
    pub async fn call(
        &self,
        to: NodeId,
        request: PeerRequest,
        deadline: Instant,
    ) -> Result<PeerResponse, CallError> {
        let peer = self.peer(to).ok_or(CallError::NotSent(NotSent::UnknownNode))?;
        peer.calls.call(request, deadline).await
    }

    /// Like [`Peers::call`], but on a separate connection, so that no client request waits behind a
    /// large response.
    ///
    /// # Errors
    /// [`CallError`] indicates whether the request may have been executed.
    pub async fn call_in_bulk(
        &self,
        to: NodeId,
        request: PeerRequest,
        deadline: Instant,
    ) -> Result<PeerResponse, CallError> {
        let peer = self.peer(to).ok_or(CallError::NotSent(NotSent::UnknownNode))?;
        peer.bulk_wanted.notify_one();
        peer.bulk.call(request, deadline).await
    }

    /// Sends a request to the node at an address, on a new connection.
    ///
    /// # Errors
    /// [`AddressCallError`] indicates whether the request may have been executed.
    pub async fn call_address(
        &self,
        address: &str,
        request: PeerRequest,
        deadline: Instant,
    ) -> Result<(NodeId, PeerResponse), AddressCallError> {
        let lost = |source| AddressCallError::Lost { address: address.to_owned(), source };
        let exchange = async {
            let connection = dial(&self.shared.local, address, None, Channel::Requests).await?;
            let (node, response) =
                self.exchange(connection, &request, deadline).await.map_err(lost)?;
            let unreadable =
                |source| AddressCallError::Unreadable { address: address.to_owned(), source };
            Ok((node, response.map_err(unreadable)?))
        };
        timeout_at(deadline.into(), exchange)
            .await
            .map_err(|_elapsed| AddressCallError::Deadline { address: address.to_owned() })?
    }

    async fn exchange(
        &self,
        connection: AdmittedConnection,
        request: &PeerRequest,
        deadline: Instant,
    ) -> Result<(NodeId, Result<PeerResponse, DecodeError>), FrameError> {
        const ID: u64 = 1;
        let FramedConnection { node, mut reader, mut writer, .. } = connection.framed;

        let mut buffer = Vec::new();
        let sender = Sender::of(&self.shared.local);
        let remaining = deadline.saturating_duration_since(Instant::now());
        append_frame(&mut buffer, FrameKind::Requests, &sender, |body| {
            append_request(body, ID, remaining, request);
        })?;
        writer.write_all(&buffer).await?;
        writer.flush().await?;

        while let Some(frame) = reader.next().await? {
            if frame.kind != FrameKind::Responses {
                return Err(FrameError::NotAFrame);
            }
            let responses =
                parse_responses(&frame.body).map_err(|_malformed| FrameError::NotAFrame)?;
            for (id, response) in responses {
                if id == ID {
                    return Ok((node, response));
                }
            }
        }
        Err(FrameError::Truncated)
    }

    /// Returns the TCP segments of the messages to each peer since the last call.
    #[must_use]
    pub fn take_segments(&self) -> BTreeMap<NodeId, Segments> {
        let peers = self.shared.peers.load();
        peers.iter().map(|(node, peer)| (*node, peer.outbox.take_segments())).collect()
    }

    /// Returns a node's name, for display.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        self.shared.local.view().name_of(node)
    }

    /// Returns the currently unreachable peers, each with the reason.
    #[must_use]
    pub fn unreachable(&self) -> BTreeMap<NodeId, String> {
        self.shared.reachability.unreachable()
    }

    /// Returns the peers that are reachable only through another node, each with that relay.
    #[must_use]
    pub fn relayed(&self) -> BTreeMap<NodeId, NodeId> {
        self.shared.reachability.relayed()
    }

    /// Returns every dialed peer, with how long its connection attempts have been failing. The
    /// duration is zero for a reachable peer.
    #[must_use]
    pub fn failing_for(&self) -> BTreeMap<NodeId, Duration> {
        self.shared
            .peers
            .load()
            .keys()
            .map(|node| (*node, self.shared.reachability.failing_for(*node)))
            .collect()
    }

    /// Returns the connections to a registered node, and creates them on first use.
    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        if let Some(peer) = self.shared.peers.load().get(&node) {
            return Some(Arc::clone(peer));
        }
        self.add(node)
    }

    /// Adds a registered peer, and drops the peers that have left the cluster.
    fn add(&self, node: NodeId) -> Option<Arc<Peer>> {
        let shared = &self.shared;
        let view = shared.local.view().load()?;
        if node == shared.local.id() || view.node(node).is_none() {
            return None;
        }

        let _changing = shared.changing.lock();
        let mut peers = HashMap::clone(&shared.peers.load());
        if let Some(peer) = peers.get(&node) {
            return Some(Arc::clone(peer));
        }
        peers.retain(|known, _| view.node(*known).is_some());

        let [for_messages, for_requests, for_bulk] =
            Link::all(&shared.local, node, &shared.reachability);
        let (outbox, outbox_task) = outbox(shared.local.memory().pool(Purpose::PeerOutput).clone());
        let (bulk, bulk_task) = calls();
        let (calls, calls_task) = calls();
        let bulk_wanted = Arc::new(Notify::new());
        let wanted = Arc::clone(&bulk_wanted);
        let run_bulk = async move {
            wanted.notified().await;
            bulk_task.run(for_bulk).await;
        };

        let tasks = [
            shared.message_runtime.spawn(outbox_task.run(for_messages)).abort_handle(),
            shared.runtime.spawn(calls_task.run(for_requests)).abort_handle(),
            shared.runtime.spawn(run_bulk).abort_handle(),
        ];

        let peer = Arc::new(Peer { outbox, calls, bulk, bulk_wanted, tasks });
        peers.insert(node, Arc::clone(&peer));
        shared.peers.store(Arc::new(peers));
        Some(peer)
    }
}
