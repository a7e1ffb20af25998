//! Adds up this node's part of `kvctl du`, as paced background work.

use std::sync::Arc;
use std::time::Instant;

use kvcore::Rejection;
use placement::PartitionId;
use storage::{CountedReplica, ReplicaAt, UsageQuery};
use tokio::sync::Mutex;
use tokio::time::timeout_at;

use super::store::LocalStore;
use crate::rpc::diagnostics::NodeUsage;
use crate::runtime::clock;

/// A node samples beyond this many bytes of table files.
const ALLOWANCE_BYTES: u64 = 64 << 20;

/// Lets one query run at a time.
pub(crate) type UsageLock = Arc<Mutex<()>>;

impl LocalStore {
    pub(crate) async fn usage(
        &self,
        query: UsageQuery,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> Result<NodeUsage, Rejection> {
        let turn = timeout_at(deadline.into(), Arc::clone(&self.usage_lock).lock_owned()).await;
        let turn = turn.map_err(|_| Rejection::DeadlineExceeded)?;

        let store = self.clone();
        let measure = move || {
            let _turn = turn;
            store.measure_usage(&query, &partitions, deadline)
        };
        tokio::task::spawn_blocking(measure).await.ok().flatten().ok_or(Rejection::NotNow)
    }

    fn measure_usage(
        &self,
        query: &UsageQuery,
        partitions: &[PartitionId],
        deadline: Instant,
    ) -> Option<NodeUsage> {
        let local = |partition| {
            let gate = self.replica(partition)?.gate;
            let replica = CountedReplica { partition, generation: gate.generation() };
            Some(ReplicaAt { replica, clock_ms: gate.clock_ms(clock::now()) })
        };
        let wanted: Vec<_> = partitions.iter().copied().filter_map(local).collect();

        let is_wanted = || {
            Instant::now() < deadline && !self.closing.load(std::sync::atomic::Ordering::Relaxed)
        };
        let pace = |bytes| {
            self.core.pacer().pace_thread(bytes, is_wanted);
            is_wanted()
        };
        let keys = self.database.key_usage(query, &wanted, ALLOWANCE_BYTES, pace)?;

        // A replica that was replaced or removed meanwhile may have been counted only in part.
        let is_unchanged = |at: &&ReplicaAt| {
            local(at.replica.partition).is_some_and(|now| now.replica == at.replica)
        };
        let partitions = wanted.iter().filter(is_unchanged).count() as u32;

        let all = self.view.load()?.ring.partition_bits().partitions();
        let all: Vec<_> = all.filter_map(local).map(|at| at.replica).collect();
        Some(NodeUsage { partitions, keys, disk: self.database.disk_use(&all) })
    }
}
