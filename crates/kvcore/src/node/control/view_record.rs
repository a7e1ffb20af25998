//! Decides when the view is written to disk.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{ClusterState, checksum};
use crate::group::Turn;
use crate::ids::Revision;
use crate::storage::WriteOp;
use crate::time::Time;

/// The minimum interval between writes of views that differ only in the progress of plans and the
/// state of nodes. Scaled with the election timeout.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Tracks the view on disk. During a plan, views change faster than they need to be written.
#[derive(Debug, Default)]
pub(super) struct ViewRecord {
    written: Option<(Arc<ClusterState>, Time)>,
    /// The cached checksum of a view, with that view's revision.
    checksum: Option<(Revision, u64)>,
}

impl ViewRecord {
    /// Records the view that was loaded from disk.
    pub fn loaded(&mut self, view: &Arc<ClusterState>) {
        self.written = Some((Arc::clone(view), Time::ZERO));
    }

    /// Whether a new view must be written at once, because the node could not safely restart with
    /// the view on disk. This compares all partitions.
    pub fn is_urgent(&self, view: &ClusterState) -> bool {
        self.written.as_ref().is_none_or(|(written, _)| !written.can_substitute_for(view))
    }

    /// Whether the write of `view` has been deferred for long enough.
    pub fn is_due<R>(&self, view: &ClusterState, turn: &Turn<'_, R>) -> bool {
        let interval = turn.settings.scaled(WRITE_INTERVAL);

        self.written.as_ref().is_none_or(|(written, at)| {
            written.revision < view.revision && turn.now.since(*at) >= interval
        })
    }

    pub fn write<R>(&mut self, view: &Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        turn.write(WriteOp::View { state: Arc::clone(view) });
        turn.sync_needed = true;
        self.written = Some((Arc::clone(view), turn.now));
    }

    /// Returns the checksum of the current view, cached by revision.
    pub fn checksum(&mut self, view: &ClusterState) -> u64 {
        match self.checksum {
            Some((revision, checksum)) if revision == view.revision => checksum,
            Some(_) | None => {
                let checksum = checksum(view);
                self.checksum = Some((view.revision, checksum));
                checksum
            }
        }
    }
}
