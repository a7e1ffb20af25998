//! The last verified view of the cluster, as everything outside the core sees it.
//!
//! Readers load it without a lock; the core's thread alone publishes, and only newer views.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use kvcore::cluster::{ClusterState, NodeRecord};
use kvcore::{GroupId, Revision, Time, settings};
use migration::{Estimate, Meter, Plan};
use placement::{Epoch, NodeId, NodeName, PartitionId, Ring};
use tokio::sync::watch;

use crate::runtime::clock;

/// A verified cluster state with the ring evaluated.
#[derive(Debug)]
pub struct View {
    /// The cluster state.
    pub state: Arc<ClusterState>,
    /// Its ring, ready for lookups.
    pub ring: Arc<Ring>,
    /// The progress of the open plans, over this and the earlier views.
    meters: Vec<Meter>,
}

impl View {
    /// Evaluates the ring of a state that the core verified.
    #[must_use]
    pub fn new(state: Arc<ClusterState>) -> Self {
        let ring = Arc::new(Ring::new(Arc::new(state.ring.clone())));
        Self { meters: measure(&[], &state), state, ring }
    }

    /// The view after this one. Most have the same ring, which is evaluated once.
    fn followed_by(&self, state: Arc<ClusterState>) -> Self {
        let ring = match state.ring.checksum() == self.state.ring.checksum() {
            true => Arc::clone(&self.ring),
            false => Arc::new(Ring::new(Arc::new(state.ring.clone()))),
        };
        Self { meters: measure(&self.meters, &state), state, ring }
    }

    /// The current rate of a plan, and the time left.
    #[must_use]
    pub fn estimate(&self, plan: &Plan) -> Estimate {
        let meter = self.meters.iter().find(|meter| meter.plan() == plan.id);
        meter.map(|meter| meter.estimate(now_ms())).unwrap_or_default()
    }

    /// The epoch in force.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.ring.epoch()
    }

    /// The directory's line about a node.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeRecord> {
        self.state.nodes.get(&node)
    }

    /// The name of a node of the directory.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> Option<&NodeName> {
        self.node(node).map(|record| &record.registration.name)
    }

    /// The nodes that should hold a partition, the primary first.
    pub fn owners(&self, partition: PartitionId) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.ring.owner_ids(partition)
    }
}

fn measure(meters: &[Meter], state: &ClusterState) -> Vec<Meter> {
    let measure = |plan: &Plan| {
        let throttle = state.settings.copy_rate(&plan.changes);
        match meters.iter().find(|meter| meter.plan() == plan.id) {
            Some(meter) => meter.observe(plan, throttle, now_ms()),
            None => Meter::new(plan, throttle, now_ms()),
        }
    };
    state.plans.iter().filter(|plan| !plan.is_over()).map(measure).collect()
}

fn now_ms() -> u64 {
    clock::now().as_nanos() / 1_000_000
}

/// Shared access to the view in force. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ViewHandle {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    current: ArcSwapOption<View>,
    epoch: AtomicU64,
    verified_at: AtomicU64,
    /// 0 for the default.
    election_timeout_ms: AtomicU64,
    changes: watch::Sender<Revision>,
}

impl Default for ViewHandle {
    fn default() -> Self {
        Self::new()
    }
}

impl ViewHandle {
    /// A handle without a view: the node knows no cluster yet.
    #[must_use]
    pub fn new() -> Self {
        let shared = Shared {
            current: ArcSwapOption::empty(),
            epoch: AtomicU64::new(0),
            verified_at: AtomicU64::new(0),
            election_timeout_ms: AtomicU64::new(0),
            changes: watch::Sender::new(Revision(0)),
        };
        Self { shared: Arc::new(shared) }
    }

    /// The view in force; none before the node knows a cluster.
    #[must_use]
    pub fn load(&self) -> Option<Arc<View>> {
        self.shared.current.load_full()
    }

    /// Runs `use_view` on the view in force without counting a reference: for hot paths.
    pub fn with<T>(&self, use_view: impl FnOnce(Option<&View>) -> T) -> T {
        use_view(self.shared.current.load().as_deref())
    }

    /// The epoch in force; 0 before the node knows a cluster.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch::new(self.shared.epoch.load(Ordering::Acquire))
    }

    /// The revision of the view in force; 0 before the node knows a cluster.
    #[must_use]
    pub fn revision(&self) -> Revision {
        *self.shared.changes.borrow()
    }

    /// What a time that suits the default election timeout is under the cluster's.
    #[must_use]
    pub fn scaled(&self, time: Duration) -> Duration {
        match self.shared.election_timeout_ms.load(Ordering::Relaxed) {
            0 => time,
            millis => settings::scaled(time, Duration::from_millis(millis)),
        }
    }

    /// The name of a node, for people; its identity if the view in force does not have it.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        let name = self.with(|view| view?.name_of(node).map(ToString::to_string));
        name.unwrap_or_else(|| node.to_string())
    }

    /// Whether a copy to a node brings back what a group has lost: the node votes in it and is behind, or takes the
    /// place of one that was given up.
    #[must_use]
    pub fn restores(&self, node: NodeId, group: GroupId) -> bool {
        let is_member = |view: &View| view.state.members(group).iter().any(|it| it.node == node);
        let comes_for_a_lost_one = |view: &View| {
            let repairs = view.state.plans.iter().filter(|plan| plan.lost().next().is_some());
            let mut moves = repairs.flat_map(|plan| &plan.moves).filter(|it| !it.is_over());
            moves.any(|moved| {
                Some(moved.partition) == group.partition()
                    && moved.gain.is_some_and(|gain| gain.node == node)
            })
        };
        self.with(|view| view.is_some_and(|view| is_member(view) || comes_for_a_lost_one(view)))
    }

    /// Time since the view was last known to be group 0's newest; none without a view.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        let verified_at = self.shared.verified_at.load(Ordering::Acquire);
        (verified_at != 0).then(|| clock::now().since(Time::from_nanos(verified_at)))
    }

    /// Waits until the view in force satisfies `condition`.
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

    /// Told of every change of the view.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Revision> {
        self.shared.changes.subscribe()
    }

    /// Puts a view in force. Only the core's thread calls this, in the order of its effects.
    pub(crate) fn publish(&self, state: Arc<ClusterState>) {
        let revision = state.revision;
        let timeout = state.settings.election_timeout_ms.map(|_| state.settings.election_timeout());
        let millis = timeout.and_then(|it| u64::try_from(it.as_millis()).ok());
        self.shared.election_timeout_ms.store(millis.unwrap_or(0), Ordering::Relaxed);
        let view = match self.load() {
            Some(current) => current.followed_by(state),
            None => View::new(state),
        };
        let epoch = view.epoch();
        self.shared.current.store(Some(Arc::new(view)));
        self.shared.epoch.store(epoch.get(), Ordering::Release);
        self.note_verified();
        self.shared.changes.send_replace(revision);
    }

    /// Notes that the view in force is group 0's newest, as somebody just said who should know.
    pub(crate) fn note_verified(&self) {
        self.shared.verified_at.store(clock::now().as_nanos(), Ordering::Release);
    }
}
