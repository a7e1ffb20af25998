//! Tracks which incarnation of each peer this node admits, and whether this node is fenced.
//!
//! The decisions are in `kvcore::identity`. This module stores the records, closes connections and
//! raises alarms. The exchange on a new connection is in `transport/admission.rs`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::view::View;
use kvapi::alarms::AlarmKind;
use kvcore::cluster::RecoveryInfo;
use kvcore::identity::{
    Fence, IdentityState, Incarnation, Introduction, Lineage, OperatorDecisions, has_majority,
};
use parking_lot::{Mutex, MutexGuard};
use placement::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::{DataDirectory, SidecarFile};
use tokio::sync::{OnceCell, oneshot, watch};

pub use super::fenced::{Fenced, describe_recovery};

use super::returns::Returns;
use crate::observability::alarms::Alarms;
use crate::view::ViewHandle;

/// How long a dial that timed out counts as a failed probe. This lasts until the next dial has
/// ended.
const DIAL_TIMEOUT_TTL: Duration = Duration::from_secs(2);

/// Notifies the core of admissions and fences.
pub(crate) trait CoreInbox: std::fmt::Debug + Send + Sync {
    /// Reports that a new incarnation of a peer was admitted. May block.
    fn peer_admitted(&self, node: NodeId, incarnation: Incarnation);

    /// Reports that this node is fenced. Does not block.
    fn fence(&self);
}

/// The contents of the file `STARTS`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Starts {
    pub lineage: Lineage,
    pub decisions: OperatorDecisions,
}

/// A peer's entry in the file `PEERS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Admitted {
    pub incarnation: Incarnation,
    /// The address at which that incarnation is probed.
    pub address: String,
}

/// This node's incarnation and those of its peers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Admissions(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// `None` in tests of the transport alone.
    backing: Option<Backing>,
    starts: Starts,
    incarnation: Incarnation,
    is_durable: OnceCell<()>,
    peers: Mutex<Peers>,
    /// Held while a peer is being admitted, so that the core is notified before it receives any of
    /// the peer's messages.
    admitting: Mutex<()>,
    /// The contents of `PEERS`. Locked while the file is written.
    saved: Mutex<BTreeMap<NodeId, Admitted>>,
    alarms: Alarms,
    fence: watch::Sender<Option<Fenced>>,
}

#[derive(Debug)]
struct Backing {
    directory: DataDirectory,
    core: Box<dyn CoreInbox>,
}

#[derive(Debug, Default)]
struct Peers {
    admitted: BTreeMap<NodeId, Admitted>,
    /// Every open connection has a receiver, and closes when its sender is dropped.
    connections: BTreeMap<NodeId, watch::Sender<()>>,
    /// When a dial to the admitted incarnation last timed out.
    dial_timeouts: BTreeMap<NodeId, Instant>,
    returns: Returns,
}

/// Allows one connection to stay open until the permit is revoked.
#[derive(Debug)]
pub(crate) struct AdmissionPermit(watch::Receiver<()>);

impl AdmissionPermit {
    /// Waits until another incarnation of the peer is admitted.
    pub async fn revoked(&mut self) {
        // Nothing is ever sent.
        let _ = self.0.changed().await;
    }
}

impl Starts {
    /// Reads the later copy of the file. Peers reject a node that has lost both.
    pub(crate) fn read(directory: &Path) -> io::Result<Self> {
        let copies = read_copies::<Self>(SidecarFile::Starts, directory)?.into_iter();
        // Of two that are equally old, the first was written last.
        Ok(copies.rev().max_by_key(|starts| starts.lineage.age()).unwrap_or_default())
    }
}

/// Reads each peer's latest incarnation from the copies of the file `PEERS`.
fn read_admitted(directory: &Path) -> io::Result<BTreeMap<NodeId, Admitted>> {
    let copies = read_copies::<BTreeMap<NodeId, Admitted>>(SidecarFile::Peers, directory)?;
    let mut peers: Vec<_> = copies.into_iter().rev().flatten().collect();
    peers.sort_by_key(|(_, peer)| (peer.incarnation.declared_ms, peer.incarnation.start));
    Ok(peers.into_iter().collect())
}

/// Reads the valid copies of a file. Corrupt ones count as missing.
fn read_copies<T: DeserializeOwned>(file: SidecarFile, directory: &Path) -> io::Result<Vec<T>> {
    match file.read_copies(directory) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!("{error}, and is ignored");
            Ok(Vec::new())
        }
        read => read,
    }
}

impl Default for Admissions {
    /// Creates a first incarnation that persists nothing.
    fn default() -> Self {
        Self::new(None, Starts::default(), BTreeMap::new(), Alarms::default())
    }
}

