//! Limits how often a backup starts over.

use std::fmt::Display;
use std::time::Duration;

use kvapi::ErrorKind;
use tokio::time::sleep;

use crate::source::{NoCut, SPACE_HINT};
use crate::{Error, Observer};

/// A rolling restart costs at most one cut for each node.
const RESTARTS_PER_NODE: usize = 2;
const RESTARTS_MIN: usize = 5;
/// A later pass is faster, because it reuses chunks. If it still fills the disks, so will the next.
const SPACE_LOSSES_MAX: usize = 3;
/// Lets the nodes reclaim what the lost cut has kept.
const RECLAIM_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct Restarts<'a> {
    observer: &'a dyn Observer,
    count: usize,
    count_max: usize,
    space_losses: usize,
}

impl<'a> Restarts<'a> {
    pub(super) fn new(nodes: usize, observer: &'a dyn Observer) -> Self {
        Self {
            observer,
            count: 0,
            count_max: RESTARTS_MIN + RESTARTS_PER_NODE * nodes,
            space_losses: 0,
        }
    }

    /// Counts and reports a restart. Fails after too many.
    pub(super) fn record(&mut self, reason: &dyn Display) -> Result<(), Error> {
        let hint = if self.space_losses == SPACE_LOSSES_MAX {
            SPACE_HINT
        } else if self.count == self.count_max {
            "a node drops its cuts when it restarts or runs low on disk space: check `kvctl status` and the nodes' logs"
        } else {
            self.observer
                .note(&format!("{reason}; starting over, and reusing the chunks already written"));
            self.count += 1;
            return Ok(());
        };
        let message = format!("{reason}, and the backup has started over {} times", self.count);
        let error = Error::new(ErrorKind::Unavailable, message).with_hint(hint);
        Err(Error { is_cut_failure: true, ..error })
    }

    /// Like [`Restarts::record`], but also waits until a new cut may be taken.
    pub(super) async fn record_lost_cut(&mut self, reason: NoCut) -> Result<(), Error> {
        let lacks_space = matches!(reason, NoCut::Dropped(_));
        self.space_losses += usize::from(lacks_space);
        self.record(&reason)?;
        if lacks_space {
            sleep(RECLAIM_PAUSE).await;
        }
        Ok(())
    }
}
