//! The read points that this node keeps for backups: one for each cut and local replica.
//!
//! A read point keeps overwritten and deleted data on disk, so it is dropped early rather than
//! late. The backup then reads another replica, or takes a new cut.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use kvapi::cuts::CUT_IDLE_TIMEOUT;
use kvcore::partition::transaction::CutId;
use placement::PartitionId;
use storage::ReadPoint;

/// The most cuts that are kept. The least recently used cut makes way.
const CUTS_MAX: usize = 8;
/// How many released cuts are remembered, because a follower may apply a cut after its release.
const RELEASED_MAX: usize = 64;

/// The cuts that this node keeps. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct KeptCuts(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    cuts: HashMap<CutId, KeptCut>,
    released: VecDeque<CutId>,
}

#[derive(Debug)]
struct KeptCut {
    points: HashMap<PartitionId, Arc<ReadPoint>>,
    used_at: Instant,
    /// The most free disk space that was seen since the cut was taken.
    free_bytes_max: u64,
}

impl KeptCuts {
    /// Keeps a read point at which the partition's replica is at the cut.
    pub(crate) fn keep(&self, cut: CutId, partition: PartitionId, point: Arc<ReadPoint>) {
        let mut state = self.lock();
        if state.released.contains(&cut) {
            return;
        }
        let new = || KeptCut { points: HashMap::new(), used_at: Instant::now(), free_bytes_max: 0 };
        state.cuts.entry(cut).or_insert_with(new).points.insert(partition, point);
    }

    /// Returns a partition's read point, and renews the cut.
    pub(crate) fn point(&self, cut: CutId, partition: PartitionId) -> Option<Arc<ReadPoint>> {
        self.renew(cut);
        self.lock().cuts.get(&cut)?.points.get(&partition).cloned()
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
        state.released.push_front(cut);
        let points = state.cuts.remove(&cut);
        // The core threads must not wait for the points to be dropped.
        drop(state);
        drop(points);
    }

    #[must_use]
    pub(crate) fn count(&self) -> usize {
        self.lock().cuts.len()
    }

    /// Returns the cuts to drop, each with the reason.
    ///
    /// If the disk is low on space, `growth_max` is how much free space may have been lost since a
    /// cut was taken. A cluster that is already low on space can so still be backed up.
    pub(crate) fn to_drop(
        &self,
        free_bytes: u64,
        growth_max: Option<u64>,
    ) -> Vec<(CutId, &'static str)> {
        let mut state = self.lock();
        let mut cuts: Vec<_> = state.cuts.iter_mut().collect();
        cuts.sort_by_key(|(_, kept)| kept.used_at.elapsed());
        let reason = |(rank, (cut, kept)): (usize, (&CutId, &mut KeptCut))| {
            kept.free_bytes_max = kept.free_bytes_max.max(free_bytes);
            let reason = if growth_max.is_some_and(|it| kept.free_bytes_max - free_bytes > it) {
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
