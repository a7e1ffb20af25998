//! Who this node is, as everything in the process that speaks to others needs it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use kvcore::ClusterId;
use kvcore::cluster::Registration;
use placement::NodeId;
use tokio::sync::watch;

use super::admission::Admissions;
use crate::runtime::memory::Memory;
use crate::tls::Credentials;
use crate::view::ViewHandle;

/// This node: what it says of itself, the cluster it belongs to, and its view.
#[derive(Clone, Debug)]
pub struct LocalNode {
    shared: Arc<Shared>,
    view: ViewHandle,
    credentials: Option<Credentials>,
    admissions: Admissions,
    memory: Memory,
}

#[derive(Debug)]
struct Shared {
    registration: Registration,
    cluster: OnceLock<ClusterId>,
    /// The addresses that members have greeted with.
    claimed: Mutex<BTreeMap<NodeId, String>>,
    /// Changes when a peer connects to this node. Only peers that this node dials have an entry.
    greetings: Mutex<BTreeMap<NodeId, watch::Sender<()>>>,
}

impl LocalNode {
    /// A node as it starts: `cluster` is what its disk says.
    #[must_use]
    pub fn new(registration: Registration, cluster: Option<ClusterId>, view: ViewHandle) -> Self {
        let (claimed, greetings) = Default::default();
        let shared = Shared { registration, cluster: OnceLock::new(), claimed, greetings };
        let local = Self {
            shared: Arc::new(shared),
            view,
            credentials: None,
            admissions: Admissions::default(),
            memory: Memory::default(),
        };
        if let Some(cluster) = cluster {
            local.belongs_to(cluster);
        }
        local
    }

    /// The same node, which proves to others who it is.
    #[must_use]
    pub fn with_credentials(self, credentials: Option<Credentials>) -> Self {
        Self { credentials, ..self }
    }

    /// The same node, with the records of its data directory.
    #[must_use]
    pub fn with_admissions(self, admissions: Admissions) -> Self {
        Self { admissions, ..self }
    }

    /// The same node, with this memory budget.
    #[must_use]
    pub fn with_memory(self, memory: Memory) -> Self {
        Self { memory, ..self }
    }

    /// The node's memory budget.
    #[must_use]
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Its incarnation, and those of its peers.
    #[must_use]
    pub fn admissions(&self) -> &Admissions {
        &self.admissions
    }

    /// How the node proves who it is; none if it need not.
    #[must_use]
    pub fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// The node's identity.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared.registration.id
    }

    /// What the node says of itself.
    #[must_use]
    pub fn registration(&self) -> &Registration {
        &self.shared.registration
    }

    /// The cluster the node belongs to, for ever; none before it accepted one.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.shared.cluster.get().copied()
    }

    /// Notes the cluster that the node has accepted, durably.
    pub(crate) fn belongs_to(&self, cluster: ClusterId) {
        let noted = self.shared.cluster.get_or_init(|| cluster);
        assert_eq!(*noted, cluster, "the disk lets a node accept one cluster");
    }

    /// Notes where a member says that it is reached. The directory cannot follow while a majority of group 0 has moved.
    pub(crate) fn note_address(&self, node: NodeId, address: &str) {
        let Some(view) = self.view.load() else { return };
        let mut claimed = self.shared.claimed.lock().unwrap_or_else(PoisonError::into_inner);
        claimed.insert(node, address.to_owned());
        claimed.retain(|node, address| {
            view.node(*node).is_some_and(|it| it.registration.peer_address != *address)
        });
    }

    /// Where a member has said that it is reached, if the directory had another address then.
    pub(crate) fn claimed_address(&self, node: NodeId) -> Option<String> {
        self.shared.claimed.lock().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Records that a peer has connected to this node.
    pub(crate) fn note_greeting(&self, node: NodeId) {
        let greetings = self.shared.greetings.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(greeting) = greetings.get(&node) {
            greeting.send_replace(());
        }
    }

    /// Subscribes to the connections that a peer makes to this node from now on.
    pub(crate) fn greetings_of(&self, node: NodeId) -> watch::Receiver<()> {
        let mut greetings = self.shared.greetings.lock().unwrap_or_else(PoisonError::into_inner);
        greetings.retain(|_, greeting| !greeting.is_closed());
        greetings.entry(node).or_default().subscribe()
    }

    /// The view in force.
    #[must_use]
    pub fn view(&self) -> &ViewHandle {
        &self.view
    }
}
