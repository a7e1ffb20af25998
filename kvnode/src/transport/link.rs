//! Connection management for one peer: dialing, directly or through a relay, and backing off.

use std::sync::Arc;
use std::time::Duration;

use kvadmin::view::View;
use metrics::counter;
use placement::NodeId;
use retry::Backoff;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::frame::FrameError;
use super::hello::{AdmittedConnection, Channel, ConnectError, HelloRejection, dial};
use super::reachability::Reachability;
use super::relay;
use crate::identity::local::LocalNode;
use crate::observability::log_once::LogOnce;

/// The delays between connection attempts stay short, so that a restarted peer is found soon. An
/// attempt costs only one refused connection.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(800));

/// The head start of a direct attempt over a relayed attempt. Like `DIRECT_INTERVAL`, it scales
/// with the election timeout.
const RELAY_AFTER: Duration = Duration::from_millis(250);
/// Interval for retrying a direct connection while a relayed connection is in use.
const DIRECT_INTERVAL: Duration = Duration::from_secs(2);

/// Dials and redials one of the connections to a peer.
#[derive(Debug)]
pub(super) struct Link {
    local: LocalNode,
    node: NodeId,
    reachability: Reachability,
    backoff: Backoff,
    /// Changes when the peer connects to this node.
    handshakes: watch::Receiver<()>,
    /// The relay of the newest connection of any link to this peer, or `None` if that connection is
    /// direct.
    relay: watch::Sender<Option<NodeId>>,
    /// At most one attempt through a relay. It runs beside the direct attempts, and never delays
    /// them.
    relay_attempt: JoinSet<Result<AdmittedConnection, ConnectError>>,
    /// A relayed connection that was made during a pause.
    waiting: Option<AdmittedConnection>,
    /// The peer's protocol violations, each logged once.
    violations: LogOnce<&'static str>,
}

impl Link {
    /// Creates the links for messages, for requests, and for requests with large responses.
    pub fn all(local: &LocalNode, node: NodeId, reachability: &Reachability) -> [Self; 3] {
        let relay = watch::Sender::new(None);
        std::array::from_fn(|_| Self {
            local: local.clone(),
            node,
            reachability: reachability.clone(),
            backoff: BACKOFF,
            handshakes: local.subscribe_handshakes(node),
            relay: relay.clone(),
            relay_attempt: JoinSet::new(),
            waiting: None,
            violations: LogOnce::default(),
        })
    }

    /// Waits before the next dial. Returns `true` early if a relay has reached the peer, or if the
    /// peer has connected to this node since the last dial began: a restarted peer must not count
    /// as unreachable for the rest of the back-off.
    pub async fn pause(&mut self, pause: Duration) -> bool {
        tokio::select! {
            () = sleep(pause) => false,
            Ok(()) = self.handshakes.changed() => true,
            Some(Ok(Ok(relayed))) = self.relay_attempt.join_next() => {
                self.waiting = Some(relayed);
                true
            }
        }
    }

    pub fn local(&self) -> &LocalNode {
        &self.local
    }

    /// Connects to the peer, directly if possible. On failure, returns how long to pause.
    pub async fn connect(&mut self, channel: Channel) -> Result<AdmittedConnection, Duration> {
        let node = self.node;
        self.handshakes.mark_unchanged();

        if self.local.claimed_address(node).is_none()
            && self
                .local
                .view()
                .with(|view| view.is_some_and(|view| view.state.is_departed_or_replaced(node)))
        {
            self.reachability.clear(node);
            return Err(self.backoff.next_delay());
        }

        let connected = match self.waiting.take() {
            Some(relayed) => Ok(relayed),
            None => {
                self.start_relay_attempt(channel);
                tokio::select! {
                    biased;
                    direct = dial_directly(&self.local, node, channel) => direct,
                    Some(Ok(Ok(relayed))) = self.relay_attempt.join_next() => Ok(relayed),
                }
            }
        };

        match connected {
            Ok(connection) => {
                self.relay_attempt = JoinSet::new();
                self.backoff.reset();
                self.note_connected(connection.relay);
                Ok(connection)
            }
            Err(error) => {
                if matches!(error, ConnectError::Rejected { .. }) {
                    // The peer would also reject a relayed connection.
                    self.relay_attempt = JoinSet::new();
                }
                counter!("ringkv_peer_connects_total", "result" => error.label()).increment(1);
                if !self.is_registering(&error) {
                    self.reachability.note_failure(node, error.to_string());
                }
                // A peer that connects to this node ends the pause, so a long one does not delay
                // its return.
                Err(self.local.view().scaled(self.backoff.next_delay()))
            }
        }
    }

