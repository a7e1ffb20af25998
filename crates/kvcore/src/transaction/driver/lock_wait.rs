//! Paces the retries of a request that a leader has rejected because of a lock or a hold.

use std::time::{Duration, Instant};

use placement::PartitionId;

use super::{BACKOFF_MAX, BACKOFF_MIN, CallError, Cluster};
use crate::transaction::StepError;
use crate::transaction::runtime::cutoff;

/// A request is not sent again with less time than this, because its outcome could be unknown.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(20);

/// One request's retries.
pub struct LockWait<C: Cluster> {
    backoff: Duration,
    cutoff: Option<Instant>,
    /// The permit to keep waiting for a lock whose recovery does not succeed.
    permit: Option<C::Permit>,
}

impl<C: Cluster> Default for LockWait<C> {
    fn default() -> Self {
        Self { backoff: Duration::ZERO, cutoff: None, permit: None }
    }
}

impl<C: Cluster> LockWait<C> {
    /// Returns whether so many attempts have met a lock that its recovery would have succeeded by now.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        self.backoff == BACKOFF_MAX
    }

    /// Returns when to make the next attempt of a request of `bytes` bytes.
    ///
    /// # Errors
    /// The deadline is near, or too many requests already wait for unavailable partitions.
    pub fn next_attempt(
        &mut self,
        cluster: &C,
        (partition, is_overdue): (PartitionId, bool),
        bytes: usize,
        deadline: Instant,
    ) -> Result<Instant, C::Error> {
        let locked = || C::Error::new(partition, StepError::Locked { is_overdue });
        if is_overdue && self.is_stuck() && self.permit.is_none() {
            self.permit = Some(cluster.admit_waiting(bytes).ok_or_else(locked)?);
        }
        self.backoff = (2 * self.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
        let now = cluster.now();
        let cutoff = *self.cutoff.get_or_insert_with(|| cutoff(now, deadline));
        Some(now + self.backoff).filter(|at| *at + ATTEMPT_TIME_MIN < cutoff).ok_or_else(locked)
    }
}