impl Admissions {
    /// Loads the records of a locked data directory, and begins a new incarnation.
    pub(crate) fn open(
        directory: &DataDirectory,
        core: Box<dyn CoreInbox>,
        alarms: Alarms,
    ) -> io::Result<Self> {
        let starts = Starts::read(directory)?;
        let admitted = read_admitted(directory)?;
        Ok(Self::new(
            Some(Backing { directory: directory.clone(), core }),
            starts,
            admitted,
            alarms,
        ))
    }

    fn new(
        backing: Option<Backing>,
        mut starts: Starts,
        admitted: BTreeMap<NodeId, Admitted>,
        alarms: Alarms,
    ) -> Self {
        Self(Arc::new(Shared {
            backing,
            incarnation: starts.lineage.start(rand::random()),
            starts,
            is_durable: OnceCell::new(),
            peers: Mutex::new(Peers { admitted, ..Peers::default() }),
            admitting: Mutex::default(),
            saved: Mutex::default(),
            alarms,
            fence: watch::Sender::new(None),
        }))
    }

    /// Returns the incarnations and operator decisions that the core starts with.
    pub(crate) fn provenance(&self) -> IdentityState {
        let admitted =
            self.peers().admitted.iter().map(|(node, it)| (*node, it.incarnation)).collect();
        IdentityState {
            incarnation: self.0.incarnation,
            admitted,
            decisions: self.0.starts.decisions.clone(),
        }
    }

    /// Persists this incarnation, at most once. This must complete before the incarnation is sent
    /// to any peer.
    pub(crate) async fn make_durable(&self) -> io::Result<()> {
        let shared = Arc::clone(&self.0);
        let write = move || match &shared.backing {
            Some(backing) => SidecarFile::Starts.write(&backing.directory, &shared.starts),
            None => Ok(()),
        };
        // Detached, because the connection that waits for the write may be dropped while the file
        // is being written.
        let this = self.clone();
        let written = tokio::spawn(async move {
            let write = async || tokio::task::spawn_blocking(write).await?;
            this.0.is_durable.get_or_try_init(write).await.copied()
        });
        written.await?
    }

    /// Returns the introduction to send to a peer, and the record of that peer's admitted
    /// incarnation.
    pub(crate) fn introduction(
        &self,
        here: NodeId,
        view: &ViewHandle,
        peer: NodeId,
    ) -> (Introduction, Option<Admitted>) {
        let peers = self.peers();
        let view = view.load();
        let view = view.as_deref();
        let is_connected = |node| peers.connections.get(&node).is_some_and(|it| !it.is_closed());
        let admitted = peers.admitted.get(&peer).cloned();
        let introduction = Introduction {
            incarnation: self.0.incarnation,
            admitted: admitted.as_ref().map(|it| it.incarnation),
            has_majority: view.is_some_and(|view| has_majority(&view.state, here, is_connected)),
            recoveries: view.map(|view| view.state.group0_recoveries()).unwrap_or_default(),
            decisions: self.0.starts.decisions.for_peers(),
        };
        (introduction, admitted)
    }

    /// Returns whether an incarnation is one of this data directory's starts.
    pub(crate) fn includes(&self, incarnation: Incarnation) -> bool {
        self.0.starts.lineage.includes(incarnation)
    }

    /// Admits a peer that was checked against `before`. Returns `None` if another incarnation was
    /// admitted in the meantime.
    pub(crate) async fn admit(
        &self,
        node: NodeId,
        before: Option<Admitted>,
        peer: Admitted,
        view: &ViewHandle,
    ) -> Option<AdmissionPermit> {
        let this = self.clone();
        let view = view.load();
        let (admitted, permit) = oneshot::channel();
        // A blocking task cannot be canceled. The core must be notified of every recorded
        // admission, even if the connection is dropped.
        tokio::task::spawn_blocking(move || {
            let guard = this.0.admitting.lock();
            let incarnation = peer.incarnation;
            let Some(has_changed) = this.record(node, before.as_ref(), peer, view.as_deref())
            else {
                return;
            };
            let backing = this.0.backing.as_ref().filter(|_| has_changed);
            backing.inspect(|backing| backing.core.peer_admitted(node, incarnation));
            let _ = admitted.send(this.permit(node));
            drop(guard);
            backing.inspect(|backing| this.save(&backing.directory));
        });
        permit.await.ok()
    }

    /// Records the peer's incarnation. Returns whether the record has changed, or `None` if it does
    /// not match `before`.
    fn record(
        &self,
        node: NodeId,
        before: Option<&Admitted>,
        peer: Admitted,
        view: Option<&View>,
    ) -> Option<bool> {
        let mut peers = self.peers();
        peers.dial_timeouts.remove(&node);
        if view.is_some_and(|view| view.state.is_evicted(node)) {
            peers.returns.record(node, peer.incarnation, Instant::now());
        }

        let current = peers.admitted.get(&node);
        if current == Some(&peer) {
            return Some(false);
        }
        if current != before {
            return None;
        }
        if current.is_some() {
            peers.connections.remove(&node);
        }
        // Unknown nodes are not stored. A node is recorded once it is registered, when this node
        // dials it.
        let Some(state) = view.map(|view| &view.state) else { return Some(false) };
        peers.admitted.insert(node, peer);
        peers.admitted.retain(|node, _| state.nodes.contains_key(node) || state.is_evicted(*node));
        Some(peers.admitted.contains_key(&node))
    }

