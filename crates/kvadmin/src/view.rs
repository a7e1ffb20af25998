//! A verified state of the cluster, prepared for lookups.

use std::fmt::Debug;
use std::sync::Arc;

use kvcore::cluster::{ClusterState, NodeRecord};
use migration::{Estimate, Meter, Plan};
use placement::{Epoch, NodeId, NodeName, PartitionId, Ring};

/// The source of a view's time.
pub trait Clock: Debug + Send + Sync {
    /// Returns the milliseconds since an arbitrary start.
    fn monotonic_ms(&self) -> u64;

    /// Returns the cluster's wall time, in Unix milliseconds.
    fn wall_ms(&self) -> u64;
}

/// A clock that always shows the same Unix time.
#[derive(Debug)]
struct StoppedClock(u64);

impl Clock for StoppedClock {
    fn monotonic_ms(&self) -> u64 {
        self.0
    }

    fn wall_ms(&self) -> u64 {
        self.0
    }
}

/// A verified cluster state, with its ring prepared for lookups.
#[derive(Debug)]
pub struct View {
    pub state: Arc<ClusterState>,
    pub ring: Arc<Ring>,
    /// Progress meters of the unfinished plans, carried over from earlier views.
    meters: Vec<Meter>,
    clock: Arc<dyn Clock>,
}

impl AsRef<ClusterState> for View {
    fn as_ref(&self) -> &ClusterState {
        &self.state
    }
}

impl View {
    /// Builds the view of a state that the core has verified.
    #[must_use]
    pub fn new(state: Arc<ClusterState>, clock: Arc<dyn Clock>) -> Self {
        let ring = Arc::new(Ring::new(Arc::new(state.ring.clone())));
        let meters = measure(&[], &state, clock.monotonic_ms());
        Self { state, ring, meters, clock }
    }

    /// Builds the view of a state at one instant, given in Unix milliseconds.
    #[must_use]
    pub fn at(state: Arc<ClusterState>, wall_ms: u64) -> Self {
        Self::new(state, Arc::new(StoppedClock(wall_ms)))
    }

    /// Builds the next view. Reuses the ring if it is unchanged, which is the common case.
    #[must_use]
    pub fn successor(&self, state: Arc<ClusterState>) -> Self {
        let ring = match state.ring.checksum() == self.state.ring.checksum() {
            true => Arc::clone(&self.ring),
            false => Arc::new(Ring::new(Arc::new(state.ring.clone()))),
        };
        let meters = measure(&self.meters, &state, self.clock.monotonic_ms());
        Self { state, ring, meters, clock: Arc::clone(&self.clock) }
    }

    /// Returns the cluster's wall time, in Unix milliseconds. The times in a view must be compared with
    /// this, because the local clock may be wrong.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    /// Returns a plan's current rate and remaining time.
    #[must_use]
    pub fn estimate(&self, plan: &Plan) -> Estimate {
        let meter = self.meters.iter().find(|meter| meter.plan() == plan.id);
        meter.map(|meter| meter.estimate(self.clock.monotonic_ms())).unwrap_or_default()
    }

    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.ring.epoch()
    }

    /// Returns a node's record in the node directory.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeRecord> {
        self.state.nodes.get(&node)
    }

    #[must_use]
    pub fn name_of(&self, node: NodeId) -> Option<&NodeName> {
        self.node(node).map(|record| &record.registration.name)
    }

    /// Returns a partition's owners, primary first.
    pub fn owners(&self, partition: PartitionId) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.ring.owner_ids(partition)
    }
}

fn measure(meters: &[Meter], state: &ClusterState, now_ms: u64) -> Vec<Meter> {
    let measure = |plan: &Plan| {
        let throttle = state.settings.transfer_rate(&plan.changes);
        match meters.iter().find(|meter| meter.plan() == plan.id) {
            Some(meter) => meter.observe(plan, throttle, now_ms),
            None => Meter::new(plan, throttle, now_ms),
        }
    };
    state.plans.iter().filter(|plan| !plan.is_over()).map(measure).collect()
}
