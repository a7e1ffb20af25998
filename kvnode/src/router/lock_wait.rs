//! Paces the retries of a request that a leader has rejected because of a lock or a hold.

use std::time::{Duration, Instant};

use placement::PartitionId;
use tokio::time::sleep;

use super::Router;
use super::outages::REQUEST_BYTES;
use super::route::{BACKOFF_MAX, BACKOFF_MIN};
use crate::rpc::error::RequestError;
use crate::runtime::clock;
use crate::runtime::memory::Permit;

/// A request is not sent again with less time than this, because its outcome could be unknown.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(20);

/// One request's retries.
#[derive(Debug, Default)]
pub(super) struct LockWait {
    backoff: Duration,
    cutoff: Option<Instant>,
    /// The permit to keep waiting for a lock whose recovery does not succeed.
    permit: Option<Permit>,
}

impl Router {
    /// Waits before the next attempt of a request of `bytes` bytes.
    ///
    /// # Errors
    /// [`RequestError::Locked`] if the deadline is near, or if too many requests already wait for
    /// unavailable partitions.
    pub(super) async fn wait_for_lock(
        &self,
        wait: &mut LockWait,
        (partition, is_overdue): (PartitionId, bool),
        bytes: usize,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let locked = RequestError::Locked { partition, is_overdue };
        if is_overdue && wait.backoff == BACKOFF_MAX && wait.permit.is_none() {
            let permit = self.outages.waiting.try_reserve(REQUEST_BYTES + bytes);
            wait.permit = Some(permit.ok_or_else(|| locked.clone())?);
        }
        wait.backoff = (2 * wait.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
        let cutoff = *wait.cutoff.get_or_insert_with(|| clock::cutoff(deadline));
        if Instant::now() + wait.backoff + ATTEMPT_TIME_MIN >= cutoff {
            return Err(locked);
        }
        sleep(wait.backoff).await;
        Ok(())
    }
}
