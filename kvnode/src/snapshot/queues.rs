//! Makes a returning node receive the large snapshots of each source one after another.
//!
//! Side by side they would only share the source's rate, and their leaders would keep each log for
//! longer. The membership service admits the moves of plans in the same way.

use std::collections::HashMap;
use std::sync::Arc;

use migration::BYTES_AHEAD_MAX;
use parking_lot::Mutex;
use placement::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A queue for each source, with a permit for each MiB. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct SourceQueues(Arc<Mutex<HashMap<NodeId, Arc<Semaphore>>>>);

impl SourceQueues {
    /// Waits until a snapshot of `bytes` may be fetched from `source`. Its turn lasts until the permit
    /// is dropped.
    pub async fn admit(&self, source: NodeId, bytes: u64) -> OwnedSemaphorePermit {
        let new_queue = || Arc::new(Semaphore::new((BYTES_AHEAD_MAX >> 20) as usize));
        let queue = Arc::clone(self.0.lock().entry(source).or_insert_with(new_queue));

        let mebibytes = (bytes.min(BYTES_AHEAD_MAX) >> 20) as u32;
        queue.acquire_many_owned(mebibytes).await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_large_snapshot_waits_only_for_those_of_its_own_source() {
        let queues = SourceQueues::default();
        let admit = |source, bytes| queues.admit(NodeId::from_u128(source), bytes).now_or_never();

        let first = admit(1, 6 << 30);
        assert!(first.is_some());
        assert!(admit(1, 6 << 30).is_none());
        assert!(admit(2, 6 << 30).is_some());

        drop(first);
        let small: Vec<_> = (0..8).map_while(|_| admit(1, 20 << 20)).collect();
        assert_eq!(small.len(), 8);
    }
}
