//! Serves reads on a follower.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvcore::LogIndex;
use kvcore::transaction::serve;
use placement::{NodeId, PartitionId};

use super::store::LocalStore;
use crate::core_handle::groups::ReadKind;

impl LocalStore {
    /// Returns the leader that the local replica follows, unless that is this node.
    pub fn remote_leader(&self, partition: PartitionId) -> Option<NodeId> {
        let groups = self.groups.load();
        let group = groups.of_partition(partition).filter(|group| group.replica.is_some())?;
        group.leader.filter(|leader| *leader != self.node)
    }

    /// Reads a key from the local replica, which must have applied `index`.
    ///
    /// Returns `None` if the read must go to the leader.
    pub async fn read_as_follower(
        &self,
        partition: PartitionId,
        key: &Bytes,
        index: LogIndex,
    ) -> Option<Option<Bytes>> {
        let replica = self.replica(partition).filter(|_| !self.closing.load(Ordering::Acquire))?;
        let record = serve::read_as_follower(self, partition, key, index).await?;
        self.counters.follower.increment(1);
        Some(self.finish_read(&replica, ReadKind::Follower, key, record))
    }
}
