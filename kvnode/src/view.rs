//! The latest verified view of the cluster, shared with everything outside the core.
//!
//! Readers load the view without a lock. Only the core publishes views, and each is newer than the
//! last.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use kvadmin::view::{Clock, View};
use kvcore::cluster::ClusterState;
use kvcore::{ClusterClock, GroupId, Revision, Time, settings};
use migration::Move;
use parking_lot::Mutex;
use placement::{Epoch, NodeId};
use tokio::sync::watch;

use crate::runtime::clock;

/// The node's monotonic clock, and the cluster's wall time.
#[derive(Debug, Default)]
pub struct NodeClock {
    /// `None` outside a running node.
    cluster: Option<Arc<ClusterClock>>,
}

impl Clock for NodeClock {
    fn monotonic_ms(&self) -> u64 {
        clock::now().as_nanos() / 1_000_000
    }

    fn wall_ms(&self) -> u64 {
        self.cluster.as_ref().map_or_else(clock::wall_ms, |cluster| cluster.unix_ms(clock::now()))
    }
}

/// A shared handle to the current view. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ViewHandle {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    current: ArcSwapOption<View>,
    epoch: AtomicU64,
    verified_at: AtomicU64,
    /// When the core first asked a peer for a newer view than the current one.
    requested_at: Mutex<Option<Instant>>,
    /// 0 means the default election timeout.
    election_timeout_ms: AtomicU64,
    changes: watch::Sender<Revision>,
    clock: Arc<NodeClock>,
}

impl Default for ViewHandle {
    fn default() -> Self {
        Self::new()
    }
}

impl ViewHandle {
    /// Creates a handle without a view, for a node that does not belong to a cluster yet.
    #[must_use]
    pub fn new() -> Self {
        Self::with_clock(None)
    }

    /// Like [`ViewHandle::new`], for views that know the cluster's time.
    pub(crate) fn with_clock(clock: Option<Arc<ClusterClock>>) -> Self {
        let shared = Shared {
            current: ArcSwapOption::empty(),
            epoch: AtomicU64::new(0),
            verified_at: AtomicU64::new(0),
            requested_at: Mutex::new(None),
            election_timeout_ms: AtomicU64::new(0),
            changes: watch::Sender::new(Revision(0)),
            clock: Arc::new(NodeClock { cluster: clock }),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the current view, or `None` before the node belongs to a cluster.
    #[must_use]
    pub fn load(&self) -> Option<Arc<View>> {
        self.shared.current.load_full()
    }

    /// Calls `use_view` with the current view, without changing its reference count. Use this on
    /// hot paths.
    pub fn with<T>(&self, use_view: impl FnOnce(Option<&View>) -> T) -> T {
        use_view(self.shared.current.load().as_deref())
    }

    /// Returns the current epoch, or 0 before the node belongs to a cluster.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch::new(self.shared.epoch.load(Ordering::Acquire))
    }

    /// Returns the current view's revision, or 0 before the node belongs to a cluster.
    #[must_use]
    pub fn revision(&self) -> Revision {
        *self.shared.changes.borrow()
    }

    /// Scales a duration by the ratio of the cluster's election timeout to the default.
    #[must_use]
    pub fn scaled(&self, time: Duration) -> Duration {
        match self.shared.election_timeout_ms.load(Ordering::Relaxed) {
            0 => time,
            millis => settings::scaled(time, Duration::from_millis(millis)),
        }
    }

    /// Returns a node's display name, or its ID if the node is not in the current view.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        let name = self.with(|view| view?.name_of(node).map(ToString::to_string));
        name.unwrap_or_else(|| node.to_string())
    }

    /// Whether a snapshot transfer to `node` restores the group's redundancy: the node is a lagging
    /// voter, or it replaces an evicted node.
    #[must_use]
    pub fn restores_redundancy(&self, node: NodeId, group: GroupId) -> bool {
        let is_to_node = |mv: &Move| mv.gain.is_some_and(|gain| gain.node == node);
        self.is_member(node, group) || self.has_repair(group, is_to_node)
    }

    /// Returns whether a node is an owner of a partition, or a voter of group 0.
    #[must_use]
    pub fn is_member(&self, node: NodeId, group: GroupId) -> bool {
        let is_member = |view: &View| view.state.members(group).iter().any(|it| it.node == node);
        self.with(|view| view.is_some_and(is_member))
    }

    /// Returns whether a plan that evicts a node is moving the partition.
    #[must_use]
    pub fn is_being_repaired(&self, group: GroupId) -> bool {
        self.has_repair(group, |_| true)
    }

    fn has_repair(&self, group: GroupId, is_match: impl Fn(&Move) -> bool) -> bool {
        let has_repair = |view: &View| {
            let repairs = view.state.plans.iter().filter(|plan| plan.lost().next().is_some());
            let mut moves = repairs.flat_map(|plan| &plan.moves).filter(|it| !it.is_over());
            moves.any(|mv| Some(mv.partition) == group.partition() && is_match(mv))
        };
        self.with(|view| view.is_some_and(has_repair))
    }

    /// Returns the time since the view was last confirmed to be group 0's latest, or `None` without
    /// a view.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        let verified_at = self.shared.verified_at.load(Ordering::Acquire);
        (verified_at != 0).then(|| clock::now().since(Time::from_nanos(verified_at)))
    }

    /// Returns how long the core has been waiting for a newer view, if it is.
    pub(crate) fn awaited_for(&self) -> Option<Duration> {
        self.shared.requested_at.lock().map(|at| at.elapsed())
    }

    /// Records that the core has asked a peer for a newer view.
    pub(crate) fn note_requested(&self) {
        self.shared.requested_at.lock().get_or_insert_with(Instant::now);
    }

    /// Waits until the current view satisfies `condition`.
    pub async fn wait_until(&self, mut condition: impl FnMut(&View) -> bool) -> Arc<View> {
        let mut changes = self.shared.changes.subscribe();
        loop {
            changes.borrow_and_update();
            if let Some(view) = self.load()
                && condition(&view)
            {
                return view;
            }
            changes.changed().await.expect("the sender lives as long as this handle");
        }
    }

    /// Subscribes to view changes.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Revision> {
        self.shared.changes.subscribe()
    }

    /// Publishes a new view. Only the core thread calls this, in the order of its effects.
    pub(crate) fn publish(&self, state: Arc<ClusterState>) {
        let revision = state.revision;
        let timeout = state.settings.election_timeout_ms.map(|_| state.settings.election_timeout());
        let millis = timeout.and_then(|it| u64::try_from(it.as_millis()).ok());
        self.shared.election_timeout_ms.store(millis.unwrap_or(0), Ordering::Relaxed);
        let view = match self.load() {
            Some(current) => current.successor(state),
            None => View::new(state, self.shared.clock.clone()),
        };
        let epoch = view.epoch();
        self.shared.current.store(Some(Arc::new(view)));
        self.shared.epoch.store(epoch.get(), Ordering::Release);
        *self.shared.requested_at.lock() = None;
        self.note_verified();
        self.shared.changes.send_replace(revision);
    }

    /// Records that an up-to-date source has just confirmed the current view as group 0's latest.
    pub(crate) fn note_verified(&self) {
        self.shared.verified_at.store(clock::now().as_nanos(), Ordering::Release);
    }
}
