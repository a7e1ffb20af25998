//! This node's identity, shared by every component that talks to peers.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use kvcore::ClusterId;
use kvcore::cluster::Registration;
use parking_lot::Mutex;
use placement::NodeId;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::admission::Admissions;
use crate::runtime::memory::Memory;
use crate::tls::Credentials;
use crate::view::ViewHandle;

/// This node's registration, cluster ID and view.
#[derive(Clone, Debug)]
pub struct LocalNode {
    shared: Arc<Shared>,
    view: ViewHandle,
    credentials: Option<Credentials>,
    admissions: Admissions,
    memory: Memory,
    message_runtime: Option<Handle>,
}

#[derive(Debug)]
struct Shared {
    registration: Registration,
    cluster: OnceLock<ClusterId>,
    /// The addresses that members have announced in their handshakes.
    claimed: Mutex<BTreeMap<NodeId, String>>,
    /// Changes when a peer connects to this node. Only peers that this node dials have an entry.
    handshakes: Mutex<BTreeMap<NodeId, watch::Sender<()>>>,
}

impl LocalNode {
    /// Creates the node at startup. `cluster` is the cluster ID on its disk.
    #[must_use]
    pub fn new(registration: Registration, cluster: Option<ClusterId>, view: ViewHandle) -> Self {
        let (claimed, handshakes) = Default::default();
        let shared = Shared { registration, cluster: OnceLock::new(), claimed, handshakes };
        let local = Self {
            shared: Arc::new(shared),
            view,
            credentials: None,
            admissions: Admissions::default(),
            memory: Memory::default(),
            message_runtime: None,
        };
        if let Some(cluster) = cluster {
            local.set_cluster(cluster);
        }
        local
    }

    #[must_use]
    pub fn with_message_runtime(self, runtime: Handle) -> Self {
        Self { message_runtime: Some(runtime), ..self }
    }

    /// Returns the runtime for Raft messages and heartbeats, which defaults to the current runtime.
    #[must_use]
    pub fn message_runtime(&self) -> Handle {
        self.message_runtime.clone().unwrap_or_else(Handle::current)
    }

    #[must_use]
    pub fn with_credentials(self, credentials: Option<Credentials>) -> Self {
        Self { credentials, ..self }
    }

    #[must_use]
    pub fn with_admissions(self, admissions: Admissions) -> Self {
        Self { admissions, ..self }
    }

    #[must_use]
    pub fn with_memory(self, memory: Memory) -> Self {
        Self { memory, ..self }
    }

    #[must_use]
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Returns this node's incarnation and those of its peers.
    #[must_use]
    pub fn admissions(&self) -> &Admissions {
        &self.admissions
    }

    /// Returns the TLS credentials, or `None` if TLS is disabled.
    #[must_use]
    pub fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared.registration.id
    }

    #[must_use]
    pub fn registration(&self) -> &Registration {
        &self.shared.registration
    }

    /// Returns the cluster ID, or `None` until the node has accepted a cluster. Once set, it never
    /// changes.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.shared.cluster.get().copied()
    }

    /// Sets the cluster ID. The caller has already persisted it.
    pub(crate) fn set_cluster(&self, cluster: ClusterId) {
        let stored = self.shared.cluster.get_or_init(|| cluster);
        assert_eq!(*stored, cluster, "a node accepts only one cluster");
    }

    /// Records the address that a member has announced. The cluster state cannot be updated while a
    /// majority of group 0 has moved.
    pub(crate) fn note_address(&self, node: NodeId, address: &str) {
        let Some(view) = self.view.load() else { return };
        let mut claimed = self.shared.claimed.lock();
        claimed.insert(node, address.to_owned());
        claimed.retain(|node, address| {
            view.node(*node).is_some_and(|it| it.registration.peer_address != *address)
        });
    }

    /// Returns the address that a member has announced, if it differed from the registered address
    /// at the time.
    pub(crate) fn claimed_address(&self, node: NodeId) -> Option<String> {
        self.shared.claimed.lock().get(&node).cloned()
    }

    /// Records that a peer has connected to this node.
    pub(crate) fn note_handshake(&self, node: NodeId) {
        let handshakes = self.shared.handshakes.lock();
        if let Some(sender) = handshakes.get(&node) {
            sender.send_replace(());
        }
    }

    /// Subscribes to a peer's future connections to this node.
    pub(crate) fn subscribe_handshakes(&self, node: NodeId) -> watch::Receiver<()> {
        let mut handshakes = self.shared.handshakes.lock();
        handshakes.retain(|_, sender| !sender.is_closed());
        handshakes.entry(node).or_default().subscribe()
    }

    #[must_use]
    pub fn view(&self) -> &ViewHandle {
        &self.view
    }
}