    /// Waits until a connection should be replaced. For a relayed connection, returns a direct
    /// connection once there is one. For a direct connection, returns `None` when another link has
    /// switched to a relay: an idle connection would lose a request before it detected the broken
    /// route.
    pub async fn superseded(
        &self,
        relay: Option<NodeId>,
        channel: Channel,
    ) -> Option<AdmittedConnection> {
        let Some(relay) = relay else {
            // Cannot fail, because `self` holds the sender.
            let _ = self.relay.subscribe().wait_for(Option::is_some).await;
            return None;
        };
        loop {
            if let Ok(direct) = dial_directly(&self.local, self.node, channel).await {
                self.note_connected(None);
                return Some(direct);
            }
            self.reachability.note_relay(self.node, relay);
            sleep(self.local.view().scaled(DIRECT_INTERVAL)).await;
        }
    }

    /// Whether the peer is a new spare, which learns of its registration later than other nodes.
    fn is_registering(&self, error: &ConnectError) -> bool {
        let is_spare = |view: &View| view.state.ring.topology().get(self.node).is_none();

        matches!(error, ConnectError::Rejected { rejection: HelloRejection::NoCluster, .. })
            && self.local.view().with(|view| view.is_some_and(is_spare))
    }

    fn start_relay_attempt(&mut self, channel: Channel) {
        if !self.relay_attempt.is_empty() {
            return;
        }
        let local = self.local.clone();
        let target = self.node;
        let reaches = |node| self.reachability.is_direct(node);
        let last = *self.relay.borrow();
        let Some(relays) = relay::choose(&local, target, reaches, last) else { return };
        let relay_permits = Arc::clone(&self.reachability.relay_permits);
        self.relay_attempt.spawn(async move {
            let _permit = relay_permits.acquire().await;
            sleep(local.view().scaled(RELAY_AFTER)).await;
            relay::dial_through(&local, &relays, target, channel).await
        });
    }

    fn note_connected(&self, relay: Option<NodeId>) {
        let result = if relay.is_some() { "relayed" } else { "ok" };
        counter!("ringkv_peer_connects_total", "result" => result).increment(1);
        match relay {
            Some(relay) => self.reachability.note_relay(self.node, relay),
            None => self.reachability.clear(self.node),
        }
        self.relay.send_replace(relay);
    }

    /// Logs and counts a closed connection.
    pub fn log_closed(&self, channel: &'static str, error: &FrameError) {
        counter!("ringkv_peer_connections_lost_total", "channel" => channel).increment(1);
        let node = self.local.view().name_of(self.node);
        let is_ordinary = matches!(error, FrameError::Io(_) | FrameError::Truncated);
        if is_ordinary || !self.violations.failed(channel, &error.to_string()) {
            tracing::debug!(%node, channel, %error, "connection ended");
        } else {
            tracing::warn!(%node, channel, "node violated the peer protocol: {error}");
        }
    }
}

/// Dials the address that the peer has announced, if any, and then its registered address.
async fn dial_directly(
    local: &LocalNode,
    node: NodeId,
    channel: Channel,
) -> Result<AdmittedConnection, ConnectError> {
    let address =
        local.view().with(|view| Some(view?.node(node)?.registration.peer_address.clone()));
    let claimed = local.claimed_address(node).filter(|it| Some(it) != address.as_ref());
    let mut dialled = Err(ConnectError::UnknownNode { node });
    for address in [claimed, address].into_iter().flatten() {
        let error = match dial(local, &address, Some(node), channel).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        if matches!(error, ConnectError::TimedOut { .. }) {
            local.admissions().note_dial_timeout(node, &address);
        }

        // An old member that has moved is not at its registered address.
        if !matches!(dialled, Err(ConnectError::BelowFloor(_))) {
            dialled = Err(error);
        }
    }
    dialled
}
