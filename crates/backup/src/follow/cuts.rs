//! Takes the cuts of recovery points: instant cuts as far as their holds are cheap, and otherwise the atomic cuts that
//! transactions need.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::CutKind;
use kvapi::ErrorKind;

use super::FollowOptions;
use crate::create::cut::CutKeeper;
use crate::decisions::holds::HoldShare;
use crate::source::ReadAt;
use crate::{Consistency, Error, Observer, Source};

/// The interval is at least this many times as long as a cut holds writes, unless the share limits that cut.
const CUT_FACTOR: u32 = 20;
/// A failed cut reports no hold. On most clusters, its holds have lapsed after about this long.
const FAILED_HOLD: Duration = Duration::from_secs(2);

pub(super) struct PointCuts {
    keeper: CutKeeper,
    options: FollowOptions,
    started: Instant,
    share: HoldShare,
    /// How long the last cuts have held writes. A single slow cut does not stretch the interval.
    holds: [Duration; 3],
}

pub(super) enum CutAttempt {
    Skipped,
    Taken(ReadAt, CutKind),
    Failed(Error),
}

impl PointCuts {
    pub fn new(source: &Source, options: FollowOptions, observer: &Arc<dyn Observer>) -> Self {
        Self {
            keeper: CutKeeper::new(source, options.consistency, observer),
            options,
            started: Instant::now(),
            share: HoldShare::new(options.interval),
            holds: Default::default(),
        }
    }

    /// Returns the shortest interval at which cuts hardly disturb the clients.
    pub fn interval_min(&self) -> Duration {
        self.holds.into_iter().min().unwrap_or_default() * CUT_FACTOR
    }

    /// Takes the cut for a point. `is_needed` says whether the point is incomplete without a cut.
    pub async fn take(&mut self, is_needed: bool, partitions: usize) -> Result<CutAttempt, Error> {
        let FollowOptions { consistency: wanted, is_once, .. } = self.options;
        let uses_share = wanted == Consistency::PreferInstant
            && (is_once || self.share.allows_hold(self.started.elapsed()));
        if !uses_share && !is_needed {
            return Ok(CutAttempt::Skipped);
        }

        self.keeper.require();
        // The other partitions must not wait long for one that has no leader.
        self.keeper.shorten_timeout(partitions);

        let consistency = if uses_share { wanted } else { wanted.guaranteed() };
        match self.keeper.take_as(consistency).await {
            Ok((at, kind)) if uses_share => {
                self.share.add_hold(self.keeper.hold, self.started.elapsed());
                if self.share.allows_hold(self.started.elapsed() + self.options.interval) {
                    // No atomic cuts are needed in between.
                    self.holds = Default::default();
                }
                Ok(CutAttempt::Taken(at, kind))
            }
            Ok((at, kind)) => {
                self.holds = [self.holds[1], self.holds[2], self.keeper.hold];
                Ok(CutAttempt::Taken(at, kind))
            }
            Err(error) if error.kind == ErrorKind::Denied => Err(error),
            Err(error) => {
                if uses_share && error.is_cut_failure {
                    self.share.add_hold(FAILED_HOLD, self.started.elapsed());
                }
                Ok(CutAttempt::Failed(error))
            }
        }
    }

    pub async fn release(&mut self) {
        self.keeper.release().await;
    }
}
