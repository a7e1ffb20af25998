//! When the view is written to disk.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{ClusterState, checksum};
use crate::group::Turn;
use crate::ids::Revision;
use crate::storage::WriteOp;
use crate::time::Time;

/// How often a view is written that differs from the last one only in how far plans and nodes are.
const WRITE_EVERY: Duration = Duration::from_secs(1);
/// What is on disk of the view. While a plan goes on, views follow each other faster than they need to be written.
#[derive(Debug, Default)]
pub(super) struct ViewRecord {
    written: Option<(Arc<ClusterState>, Time)>,
    /// The last checksum that others asked for, and the revision that it is of.
    checksum: Option<(Revision, u64)>,
}

impl ViewRecord {
    /// Notes what was found on disk.
    pub fn read(&mut self, view: &Arc<ClusterState>) {
        self.written = Some((Arc::clone(view), Time::ZERO));
    }

    /// Whether a view must be on disk now: after a restart the last one written has to do.
    pub fn is_due(&self, view: &ClusterState, now: Time) -> bool {
        self.written.as_ref().is_none_or(|(written, at)| {
            written.revision < view.revision
                && (now.since(*at) >= WRITE_EVERY || !written.may_stand_for(view))
        })
    }

    pub fn write<R>(&mut self, view: &Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        turn.write(WriteOp::View { state: Arc::clone(view) });
        turn.sync_needed = true;
        self.written = Some((Arc::clone(view), turn.now));
    }

    /// The checksum of the view in force.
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
