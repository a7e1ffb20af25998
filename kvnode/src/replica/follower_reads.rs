//! The replica side of follower reads: the leader returns a read index, and the follower reads at
//! that index.

use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use kvcore::transaction::serve;
use kvcore::{LogIndex, Rejection};
use placement::{NodeId, PartitionId};

use super::store::LocalStore;
use crate::core_handle::groups::ReadKind;
use crate::runtime::clock;

impl LocalStore {
    /// Returns the leader's applied index, which covers everything committed before this call.
    /// Returns `None` without a valid lease.
    pub fn read_index_under_lease(&self, partition: PartitionId) -> Option<LogIndex> {
        let gate = self.replica(partition)?.gate;
        let ticket = self.begin_lease_read(&gate, partition)?;
        let index = gate.applied();
        gate.is_lease_still_valid(&ticket, clock::now()).then_some(index)
    }

    /// Like [`LocalStore::read_index_under_lease`], but confirms leadership through the core.
    pub async fn read_index(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<LogIndex, Rejection> {
        self.confirm_leadership(partition, deadline).await?;
        let index = self.replica(partition).and_then(|replica| replica.gate.read_index());
        index.ok_or_else(|| Rejection::NoReplica { epoch: self.view.epoch() })
    }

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
