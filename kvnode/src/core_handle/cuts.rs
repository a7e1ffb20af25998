//! The read points that this node keeps for backups: one for each cut and local replica.
//!
//! A read point keeps overwritten and deleted data on disk, so it is dropped early rather than
//! late. The backup then reads another replica, or takes a new cut.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use kvapi::cuts::CUT_IDLE_TIMEOUT;
use kvcore::partition::transaction::CutId;
use parking_lot::{Mutex, MutexGuard};
use placement::PartitionId;
use storage::ReadPoint;

use super::space_lease::{DiskSample, SpaceLease};

/// The most cuts that are kept. The least recently used cut makes way.
const CUTS_MAX: usize = 8;
/// How many released cuts are remembered, because a follower may apply a cut after its release.
const RELEASED_MAX: usize = 64;
/// The events for continuous backups may use the spare disk space divided by this.
const EVENTS_DIVISOR: u64 = 8;
/// Even on a full disk, a partition keeps the events of a large batch.
const EVENT_BYTES_MIN: u64 = 128 << 10;

/// The cuts that this node keeps. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct KeptCuts(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    cuts: HashMap<CutId, KeptCut>,
    /// Each with whether it was dropped for lack of disk space.
    released: VecDeque<(CutId, bool)>,
    /// The leases of cuts and of readers. A reader may outlive its cut.
    leases: Vec<Arc<SpaceLease>>,
    /// The free disk space above the reserve.
    spare_bytes: u64,
}

#[derive(Debug)]
struct KeptCut {
    points: HashMap<PartitionId, Arc<ReadPoint>>,
    used_at: Instant,
    lease: Arc<SpaceLease>,
}

impl KeptCuts {
    /// Keeps a read point at which the partition's replica is at the cut.
    pub(crate) fn keep(&self, cut: CutId, partition: PartitionId, point: Arc<ReadPoint>) {
        let mut state = self.lock();
        let State { cuts, released, leases, .. } = &mut *state;
        if released.iter().any(|(it, _)| *it == cut) {
            return;
        }
        let new = || KeptCut {
            points: HashMap::new(),
            used_at: Instant::now(),
            lease: add_lease(leases),
        };
        cuts.entry(cut).or_insert_with(new).points.insert(partition, point);
    }

    /// Returns a partition's read point, and renews the cut.
    pub(crate) fn point(
        &self,
        cut: CutId,
        partition: PartitionId,
    ) -> Option<(Arc<ReadPoint>, Arc<SpaceLease>)> {
        self.renew(cut);
        let state = self.lock();
        let kept = state.cuts.get(&cut)?;
        Some((Arc::clone(kept.points.get(&partition)?), Arc::clone(&kept.lease)))
    }

    /// Takes a partition out of the cuts that keep this read point for it.
    pub(crate) fn forget(&self, partition: PartitionId, point: &Arc<ReadPoint>) {
        for kept in self.lock().cuts.values_mut() {
            if kept.points.get(&partition).is_some_and(|it| Arc::ptr_eq(it, point)) {
                kept.points.remove(&partition);
            }
        }
    }

    /// Returns the cuts that have kept a damaged file on disk for too long.
    pub(crate) fn delaying_repair(&self) -> Vec<CutId> {
        let state = self.lock();
        let is_delaying = |kept: &KeptCut| kept.points.values().any(|point| point.delays_repair());
        state.cuts.iter().filter(|(_, kept)| is_delaying(kept)).map(|(cut, _)| *cut).collect()
    }

    /// Returns a lease for a read without a cut.
    pub(crate) fn new_lease(&self) -> Arc<SpaceLease> {
        add_lease(&mut self.lock().leases)
    }

    pub(crate) fn set_spare_bytes(&self, bytes: u64) {
        self.lock().spare_bytes = bytes;
    }

    /// Returns the disk space for the events of one of this node's replicas.
    pub(crate) fn event_budget(&self, replicas: usize) -> u64 {
        (self.lock().spare_bytes / EVENTS_DIVISOR / replicas.max(1) as u64).max(EVENT_BYTES_MIN)
    }

    pub(crate) fn has_leases(&self) -> bool {
        !self.lock().leases.is_empty()
    }

    pub(crate) fn was_dropped_for_space(&self, cut: CutId) -> bool {
        self.lock().released.contains(&(cut, true))
    }

    pub(crate) fn renew(&self, cut: CutId) {
        if let Some(kept) = self.lock().cuts.get_mut(&cut) {
            kept.used_at = Instant::now();
        }
    }

    /// Drops a cut for good. Releasing thousands of read points takes a while.
    pub(crate) fn release(&self, cut: CutId) {
        let mut state = self.lock();
        state.released.truncate(RELEASED_MAX - 1);
        let points = state.cuts.remove(&cut);
        state.released.push_front((cut, points.as_ref().is_some_and(|it| it.lease.is_revoked())));
        // The core threads must not wait for the points to be dropped.
        drop(state);
        drop(points);
    }

    #[must_use]
    pub(crate) fn count(&self) -> usize {
        self.lock().cuts.len()
    }

    /// Updates the leases. Returns the cuts to drop, each with the reason.
    pub(crate) fn to_drop(&self, disk: DiskSample) -> Vec<(CutId, &'static str)> {
        let mut state = self.lock();
        state.leases.retain(|it| Arc::strong_count(it) > 1);
        state.leases.iter().for_each(|it| it.update(disk));
        let mut cuts: Vec<_> = state.cuts.iter().collect();
        cuts.sort_by_key(|(_, kept)| std::cmp::Reverse(kept.used_at));
        let reason = |(rank, (cut, kept)): (usize, (&CutId, &KeptCut))| {
            let reason = if kept.lease.is_revoked() {
                "the disk is low on space"
            } else if kept.used_at.elapsed() >= CUT_IDLE_TIMEOUT {
                "its backup has stopped"
            } else if rank >= CUTS_MAX {
                "too many backups are in progress"
            } else {
                return None;
            };
            Some((*cut, reason))
        };
        cuts.into_iter().enumerate().filter_map(reason).collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

fn add_lease(leases: &mut Vec<Arc<SpaceLease>>) -> Arc<SpaceLease> {
    let lease = Arc::default();
    leases.push(Arc::clone(&lease));
    lease
}
