//! What the two connections to a peer have in common: dialling, pausing, and telling of trouble
//! once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use metrics::counter;
use placement::NodeId;
use tokio::sync::watch;
use tokio::time::timeout;

use super::frame::FrameError;
use super::hello::{Channel, ConnectError, Greeted, dial};
use super::socket::BackOff;
use crate::identity::local::LocalNode;
use crate::observability::log_once::LogOnce;

/// Why peers cannot be reached now, for people, and since when.
#[derive(Clone, Debug, Default)]
pub(super) struct Troubles {
    by_node: Arc<Mutex<BTreeMap<NodeId, (String, Instant)>>>,
}

impl Troubles {
    /// The peers that cannot be reached now, and why.
    pub fn list(&self) -> BTreeMap<NodeId, String> {
        let by_node = self.by_node.lock().unwrap_or_else(PoisonError::into_inner);
        by_node.iter().map(|(node, (trouble, _))| (*node, trouble.clone())).collect()
    }

    /// For how long all attempts have failed.
    pub fn lasted(&self, node: NodeId) -> Duration {
        let by_node = self.by_node.lock().unwrap_or_else(PoisonError::into_inner);
        by_node.get(&node).map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Notes how an attempt went.
    fn note(&self, node: NodeId, trouble: Option<String>) {
        let mut by_node = self.by_node.lock().unwrap_or_else(PoisonError::into_inner);
        let since = by_node.remove(&node).map_or_else(Instant::now, |(_, since)| since);
        by_node.extend(trouble.map(|trouble| (node, (trouble, since))));
    }
}

/// Dials one peer for one purpose, again and again.
#[derive(Debug)]
pub(super) struct Link {
    local: LocalNode,
    troubles: Troubles,
    back_off: BackOff,
    /// Changes when the peer connects to this node.
    greetings: watch::Receiver<()>,
    /// What the peer did wrong on its connections.
    breaches: LogOnce<&'static str>,
}

impl Link {
    pub fn new(local: LocalNode, node: NodeId, troubles: Troubles) -> Self {
        let greetings = local.greetings_of(node);
        Self { local, troubles, back_off: BackOff::new(), greetings, breaches: LogOnce::default() }
    }

    /// Waits before the next dial. Returns `true` early if the peer has connected to this node since the last dial
    /// began: a restarted peer must not count as unreachable for the rest of the back-off.
    pub async fn pause(&mut self, pause: Duration) -> bool {
        timeout(pause, self.greetings.changed()).await.is_ok()
    }

    pub fn local(&self) -> &LocalNode {
        &self.local
    }

    /// Dials an address that the peer has named, and then the one that the directory gives it now; else says how long to pause.
    pub async fn connect(&mut self, node: NodeId, channel: Channel) -> Result<Greeted, Duration> {
        self.greetings.mark_unchanged();
        let address = self
            .local
            .view()
            .with(|view| Some(view?.node(node)?.registration.peer_address.clone()));
        let claimed = self.local.claimed_address(node).filter(|it| Some(it) != address.as_ref());
        if claimed.is_none()
            && self.local.view().with(|view| view.is_some_and(|view| view.state.is_gone(node)))
        {
            self.troubles.note(node, None);
            return Err(self.back_off.next());
        }
        let mut dialled = Err(ConnectError::UnknownNode { node });
        for address in [claimed, address].into_iter().flatten() {
            dialled = dial(&self.local, &address, Some(node), channel).await;
            match dialled {
                Ok(_) => break,
                Err(ConnectError::Silent { .. }) => {
                    self.local.admissions().note_silence(node, &address)
                }
                Err(_) => {}
            }
        }
        match dialled {
            Ok(connection) => {
                self.back_off.reset();
                counter!("ringkv_peer_connects_total", "result" => "ok").increment(1);
                self.troubles.note(node, None);
                Ok(connection)
            }
            Err(error) => {
                counter!("ringkv_peer_connects_total", "result" => error.label()).increment(1);
                self.troubles.note(node, Some(error.to_string()));
                Err(self.back_off.next())
            }
        }
    }

    /// Tells of the end of a connection.
    pub fn lost(&self, node: NodeId, channel: &'static str, error: Option<FrameError>) {
        counter!("ringkv_peer_connections_lost_total", "channel" => channel).increment(1);
        let Some(error) = error else { return };
        let node = self.local.view().name_of(node);
        let is_ordinary = matches!(error, FrameError::Io(_) | FrameError::Truncated);
        if is_ordinary || !self.breaches.failed(channel, &error.to_string()) {
            tracing::debug!(%node, channel, %error, "connection ended");
        } else {
            tracing::warn!(%node, channel, "node violated the peer protocol: {error}");
        }
    }
}
