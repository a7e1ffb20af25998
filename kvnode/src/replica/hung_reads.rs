//! Lets another replica serve the reads that hang on this node's disk.

use std::time::Duration;

use kvcore::Rejection;
use kvcore::health::Stall;
use placement::PartitionId;

use super::store::LocalStore;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl LocalStore {
    /// Whether this node should leave reads to the leaders.
    pub fn is_sick(&self) -> bool {
        self.core.health().sickness().is_some()
    }

    /// Waits for `read`, unless disk reads hang and this node no longer leads the partition.
    pub(super) async fn unless_reads_hang<T>(
        &self,
        partition: PartitionId,
        read: impl Future<Output = T>,
    ) -> Result<T, Rejection> {
        let result = unless(|| self.reads_hang() && !self.leads(partition), read).await;
        result.ok_or_else(|| Rejection::NotLeader {
            leader: self.remote_leader(partition),
            epoch: self.view.epoch(),
        })
    }

    pub(super) fn reads_hang(&self) -> bool {
        self.core.health().has_stall(Stall::Reads)
    }
}

/// Waits for `read`, and returns `None` once `should_abandon` is true.
pub(super) async fn unless<T>(
    should_abandon: impl Fn() -> bool,
    read: impl Future<Output = T>,
) -> Option<T> {
    let mut read = std::pin::pin!(read);
    while !should_abandon() {
        if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut read).await {
            return Some(result);
        }
    }
    None
}