    /// Writes `PEERS`. No connection waits for this: after a crash, the peer is checked against one
    /// of its earlier incarnations.
    fn save(&self, directory: &Path) {
        let mut saved = self.0.saved.lock();
        let admitted = self.peers().admitted.clone();
        // Peers that connect at the same time share a write.
        if admitted == *saved {
            return;
        }
        match SidecarFile::Peers.write(directory, &admitted) {
            Ok(()) => *saved = admitted,
            Err(error) => tracing::debug!(%error, "cannot record the incarnations of peers"),
        }
    }

    /// Issues a permit for a connection to a peer.
    pub(crate) fn permit(&self, node: NodeId) -> AdmissionPermit {
        let connections = &mut self.peers().connections;
        connections.retain(|_, open| !open.is_closed());
        AdmissionPermit(connections.entry(node).or_default().subscribe())
    }

    /// Records that a dial to a peer at this address has timed out.
    pub(crate) fn note_dial_timeout(&self, node: NodeId, address: &str) {
        let mut peers = self.peers();
        if peers.admitted.get(&node).is_some_and(|admitted| admitted.address == address) {
            peers.dial_timeouts.insert(node, Instant::now());
        }
    }

    /// Returns whether a dial to the admitted incarnation has just timed out. A node that has moved
    /// then need not wait for a probe.
    pub(crate) fn has_recent_dial_timeout(&self, node: NodeId) -> bool {
        self.peers().dial_timeouts.get(&node).is_some_and(|at| at.elapsed() < DIAL_TIMEOUT_TTL)
    }

    /// Returns the alarm about evicted nodes that keep restarting, if there are any.
    pub(crate) fn returning_nodes(&self, view: &View) -> Option<String> {
        self.peers().returns.alarm(&view.state, Instant::now())
    }

    /// Raises the alarm about a peer that must stop.
    pub(crate) fn report_rejected(&self, fence: &Fence, peer: &str, view: &ViewHandle) {
        let (notice, detail) = super::fenced::peer_alarm(fence, peer, view);
        self.0.alarms.notice(notice, detail);
    }

    /// Raises the alarm about another process with this node's own identity.
    pub(crate) fn report_duplicate(&self, peer: &str) {
        let detail = format!(
            "{peer} has this node's identity: one of the two runs from a copied data directory"
        );
        self.0.alarms.notice(AlarmKind::DuplicateNode, detail);
    }

    /// Handles a peer's notice that it was fenced. This node is fenced too if it belongs to the
    /// same rival history.
    pub(crate) fn peer_fenced(&self, fence: Fence, peer: &str, view: &ViewHandle) {
        let Some(state) = view.load().map(|view| Arc::clone(&view.state)) else { return };
        if self.0.starts.decisions.shares_fence(&fence, &state.group0_recoveries()) {
            self.fence(fence, peer, view);
        } else if let Fence::LeftOut { recovery, .. } = &fence
            && state.recoveries.iter().any(|it| it.id() == recovery.id)
        {
            self.report_rejected(&fence, peer, view);
        }
    }

    /// Raises the alarm about a recovery that this node does not follow.
    pub(crate) fn report_ignored_recovery(&self, recovery: &RecoveryInfo, view: &ViewHandle) {
        let recovery = describe_recovery(recovery, view);
        let detail = format!(
            "{recovery} is ignored: it was made on a copy of a data directory, or an operator overruled it"
        );
        self.0.alarms.notice(AlarmKind::RecoveryIgnored, detail);
    }

    /// Fences this node. `peer` names the node that revealed the reason.
    pub(crate) fn fence(&self, fence: Fence, peer: &str, view: &ViewHandle) {
        if let Some(backing) = &self.0.backing {
            backing.core.fence();
        }
        self.0.fence.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert_with(|| Fenced::new(fence, peer, view));
            is_first
        });
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.0.fence.borrow().is_some()
    }

    /// Waits until this node is fenced.
    pub(crate) async fn fenced(&self) -> Fenced {
        let mut fence = self.0.fence.subscribe();
        let fenced = fence.wait_for(Option::is_some).await.map(|it| it.clone());
        fenced.ok().flatten().expect("the sender lives as long as this handle")
    }

    fn peers(&self) -> MutexGuard<'_, Peers> {
        self.0.peers.lock()
    }
}
