//! Connections through a third node, for two nodes that cannot reach each other.
//!
//! The dialing node connects to a relay and names the target. The relay connects to the target,
//! confirms, and from then on forwards bytes both ways. The two ends then run TLS, the handshake
//! and the admission exchange as on a direct connection. So with TLS a relay can neither read nor
//! forge the traffic. Relaying is invisible above the transport.

use std::sync::Arc;

use futures_util::future::select_ok;
use kvadmin::view::View;
use kvcore::cluster::{Health, NodeRecord};
use metrics::counter;
use parking_lot::Mutex;
use placement::NodeId;
use rand::seq::SliceRandom;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::admission::FramedConnection;
use super::halves::socket_of;
use super::hello::{
    AdmittedConnection, Channel, ConnectError, admit, connect, dial, handshake_over,
};
use crate::identity::admission::AdmissionPermit;
use crate::identity::local::LocalNode;
use crate::runtime::stall;

/// The most connections that a node relays. If two of three zones of 40 nodes are partitioned from
/// each other, each relay has 160.
const RELAYED_MAX: usize = 512;
/// The most relays that are tried in parallel.
const CANDIDATES_MAX: usize = 4;
/// Bytes that are copied at a time, in each direction.
const BUFFER_BYTES: usize = 32 << 10;

/// Chooses relays for `target` among the nodes that this node `reaches` directly. Prefers the relay
/// that worked `last`, and a node in a third zone, because links tend to fail between zones. The
/// rest are random.
pub(super) fn choose(
    local: &LocalNode,
    target: NodeId,
    reaches: impl Fn(NodeId) -> bool,
    last: Option<NodeId>,
) -> Option<Vec<NodeId>> {
    let view = local.view().load()?;
    // Skip a target that is down. A broken link gets at most one of its two nodes marked down, and
    // that node dials first.
    let target = &view.node(target).filter(|it| it.health != Health::Down)?.registration;
    let may_relay = |it: &&NodeRecord| {
        let id = it.registration.id;
        id != local.id() && id != target.id && it.health != Health::Down && reaches(id)
    };
    let mut all: Vec<_> =
        view.state.nodes.values().filter(may_relay).map(|it| &it.registration).collect();
    all.shuffle(&mut rand::rng());
    let is_third = |zone| zone != &target.zone && zone != &local.registration().zone;
    let third = all.iter().find(|it| is_third(&it.zone)).map(|it| it.id);
    all.sort_by_key(|it| Some(it.id) != last && Some(it.id) != third);
    (!all.is_empty()).then(|| all.iter().take(CANDIDATES_MAX).map(|it| it.id).collect())
}

/// Connects to `target` through whichever of `relays` reaches it first.
pub(super) async fn dial_through(
    local: &LocalNode,
    relays: &[NodeId],
    target: NodeId,
    channel: Channel,
) -> Result<AdmittedConnection, ConnectError> {
    let address = address_of(local, target)?;
    let used = Mutex::new(None);
    let connect = || async {
        let tunnels = relays.iter().map(|relay| Box::pin(tunnel(local, *relay, target)));
        let ((relay, socket), _others) = select_ok(tunnels).await?;
        *used.lock() = Some(relay);
        Ok(socket)
    };
    let framed = handshake_over(local, &address, (Some(target), channel), connect).await?;
    let relay = used.into_inner();
    Ok(AdmittedConnection { relay, ..admit(local, &address, framed).await? })
}

async fn tunnel(
    local: &LocalNode,
    relay: NodeId,
    target: NodeId,
) -> Result<(NodeId, TcpStream), ConnectError> {
    let address = address_of(local, relay)?;
    let mut framed = dial(local, &address, Some(relay), Channel::Relay(target)).await?.framed;
    framed
        .receive::<()>(local)
        .await
        .map_err(|source| ConnectError::Protocol { address, source })?;
    Ok((relay, into_socket(framed)))
}

/// The connections that this node relays for others. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Relays(Arc<Semaphore>);

impl Relays {
    /// Relayed connections get an eighth of the process's file `descriptors`, two each.
    pub fn new(descriptors: Option<u64>) -> Self {
        let share = descriptors.and_then(|limit| usize::try_from(limit / 16).ok());
        Self(Arc::new(Semaphore::new(share.unwrap_or(usize::MAX).min(RELAYED_MAX))))
    }

    /// Relays a connection between two registered nodes until it closes. Closes the connection if
    /// it cannot be relayed.
    pub async fn serve(
        self,
        local: LocalNode,
        mut framed: FramedConnection,
        mut permit: AdmissionPermit,
        target: NodeId,
    ) {
        let is_member =
            |view: &View, node| view.node(node).is_some() && !view.state.is_evicted(node);
        let may_relay = |view: &View| is_member(view, framed.node) && is_member(view, target);
        if target == local.id() || !local.view().with(|view| view.is_some_and(may_relay)) {
            return;
        }
        let (Ok(_permit), Ok(address)) = (self.0.try_acquire(), address_of(&local, target)) else {
            return;
        };
        let Ok(mut to) = connect(&address).await else { return };
        if framed.send(&local, &()).await.is_err() {
            return;
        }
        counter!("ringkv_peer_connections_relayed_total").increment(1);
        let mut from = into_socket(framed);
        let copy = copy_bidirectional_with_sizes(&mut from, &mut to, BUFFER_BYTES, BUFFER_BYTES);
        tokio::select! {
            () = permit.revoked() => {}
            // The target could not tell that a request has waited here.
            _ = stall::until_stale(stall::current(), copy) => {}
        }
    }
}

fn address_of(local: &LocalNode, node: NodeId) -> Result<String, ConnectError> {
    let known = |view: Option<&View>| Some(view?.node(node)?.registration.peer_address.clone());
    local
        .claimed_address(node)
        .or_else(|| local.view().with(known))
        .ok_or(ConnectError::UnknownNode { node })
}

fn into_socket(framed: FramedConnection) -> TcpStream {
    socket_of(framed.reader.into_source(), framed.writer)
}
