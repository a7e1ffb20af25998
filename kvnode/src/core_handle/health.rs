//! The core's verdicts on health and the watchdog's findings, for readers on any thread.

use std::sync::Arc;

use arc_swap::ArcSwap;
use kvcore::health::{ClusterHealth, Fitness, Measurements, Sickness, Stall};
use placement::NodeId;

#[derive(Debug, Default)]
pub struct SharedHealth {
    verdicts: ArcSwap<ClusterHealth>,
    /// The most severe stall comes first.
    stalls: ArcSwap<Vec<Stall>>,
    measurements: ArcSwap<Measurements>,
}

impl SharedHealth {
    pub(crate) fn set_verdicts(&self, verdicts: Arc<ClusterHealth>) {
        self.verdicts.store(verdicts);
    }

    pub(crate) fn set_stalls(&self, stalls: Vec<Stall>) {
        self.stalls.store(Arc::new(stalls));
    }

    pub(crate) fn set_measurements(&self, measurements: Measurements) {
        self.measurements.store(Arc::new(measurements));
    }

    /// Returns the measurements of the last second.
    pub fn measurements(&self) -> Measurements {
        **self.measurements.load()
    }

    /// Returns the most severe stall.
    pub fn stall(&self) -> Option<Stall> {
        self.stalls.load().first().copied()
    }

    pub fn has_stall(&self, stall: Stall) -> bool {
        self.stalls.load().contains(&stall)
    }

    /// Returns this node's sickness, even while the core is blocked.
    pub fn sickness(&self) -> Option<Sickness> {
        self.stall().map(Sickness::Stalled).or_else(|| self.verdicts.load().own)
    }

    /// Returns whether a peer's heartbeats are overdue, or were a moment ago.
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.verdicts.load().silent.contains(&node)
    }

    pub fn is_fit(&self, node: NodeId) -> bool {
        self.verdicts.load().fitness(node) == Fitness::Fit
    }
}
